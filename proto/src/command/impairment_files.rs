//! The files that make an impaired link change over time: schedules of settings, and Mahimahi's traces.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::time::Duration;

use super::impairment::BITS_PER_S;
use super::rate::RateError;
use super::{Impairment, Rate, time_us};
use crate::text::{NotText, decode};

/// Maximum size of a schedule or a trace. A trace of this size lasts about 18 minutes at 100 Mbit/s.
pub const IMPAIRMENT_FILE_BYTES_MAX: usize = 64 << 20;

/// Maximum number of changes in a schedule.
const STEPS_MAX: usize = 100_000;

/// Minimum time between two changes. It limits the work that a schedule causes.
const STEP_MIN: Duration = Duration::from_millis(1);

/// Latest time in a schedule.
const TIME_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// Reason why a schedule or a trace is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FileError {
    #[error(transparent)]
    NotText(#[from] NotText),
    #[error("line {0}: {1}")]
    Line(usize, String),
    #[error("the schedule is empty; give a time and settings on each line, such as: 5s rate 10mbit")]
    EmptySchedule,
    #[error("the trace has no duration; its last timestamp must be greater than 0")]
    EmptyTrace,
    #[error("the trace has a mean rate above 1tbit; its timestamps must be milliseconds since the start")]
    FastTrace,
}

/// Calls `read` for each line of a file, without comments and empty lines.
fn read_lines(file: &[u8], mut read: impl FnMut(&str) -> Result<(), String>) -> Result<(), FileError> {
    for (index, line) in decode(file)?.lines().enumerate() {
        let line = line.split_once('#').map_or(line, |(line, _)| line).trim();
        if !line.is_empty() {
            read(line).map_err(|reason| FileError::Line(index + 1, reason))?;
        }
    }
    Ok(())
}

/// Quotes the start of a word from a file.
fn quoted(word: &str) -> String {
    format!("'{}'", word.chars().take(40).collect::<String>().escape_debug())
}

/// The settings of a link during one step of a schedule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScheduledSettings {
    pub impairment: Impairment,
    /// Whether the line transmits nothing. The impairment keeps its last rate, which determines the size of the default queue.
    pub is_stopped: bool,
}

impl From<Impairment> for ScheduledSettings {
    fn from(impairment: Impairment) -> ScheduledSettings {
        ScheduledSettings { impairment, is_stopped: false }
    }
}

impl ScheduledSettings {
    fn set(&mut self, key: &str, value: &str) -> Result<(), String> {
        if key == "rate" {
            self.is_stopped = is_outage(value);
            if self.is_stopped {
                return Ok(());
            }
        }
        self.impairment.set(key, value)
    }
}

/// Whether a rate in a schedule stops the line, as `0.0mbit` in a measured log does. Without a unit, 0 means no limit, and another
/// small number is probably a mistake.
fn is_outage(rate: &str) -> bool {
    let has_unit = rate.ends_with(|c: char| c.is_ascii_alphabetic());
    has_unit && matches!(rate.parse(), Ok(Rate::UNLIMITED) | Err(RateError::TooLow))
}

/// The settings of a link over time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Schedule {
    /// The complete settings from each time on. The first time is 0.
    steps: Vec<(Duration, ScheduledSettings)>,
    /// The time at which the schedule starts over.
    period: Option<Duration>,
}

impl Schedule {
    /// Parses lines such as `5s rate 10mbit loss 1%`. Each changes the settings that it names, beginning with those in `initial`.
    /// The last line can be a time and the word `repeat`.
    ///
    /// # Errors
    /// Fails if a line cannot be parsed, or leaves the link with invalid settings.
    pub fn parse(file: &[u8], initial: &Impairment) -> Result<Schedule, FileError> {
        let mut schedule = Schedule { steps: Vec::new(), period: None };
        read_lines(file, |line| schedule.add(line, initial))?;
        if schedule.steps.first().ok_or(FileError::EmptySchedule)?.0 > Duration::ZERO {
            schedule.steps.insert(0, (Duration::ZERO, (*initial).into()));
        }
        Ok(schedule)
    }

