//! The settings of link impairment, which emulates a link with delay, loss or limited bandwidth.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt;
use core::str::FromStr;

use serde::{Deserialize, Serialize};

use super::Rate;
use super::rate::scaled;
use crate::id::FileDigest;

/// The frames of an interface that an impairment acts on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Direction {
    /// The frames that the interface sends.
    Outbound,
    /// The frames that the switch sends to the interface.
    Inbound,
}

impl Direction {
    pub const ALL: [Direction; 2] = [Direction::Outbound, Direction::Inbound];

    /// Returns what commands append to the name of an interface to select this direction, as in `eth0/in`.
    pub const fn suffix(self) -> &'static str {
        match self {
            Direction::Outbound => "",
            Direction::Inbound => "/in",
        }
    }

    /// Splits the [suffix](Direction::suffix) from the name of an interface or network, which cannot contain a slash.
    pub fn split(name: &str) -> (&str, Direction) {
        name.strip_suffix(Direction::Inbound.suffix())
            .map_or((name, Direction::Outbound), |name| (name, Direction::Inbound))
    }
}

/// Impairment of one direction of an interface's traffic. A value of 0 disables that kind of impairment.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(remote = "Self", default, deny_unknown_fields)]
pub struct Impairment {
    /// Delay added to each frame, in microseconds.
    pub delay_us: u64,
    /// Maximum random deviation above or below the delay, in microseconds.
    pub jitter_us: u64,
    /// Fraction of frames to drop, in parts per million.
    pub loss_ppm: u32,
    /// Fraction of frames in which to flip one bit, in parts per million.
    pub corruption_ppm: u32,
    /// Bandwidth limit in bits per second.
    pub bits_per_s: u64,
    /// Seed for the random number generator. If a request specifies 0, a random seed is chosen.
    pub seed: u64,
    /// Time at which the impairment was set, in milliseconds since the Unix epoch. Setting an impairment resets the random number
    /// generator and the counters.
    pub set_at_ms: u64,
    /// Maximum number of frames that wait for the rate limit or the delay. It replaces the default queue of the rate limit.
    #[serde(skip_serializing_if = "is_unused")]
    pub limit_frames: u32,
    /// Mean length of a burst of losses, in thousandths of a frame. With 0, losses are independent.
    #[serde(skip_serializing_if = "is_unused")]
    pub loss_burst_milliframes: u32,
    /// Fraction of frames to send twice, in parts per million.
    #[serde(skip_serializing_if = "is_unused")]
    pub duplicate_ppm: u32,
    /// Fraction of frames that skip the delay, in parts per million.
    #[serde(skip_serializing_if = "is_unused")]
    pub reorder_ppm: u32,
    /// Whether a frame with less jitter may overtake earlier frames.
    #[serde(skip_serializing_if = "is_unused")]
    pub jitter_reorders: bool,
    /// The target delay of CoDel, in microseconds. With 0, the queue is a drop-tail queue.
    #[serde(skip_serializing_if = "is_unused")]
    pub codel_target_us: u64,
    /// The interval of CoDel, in microseconds. Give it together with the target.
    #[serde(skip_serializing_if = "is_unused")]
    pub codel_interval_us: u64,
    /// An uploaded schedule, which changes the settings over time.
    #[serde(skip_serializing_if = "is_unused")]
    pub schedule: Option<FileDigest>,
    /// An uploaded Mahimahi trace, which takes the place of the rate.
    #[serde(skip_serializing_if = "is_unused")]
    pub trace: Option<FileDigest>,
    /// Whether the seed is from a topology file, so that `lab up` removes the impairment when the file no longer has it.
    #[serde(skip_serializing_if = "is_unused")]
    pub has_topology_seed: bool,
    /// Maximum number of frames at the bottleneck. Unlike `limit_frames`, it does not count the frames in the delay.
    #[serde(skip_serializing_if = "is_unused")]
    pub queue_frames: u32,
    /// Maximum number of bytes at the bottleneck.
    #[serde(skip_serializing_if = "is_unused")]
    pub queue_bytes: u32,
}

