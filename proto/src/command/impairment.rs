//! Link impairment: simulated delay, jitter, loss, corruption and limited bandwidth.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt;

use serde::{Deserialize, Serialize};

use super::Rate;
use super::rate::scaled;

/// Impairment of the frames that an interface sends. A value of 0 disables that kind of impairment.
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
    #[serde(skip_serializing_if = "is_zero")]
    pub limit_frames: u32,
}

/// Keeps an unused field out of JSON, because older versions refuse unknown fields.
fn is_zero(number: &u32) -> bool {
    *number == 0
}

/// Maximum value of [`Impairment::delay_us`].
const DELAY_US_MAX: u64 = 60_000_000;

/// Valid range of [`Impairment::bits_per_s`]. At the lowest rate, a 1500-byte frame takes 12 seconds.
const BITS_PER_S: core::ops::RangeInclusive<u64> = 1_000..=1_000_000_000_000;

const MILLION: u32 = 1_000_000;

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
}

impl Impairment {
    /// Validates the impairment.
    ///
    /// # Errors
    /// Fails if a value is out of range, or if nothing is impaired.
    pub fn check(&self) -> Result<(), ImpairmentError> {
        let Impairment { delay_us, jitter_us, loss_ppm, corruption_ppm, bits_per_s, .. } = *self;
        if delay_us > DELAY_US_MAX {
            return Err(ImpairmentError::Delay(delay_us));
        }
        if jitter_us > delay_us {
            return Err(ImpairmentError::Jitter { jitter_us, delay_us });
        }
        for (what, ppm) in [("loss", loss_ppm), ("corruption", corruption_ppm)] {
            if ppm > MILLION {
                return Err(ImpairmentError::Share { what, ppm });
            }
        }
        match bits_per_s {
            0 if delay_us == 0 && loss_ppm == 0 && corruption_ppm == 0 => Err(ImpairmentError::Nothing),
            1.. if !BITS_PER_S.contains(&bits_per_s) => Err(ImpairmentError::Rate(bits_per_s)),
            _ => Ok(()),
        }
    }

    /// Whether GSO frames must be split into single packets first. Otherwise, all packets in a frame would be lost together.
    pub const fn needs_packets(&self) -> bool {
        self.loss_ppm > 0 || self.corruption_ppm > 0 || self.bits_per_s > 0 || self.limit_frames > 0
    }
}

impl fmt::Display for Impairment {
    /// Formats as `delay 50ms ±5ms, loss 0.5%, rate 10mbit, seed 42`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Impairment { delay_us, jitter_us, loss_ppm, corruption_ppm, bits_per_s, seed, .. } = *self;
        let jitter = if jitter_us > 0 { format!(" ±{}", Time(jitter_us)) } else { String::new() };
        let rate = Rate { bits_per_s, burst_bits: 0 };
        let parts = [
            (delay_us > 0).then(|| format!("delay {}{jitter}", Time(delay_us))),
            (loss_ppm > 0).then(|| format!("loss {}", Percent(loss_ppm))),
            (corruption_ppm > 0).then(|| format!("corruption {}", Percent(corruption_ppm))),
            (bits_per_s > 0).then(|| format!("rate {rate}")),
            (self.limit_frames > 0).then(|| format!("limit {}", self.limit_frames)),
            (jitter_us > 0 || loss_ppm > 0 || corruption_ppm > 0).then(|| format!("seed {seed}")),
        ];
        f.write_str(&parts.into_iter().flatten().collect::<Vec<String>>().join(", "))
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
            limit_frames: 0,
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
        ] {
            assert_eq!(wrong(impairment), message);
        }
    }
}