    fn add(&mut self, line: &str, initial: &Impairment) -> Result<(), String> {
        let mut words = line.split_whitespace().peekable();
        let word = words.next().unwrap_or_default();
        let time = time_us(word).map_err(|reason| format!("invalid time {}: {reason}", quoted(word)))?;
        let time = Duration::from_micros(time);

        let last = self.steps.last();
        if self.period.is_some() {
            return Err("no line may follow 'repeat'".into());
        } else if time > TIME_MAX || last.is_some_and(|(last, _)| time < *last + STEP_MIN) {
            return Err(
                "times count from the start, and must increase by at least 1ms, up to one year".into()
            );
        } else if words.peek().is_none() {
            return Err("give settings after the time, such as: 5s rate 10mbit".into());
        } else if words.next_if_eq(&"repeat").is_some() {
            self.period = Some(time);
            return words.next().map_or(Ok(()), |_| Err("no settings may follow 'repeat'".into()));
        } else if self.steps.len() == STEPS_MAX {
            return Err(format!("a schedule may have at most {STEPS_MAX} changes"));
        }

        let mut settings = last.map_or((*initial).into(), |(_, settings)| *settings);
        while let Some(key) = words.next() {
            let value = words.next().unwrap_or_default();
            let invalid =
                |reason| format!("invalid setting {}: {reason}", quoted(format!("{key} {value}").trim()));
            settings.set(key, value).map_err(invalid)?;
        }
        settings.impairment.check().map_err(|mistake| mistake.to_string())?;

        self.steps.push((time, settings));
        Ok(())
    }

    /// Returns the settings at a time since the start, and the time of the next change.
    pub fn at(&self, time: Duration) -> (&ScheduledSettings, Option<Duration>) {
        let offset = self
            .period
            .map_or(time, |period| Duration::from_nanos((time.as_nanos() % period.as_nanos()) as u64));
        let next = self.steps.partition_point(|(start, _)| *start <= offset);
        let next_offset = self.steps.get(next).map(|(start, _)| *start).or(self.period);
        (&self.steps[next - 1].1, next_offset.map(|next| time - offset + next))
    }

    /// Returns the settings of all steps.
    pub fn settings(&self) -> impl Iterator<Item = &ScheduledSettings> {
        self.steps.iter().map(|(_, settings)| settings)
    }
}

/// A packet delivery trace of Mahimahi (Netravali et al., 2015): the times at which the link can deliver one full-size packet.
/// The trace repeats after its last timestamp, and its delivery opportunities are numbered through all repetitions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trace {
    /// The timestamps in ascending order. The last one is not 0.
    times_ms: Vec<u32>,
}

impl Trace {
    /// Size of the Ethernet frame that fills one delivery opportunity.
    pub const FRAME_BYTES: u64 = 1514;

    /// Parses a file with one timestamp in milliseconds on each line.
    ///
    /// # Errors
    /// Fails if a line is not a timestamp, or the timestamps decrease.
    pub fn parse(file: &[u8]) -> Result<Trace, FileError> {
        let mut times_ms: Vec<u32> = Vec::new();
        read_lines(file, |line| {
            let invalid =
                |_| format!("invalid timestamp {}: give whole milliseconds since the start", quoted(line));
            let time = line.parse().map_err(invalid)?;
            if let Some(last) = times_ms.last().filter(|last| **last > time) {
                return Err(format!("{time} comes after {last}, but timestamps must not decrease"));
            }

            times_ms.push(time);
            Ok(())
        })?;
        times_ms.shrink_to_fit();

        match (Trace { times_ms }) {
            trace if trace.times_ms.last().is_none_or(|last| *last == 0) => Err(FileError::EmptyTrace),
            trace if trace.bits_per_s() > *BITS_PER_S.end() => Err(FileError::FastTrace),
            trace => Ok(trace),
        }
    }

    /// Returns the number of opportunities in one repetition, and its duration in milliseconds.
    fn size(&self) -> (u64, u64) {
        (self.times_ms.len() as u64, self.times_ms[self.times_ms.len() - 1].into())
    }

    /// Returns the time of a delivery opportunity since the start.
    pub fn time_of(&self, opportunity: u64) -> Duration {
        let (count, period_ms) = self.size();
        let offset_ms = u64::from(self.times_ms[(opportunity % count) as usize]);
        Duration::from_millis(opportunity / count * period_ms + offset_ms)
    }