/// Keeps an unused field out of JSON, so that a request names only the settings that it uses.
fn is_unused<T: Default + PartialEq>(field: &T) -> bool {
    *field == T::default()
}

/// Maximum value of [`Impairment::delay_us`].
const DELAY_US_MAX: u64 = 60_000_000;

/// Valid range of [`Impairment::bits_per_s`]. At the lowest rate, a 1500-byte frame takes 12 seconds.
pub(super) const BITS_PER_S: core::ops::RangeInclusive<u64> = 1_000..=1_000_000_000_000;

const MILLION: u32 = 1_000_000;

/// Valid range of [`Impairment::loss_burst_milliframes`].
const BURST_MILLIFRAMES: core::ops::RangeInclusive<u32> = 1_000..=1_000 * MILLION;

/// The defaults of CoDel (RFC 8289 sections 4.2 and 4.3).
const CODEL_TARGET_US: u64 = 5_000;
const CODEL_INTERVAL_US: u64 = 100_000;

/// Time units and their lengths in microseconds, largest first.
const UNITS: [(&str, u64); 3] = [("s", 1_000_000), ("ms", 1_000), ("us", 1)];

/// Reason why an impairment is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ImpairmentError {
    #[error("no impairment specified: give a delay, loss, corruption or rate")]
    Nothing,
    #[error("invalid delay {}: the maximum is {}", Time(*.0), Time(DELAY_US_MAX))]
    Delay(u64),
    #[error("invalid jitter {}: with a delay of {}, the maximum is {}", Time(*.jitter_us), Time(*.delay_us), Time(*.delay_us))]
    Jitter { jitter_us: u64, delay_us: u64 },
    #[error("invalid {what} {}: it must be between 0% and 100%", Percent(*.ppm))]
    Share { what: &'static str, ppm: u32 },
    #[error("invalid rate of {0} bit/s: it must be between 1kbit and 1tbit")]
    Rate(u64),
    #[error("invalid loss burst: with a loss of {}, the mean burst is {} to 1000000 frames", Percent(*.loss_ppm), decimal(*.least, 1_000))]
    Burst { loss_ppm: u32, least: u64 },
    #[error("reordering needs a delay, because the reordered frames are those that skip it")]
    ReorderWithoutDelay,
    #[error("invalid CoDel settings: the target and the interval must both be between 1us and 60s")]
    CodelTimes,
    #[error("CoDel needs a bottleneck: give a rate or a trace")]
    CodelWithoutRate,
    #[error("a queue needs a bottleneck: give a rate or a trace")]
    QueueWithoutRate,
    #[error("a trace takes the place of the rate: give only one of them")]
    TraceWithRate,
}

impl Impairment {
    /// Names of the settings that [`Impairment::set`] accepts. A schedule can change these.
    pub const KEYS: [&str; 10] = [
        "delay",
        "jitter",
        "loss",
        "loss-burst",
        "corruption",
        "duplicate",
        "reorder",
        "rate",
        "limit",
        "queue",
    ];

    /// The seeds that `lab up` draws are this number plus a smaller one. That distinguishes their impairments from those that the user
    /// has set, in a way that every version of vswitchd can store.
    pub const DRAWN_SEEDS: u64 = 1 << 48;

    /// Changes the setting that has this name in flags, topology files and schedules.
    ///
    /// # Errors
    /// Says what to give instead, if the value cannot be parsed or the name is not one of [`Impairment::KEYS`].
    pub fn set(&mut self, key: &str, value: &str) -> Result<(), String> {
        match key {
            "delay" => self.delay_us = time_us(value)?,
            "jitter" => self.jitter_us = time_us(value)?,
            "loss" => self.loss_ppm = share_ppm(value)?,
            "loss-burst" => self.loss_burst_milliframes = milliframes(value)?,
            "corruption" => self.corruption_ppm = share_ppm(value)?,
            "duplicate" => self.duplicate_ppm = share_ppm(value)?,
            "reorder" => self.reorder_ppm = share_ppm(value)?,
            "rate" => self.bits_per_s = value.parse::<Rate>().map_err(|error| error.to_string())?.bits_per_s,
            "limit" => {
                self.limit_frames = value.parse().map_err(|_| "give a number of frames, such as 100")?;
            }
            "queue" => self.set_queue(value.parse()?),
            _ => return Err(format!("the settings are {}", Impairment::KEYS.join(", "))),
        }
        Ok(())
    }