    /// Returns the first delivery opportunity that is not before a time since the start.
    pub fn first_from(&self, time: Duration) -> u64 {
        let (count, period_ms) = self.size();
        let time_ms = time.as_nanos().div_ceil(1_000_000) as u64;
        // The last timestamp of a repetition is also the start of the next one.
        let repetitions = time_ms.saturating_sub(1) / period_ms;
        let offset_ms = time_ms - repetitions * period_ms;
        repetitions * count + self.times_ms.partition_point(|at| u64::from(*at) < offset_ms) as u64
    }

    /// Returns the mean rate of full-size frames.
    pub fn bits_per_s(&self) -> u64 {
        let (count, period_ms) = self.size();
        count * Trace::FRAME_BYTES * 8_000 / period_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::FileDigest;

    fn schedule(text: &str) -> Result<Schedule, FileError> {
        let schedule = Some(FileDigest([0; 32]));
        Schedule::parse(text.as_bytes(), &Impairment { delay_us: 7_000, schedule, ..Impairment::default() })
    }

    #[test]
    fn a_schedule_keeps_unnamed_settings_and_starts_over() {
        let text = "\u{feff}# an outage\r\n1s rate 1mbit\r\n\r\n2.5s\tloss 100% delay 0 # here\r\n4s repeat";
        let schedule = schedule(text).unwrap();
        for (ms, expected) in [
            (0, (7_000, 0, 0, 1_000)),
            (1_000, (7_000, 1_000_000, 0, 2_500)),
            (3_999, (0, 1_000_000, 1_000_000, 4_000)),
            (8_000, (7_000, 0, 0, 9_000)),
        ] {
            let (ScheduledSettings { impairment: settings, .. }, next) =
                schedule.at(Duration::from_millis(ms));
            let found =
                (settings.delay_us, settings.bits_per_s, settings.loss_ppm, next.unwrap().as_millis());
            assert_eq!(found, expected, "at {ms} ms");
        }
    }

    #[test]
    fn zero_with_a_unit_stops_the_line() {
        let schedule =
            schedule("0s rate 1mbit\n1s rate 0.0mbit\n2s loss 1\n3s rate 0\n4s rate 0.0004mbit").unwrap();
        let found: Vec<_> =
            schedule.settings().map(|step| (step.impairment.bits_per_s, step.is_stopped)).collect();
        assert_eq!(found, [(1_000_000, false), (1_000_000, true), (1_000_000, true), (0, false), (0, true)]);
    }

    #[test]
    fn mistakes_are_reported_with_their_line() {
        let long: String = (0..=STEPS_MAX).map(|ms| format!("{ms}ms loss 1\n")).collect();
        for (text, message) in [
            ("\n5 loss 1%", "line 2: invalid time '5': give a number with the unit"),
            ("1s loss 1%\n1s loss 2%", "line 2: times count from the start"),
            ("1s", "line 1: give settings after the time"),
            ("1s los 1%", "line 1: invalid setting 'los 1%': the settings are delay, jitter"),
            ("1s rate", "line 1: invalid setting 'rate': give a number with the unit"),
            ("0s loss 1\n1s jitter 8ms", "line 2: invalid jitter 8ms: with a delay of 7ms"),
            ("0s loss 1\n1s repeat\n2s loss 2", "line 3: no line may follow"),
            ("0s repeat", "the schedule is empty"),
            (&long, "line 100001: a schedule may have at most 100000 changes"),
        ] {
            let error = schedule(text).unwrap_err().to_string();
            assert!(error.starts_with(message), "{error}");
        }
        for (text, message) in [
            ("1\n2.5", "line 2: invalid timestamp '2.5'"),
            ("5\n\n4", "line 3: 4 comes after 5"),
            ("0\n0", "the trace has no duration"),
            ("", "the trace has no duration"),
            (&"1\n".repeat(90_000), "the trace has a mean rate above 1tbit"),
        ] {
            let error = Trace::parse(text.as_bytes()).unwrap_err().to_string();
            assert!(error.starts_with(message), "{error}");
        }
    }

    #[test]
    fn a_trace_repeats_after_its_last_timestamp() {
        let trace = Trace::parse(b"0\n3\n3\n10\n").unwrap();
        let times: Vec<u128> = (0..9).map(|number| trace.time_of(number).as_millis()).collect();
        assert_eq!(times, [0, 3, 3, 10, 10, 13, 13, 20, 20]);
        for us in (0..30_000).step_by(500) {
            let time = Duration::from_micros(us);
            assert_eq!(Some(trace.first_from(time)), (0..).find(|number| trace.time_of(*number) >= time));
        }
    }
}