    pub fn set_queue(&mut self, size: QueueSize) {
        (self.queue_frames, self.queue_bytes) = match size {
            QueueSize::Frames(frames) => (frames, 0),
            QueueSize::Bytes(bytes) => (0, bytes),
        };
    }

    /// Whether the size of the bottleneck's queue is set.
    pub fn has_queue(&self) -> bool {
        self.queue_frames > 0 || self.queue_bytes > 0
    }

    /// Whether a schedule or a trace changes the link over time.
    pub fn has_file(&self) -> bool {
        self.schedule.is_some() || self.trace.is_some()
    }

    /// Whether every frame is lost, for as long as the impairment is set.
    pub fn is_partition(&self) -> bool {
        self.loss_ppm == MILLION && self.schedule.is_none()
    }

    /// Whether `lab up` has set the impairment, rather than the user.
    pub fn is_of_lab(&self) -> bool {
        self.has_topology_seed || self.seed / Impairment::DRAWN_SEEDS == 1
    }

    /// Whether the seed can affect any frame.
    pub fn uses_seed(&self) -> bool {
        self.jitter_us > 0 || self.has_shares() || self.schedule.is_some()
    }

    /// Selects CoDel, with its default for each time that is not given.
    pub fn use_codel(&mut self, target_us: Option<u64>, interval_us: Option<u64>) {
        self.codel_target_us = target_us.unwrap_or(CODEL_TARGET_US);
        self.codel_interval_us = interval_us.unwrap_or(CODEL_INTERVAL_US);
    }

    /// Validates the impairment.
    ///
    /// # Errors
    /// Fails if a value is out of range, or if nothing is impaired.
    pub fn check(&self) -> Result<(), ImpairmentError> {
        let Impairment { delay_us, jitter_us, loss_ppm, bits_per_s, .. } = *self;
        if delay_us > DELAY_US_MAX {
            return Err(ImpairmentError::Delay(delay_us));
        }
        if jitter_us > delay_us {
            return Err(ImpairmentError::Jitter { jitter_us, delay_us });
        }
        for (what, ppm) in self.shares() {
            if ppm > MILLION {
                return Err(ImpairmentError::Share { what, ppm });
            }
        }

        // Bursts are at least one frame apart, so short bursts cannot add up to a high loss.
        let least = (u64::from(loss_ppm) * 1_000).div_ceil(u64::from(MILLION - loss_ppm).max(1));
        let least = if loss_ppm == MILLION { 0 } else { least }.max(1_000);
        let burst = self.loss_burst_milliframes;
        if burst > 0 && (u64::from(burst) < least || !BURST_MILLIFRAMES.contains(&burst)) {
            return Err(ImpairmentError::Burst { loss_ppm, least });
        }

        let codel = [self.codel_target_us, self.codel_interval_us];
        if codel != [0, 0] && codel.iter().any(|time| !(1..=DELAY_US_MAX).contains(time)) {
            return Err(ImpairmentError::CodelTimes);
        }

        let has_line = bits_per_s > 0 || self.trace.is_some();
        match bits_per_s {
            1.. if !BITS_PER_S.contains(&bits_per_s) => Err(ImpairmentError::Rate(bits_per_s)),
            1.. if self.trace.is_some() => Err(ImpairmentError::TraceWithRate),
            // The schedule may add what is missing.
            _ if self.schedule.is_some() => Ok(()),
            _ if self.reorder_ppm > 0 && delay_us == 0 => Err(ImpairmentError::ReorderWithoutDelay),
            _ if !has_line && delay_us == 0 && !self.has_shares() => Err(ImpairmentError::Nothing),
            _ if !has_line && codel != [0, 0] => Err(ImpairmentError::CodelWithoutRate),
            _ if !has_line && self.has_queue() => Err(ImpairmentError::QueueWithoutRate),
            _ => Ok(()),
        }
    }

    /// Returns the settings that apply to a fraction of the frames, with their names.
    fn shares(&self) -> [(&'static str, u32); 4] {
        [
            ("loss", self.loss_ppm),
            ("corruption", self.corruption_ppm),
            ("duplicate", self.duplicate_ppm),
            ("reorder", self.reorder_ppm),
        ]
    }

    fn has_shares(&self) -> bool {
        self.shares().iter().any(|(_, ppm)| *ppm > 0)
    }

    /// Whether GSO frames must be split into single packets first. Otherwise, all packets in a frame would be lost together.
    pub fn needs_packets(&self) -> bool {
        self.has_shares()
            || self.bits_per_s > 0
            || self.limit_frames > 0
            || self.jitter_reorders
            || self.has_file()
    }
}

impl fmt::Display for Impairment {
    /// Formats as `delay 50ms ±5ms, loss 0.5%, rate 10mbit, seed 42`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Impairment { delay_us, jitter_us, bits_per_s, codel_target_us, seed, .. } = *self;
        let jitter = if jitter_us > 0 { format!(" ±{}", Time(jitter_us)) } else { String::new() };
        let rate = Rate { bits_per_s, burst_bits: 0 };
        let burst = self.loss_burst_milliframes;
        let [loss, corruption, duplicate, reorder] =
            self.shares().map(|(what, ppm)| (ppm > 0).then(|| format!("{what} {}", Percent(ppm))));

        let parts = [
            (delay_us > 0).then(|| format!("delay {}{jitter}", Time(delay_us))),
            self.jitter_reorders.then(|| "jitter-reorders".into()),
            loss,
            (burst > 0).then(|| format!("loss-burst {}", decimal(burst.into(), 1_000))),
            corruption,
            duplicate,
            reorder,
            (bits_per_s > 0).then(|| format!("rate {rate}")),
            self.trace.map(|digest| format!("trace {}", digest.short())),
            (self.limit_frames > 0).then(|| format!("limit {}", self.limit_frames)),
            (self.queue_frames > 0).then(|| format!("queue {}", self.queue_frames)),
            (self.queue_bytes > 0).then(|| format!("queue {}", QueueSize::Bytes(self.queue_bytes))),
            (codel_target_us > 0)
                .then(|| format!("codel {}/{}", Time(codel_target_us), Time(self.codel_interval_us))),
            self.schedule.map(|digest| format!("schedule {}", digest.short())),
            self.uses_seed().then(|| format!("seed {seed}")),
        ];

        f.write_str(&parts.into_iter().flatten().collect::<Vec<String>>().join(", "))
    }
}

/// Returns the seed for one of several interfaces that were given the same seed, so that they do not lose the same frames. The
/// first keeps the seed. The others get hashed seeds, because the next run of an experiment is likely to use `seed + 1`.
pub fn independent_seed(seed: u64, index: usize) -> u64 {
    if seed == 0 || index == 0 {
        return seed;
    }

    let hash = (seed ^ (index as u64).rotate_right(24)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let hash = (hash ^ (hash >> 31)).wrapping_mul(0x94d0_49bb_1331_11eb);
    (hash >> 32).max(1)
}

/// The size of a bottleneck's queue, written like `6` or `64kb`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueueSize {
    Frames(u32),
    Bytes(u32),
}

/// The size units of tc(8), largest first.
const BYTE_UNITS: [(&str, u32); 3] = [("mb", 1 << 20), ("kb", 1 << 10), ("b", 1)];

impl FromStr for QueueSize {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<QueueSize, &'static str> {
        const ADVICE: &str = "give a number of packets, such as 100, or a size in b, kb or mb, such as 64kb";
        if let Ok(frames) = text.parse() {
            return Ok(QueueSize::Frames(frames));
        }

        let number = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
        let unit = &text[number.len()..];
        let (_, factor) =
            BYTE_UNITS.iter().find(|(known, _)| known.eq_ignore_ascii_case(unit)).ok_or(ADVICE)?;
        let bytes = scaled(number, u64::from(*factor)).ok_or(ADVICE)?;
        bytes.try_into().map(QueueSize::Bytes).map_err(|_| "give a size below 4096mb")
    }
}

impl fmt::Display for QueueSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            QueueSize::Frames(frames) => write!(f, "{frames}"),
            QueueSize::Bytes(bytes) => {
                let fits = BYTE_UNITS.iter().find(|(_, factor)| bytes.is_multiple_of(*factor));
                let (unit, factor) = fits.unwrap_or(&("b", 1));
                write!(f, "{}{unit}", bytes / factor)
            }
        }
    }
}

/// Duration in microseconds, displayed like `1.5ms`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Time(pub u64);

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fits = UNITS.iter().find(|(_, factor)| self.0 >= *factor);
        let (unit, factor) = fits.unwrap_or(&("ms", 1_000));
        write!(f, "{}{unit}", decimal(self.0, *factor))
    }
}

/// Rate in bits per second, displayed with at most two decimal places, like `9.98mbit`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MeasuredRate(pub u64);

impl fmt::Display for MeasuredRate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (unit, factor) = match self.0 {
            1_000_000_000.. => ("gbit", 1_000_000_000),
            1_000_000.. => ("mbit", 1_000_000),
            _ => ("kbit", 1_000),
        };
        write!(f, "{}{unit}", decimal(self.0 / (factor / 100), 100))
    }
}

/// Fraction in parts per million, displayed like `0.5%`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Percent(pub u32);

impl fmt::Display for Percent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}%", decimal(self.0.into(), 10_000))
    }
}

/// Formats `number / unit` without trailing zeros. `unit` must be a power of ten.
pub fn decimal(number: u64, unit: u64) -> String {
    let digits = unit.ilog10() as usize;
    if digits == 0 {
        return number.to_string();
    }
    let text = format!("{}.{:0digits$}", number / unit, number % unit);
    text.trim_end_matches('0').trim_end_matches('.').into()
}

/// Parses a duration such as `50ms` into microseconds.
///
/// # Errors
/// Fails if the text is not a number with a known unit.
pub fn time_us(text: &str) -> Result<u64, &'static str> {
    let number = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit = UNITS.iter().find(|(unit, _)| *unit == &text[number.len()..]);
    let time = match unit {
        Some((_, factor)) => scaled(number, *factor),
        None => scaled(number, 1).filter(|number| *number == 0 && number.to_string() == text),
    };
    time.ok_or("give a number with the unit us, ms or s, such as 50ms")
}

/// Parses a percentage such as `0.5%` into parts per million. The percent sign is optional.
///
/// # Errors
/// Fails if the text is not a percentage, or exceeds 100%.
pub fn share_ppm(text: &str) -> Result<u32, &'static str> {
    let ppm = scaled(text.strip_suffix('%').unwrap_or(text), u64::from(MILLION) / 100);
    let ppm = ppm.and_then(|ppm| u32::try_from(ppm).ok()).filter(|ppm| *ppm <= MILLION);
    ppm.ok_or("give a percentage from 0% to 100%, such as 0.5%")
}

/// Parses the mean length of a burst, such as `2.5`, into thousandths of a frame.
///
/// # Errors
/// Fails if the text is not a number, or is out of range.
pub fn milliframes(text: &str) -> Result<u32, &'static str> {
    let burst = scaled(text, 1_000).and_then(|burst| u32::try_from(burst).ok());
    let burst = burst.filter(|burst| *burst == 0 || BURST_MILLIFRAMES.contains(burst));
    burst.ok_or("give a number of frames from 1 to 1000000, such as 2.5")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_and_shares_are_read_as_they_are_shown() {
        for (text, us) in [("50ms", 50_000), ("1.5ms", 1_500), ("250us", 250), ("1.25s", 1_250_000)] {
            assert_eq!((time_us(text), Time(us).to_string().as_str()), (Ok(us), text));
        }
        assert_eq!((time_us("0"), Time(0).to_string().as_str()), (Ok(0), "0ms"));
        for text in ["", "50", "ms", "-1ms", "1m", "1.ms", "1 ms", "99999999999999999999s"] {
            assert!(time_us(text).is_err(), "{text}");
        }
        for (text, ppm) in [("0.5%", 5_000), ("100%", 1_000_000), ("0.0001%", 1), ("0%", 0)] {
            assert_eq!((share_ppm(text), Percent(ppm).to_string().as_str()), (Ok(ppm), text));
        }
        assert_eq!(share_ppm("10"), Ok(100_000));
        assert_eq!(share_ppm("0.30000000000000004%"), Ok(3_000));
        assert_eq!(time_us("33.333333333333336ms"), Ok(33_333));
        for text in ["", "%", "-1%", "100.1%", "a", "1%%"] {
            assert!(share_ppm(text).is_err(), "{text}");
        }
    }

    #[test]
    fn an_impairment_is_shown_and_names_what_is_wrong() {
        let all = Impairment {
            delay_us: 50_000,
            jitter_us: 5_000,
            loss_ppm: 5_000,
            corruption_ppm: 10,
            bits_per_s: 10_000_000,
            seed: 42,
            set_at_ms: 1,
            ..Impairment::default()
        };
        assert_eq!(all.to_string(), "delay 50ms ±5ms, loss 0.5%, corruption 0.001%, rate 10mbit, seed 42");
        assert_eq!(all.check(), Ok(()));
        let wrong = |impairment: Impairment| impairment.check().unwrap_err().to_string();
        assert!(wrong(Impairment::default()).starts_with("no impairment specified"));
        for (impairment, message) in [
            (Impairment { delay_us: 70_000_000, ..all }, "invalid delay 70s: the maximum is 60s"),
            (
                Impairment { jitter_us: 51_000, ..all },
                "invalid jitter 51ms: with a delay of 50ms, the maximum is 50ms",
            ),
            (Impairment { loss_ppm: 1_010_000, ..all }, "invalid loss 101%: it must be between 0% and 100%"),
            (
                Impairment { bits_per_s: 9, ..all },
                "invalid rate of 9 bit/s: it must be between 1kbit and 1tbit",
            ),
            (
                Impairment { loss_ppm: 800_000, loss_burst_milliframes: 3_000, ..all },
                "invalid loss burst: with a loss of 80%, the mean burst is 4 to 1000000 frames",
            ),
        ] {
            assert_eq!(wrong(impairment), message);
        }
    }

    #[test]
    fn settings_that_would_have_no_effect_are_refused() {
        let delay = Impairment { delay_us: 1, ..Impairment::default() };
        let codel = Impairment { codel_target_us: 1, codel_interval_us: 1, ..delay };
        let file = Some(FileDigest([0xab; 32]));
        for (impairment, result) in [
            (Impairment { reorder_ppm: 1, delay_us: 0, ..delay }, Err(ImpairmentError::ReorderWithoutDelay)),
            (Impairment { queue_frames: 6, ..delay }, Err(ImpairmentError::QueueWithoutRate)),
            (codel, Err(ImpairmentError::CodelWithoutRate)),
            (Impairment { codel_interval_us: 0, ..codel }, Err(ImpairmentError::CodelTimes)),
            (Impairment { trace: file, bits_per_s: 1_000, ..delay }, Err(ImpairmentError::TraceWithRate)),
            (Impairment { trace: file, ..codel }, Ok(())),
            (Impairment { schedule: file, ..codel }, Ok(())),
            (Impairment { loss_ppm: MILLION, loss_burst_milliframes: 2_000, ..delay }, Ok(())),
        ] {
            assert_eq!(impairment.check(), result, "{impairment}");
        }
    }

    #[test]
    fn settings_are_shown_with_their_names() {
        let mut all = Impairment::default();
        let values = ["50ms", "5ms", "1%", "2.5", "2%", "3%", "4%", "10mbit", "100", "0.5MB"];
        Impairment::KEYS.iter().zip(values).for_each(|(key, value)| all.set(key, value).unwrap());
        all.use_codel(None, Some(50_000));
        assert_eq!(
            all.to_string(),
            "delay 50ms ±5ms, loss 1%, loss-burst 2.5, corruption 2%, duplicate 3%, reorder 4%, rate 10mbit, limit 100, \
             queue 512kb, codel 5ms/50ms, seed 0"
        );
    }
}
