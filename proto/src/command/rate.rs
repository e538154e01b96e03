//! Rate limits for interfaces, in the notation of tc(8).

use core::fmt;
use core::str::FromStr;

use serde::{Deserialize, Serialize};

/// Rate limit for one direction of an interface's traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Rate {
    /// Rate in bits per second. 0 means no limit, and overrides the network's limit.
    pub bits_per_s: u64,
    /// Maximum burst size in bits.
    pub burst_bits: u64,
}

/// Rate units and their values in bits per second, largest first.
const UNITS: [(&str, u64); 5] =
    [("tbit", 1_000_000_000_000), ("gbit", 1_000_000_000), ("mbit", 1_000_000), ("kbit", 1_000), ("bit", 1)];

/// Minimum rate, at which a 1500-byte frame takes 12 seconds. A lower value most likely means that the unit was omitted.
const BITS_PER_S_MIN: u64 = 1_000;

/// Number of decimal places that are read. Further ones cannot change the rounded result.
const DIGITS_MAX: usize = 18;

/// Reason why a rate cannot be parsed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RateError {
    #[error("give a number with the unit kbit, mbit or gbit, such as 100mbit")]
    NotARate,
    #[error(
        "units that end in bps are ambiguous (tc reads them as bytes, other tools as bits); use kbit, mbit or gbit"
    )]
    Ambiguous,
    #[error("the rate is less than 1kbit; a plain number means bit/s, so add a unit, as in 100mbit")]
    TooLow,
}

impl Rate {
    pub const UNLIMITED: Rate = Rate { bits_per_s: 0, burst_bits: 0 };
}

impl FromStr for Rate {
    type Err = RateError;

    /// Parses `100mbit`, `1.5gbit`, or a number of bits per second. 0 means no limit.
    fn from_str(text: &str) -> Result<Rate, RateError> {
        let digits = text.bytes().take_while(|byte| byte.is_ascii_digit() || *byte == b'.').count();
        let (number, unit) = text.split_at(digits);

        let is_unit = |known: &str| unit.eq_ignore_ascii_case(known);
        let factor = match UNITS.iter().find(|(known, _)| is_unit(known)) {
            Some((_, factor)) => *factor,
            None if unit.is_empty() => 1,
            None if ["bps", "kbps", "mbps", "gbps", "tbps"].into_iter().any(is_unit) => {
                return Err(RateError::Ambiguous);
            }
            None => return Err(RateError::NotARate),
        };

        match scaled(number, factor).ok_or(RateError::NotARate)? {
            0 if number.contains(|digit| ('1'..='9').contains(&digit)) => Err(RateError::TooLow),
            1..BITS_PER_S_MIN => Err(RateError::TooLow),
            bits_per_s => Ok(Rate { bits_per_s, burst_bits: 0 }),
        }
    }
}

/// Parses a decimal number and multiplies it by a factor. The result is rounded to the nearest integer.
pub(super) fn scaled(number: &str, factor: u64) -> Option<u64> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    if !is_number(whole) || !is_number(fraction) {
        return None;
    }

    let fraction = &fraction[..fraction.len().min(DIGITS_MAX)];
    let numerator: u128 = fraction.parse().ok()?;
    let denominator = 10_u128.pow(fraction.len() as u32);
    let part = (u128::from(factor) * numerator + denominator / 2) / denominator;
    whole.parse::<u64>().ok()?.checked_mul(factor)?.checked_add(part as u64)
}

impl fmt::Display for Rate {
    /// Formats the rate like `100mbit`, in the largest unit that gives a whole number.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fits =
            |(_, factor): &&(&str, u64)| self.bits_per_s > 0 && self.bits_per_s.is_multiple_of(*factor);
        match UNITS.iter().find(fits) {
            Some((unit, factor)) => write!(f, "{}{unit}", self.bits_per_s / factor),
            None => f.write_str("0"),
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;

    use super::*;

    #[test]
    fn rates_have_the_units_of_tc() {
        for (text, bits_per_s, shown) in [
            ("100mbit", 100_000_000, "100mbit"),
            ("100Mbit", 100_000_000, "100mbit"),
            ("1.5gbit", 1_500_000_000, "1500mbit"),
            ("1000000", 1_000_000, "1mbit"),
            ("1234bit", 1_234, "1234bit"),
            ("64kbit", 64_000, "64kbit"),
            ("1.0764169265mbit", 1_076_417, "1076417bit"),
            ("0.29999999999999999999999999999999999999999993gbit", 300_000_000, "300mbit"),
            ("0", 0, "0"),
        ] {
            let rate: Rate = text.parse().unwrap();
            assert_eq!((rate.bits_per_s, rate.to_string().as_str()), (bits_per_s, shown), "{text}");
        }
        for (text, mistake) in [
            ("", RateError::NotARate),
            ("fast", RateError::NotARate),
            ("-1mbit", RateError::NotARate),
            ("1 mbit", RateError::NotARate),
            ("1.mbit", RateError::NotARate),
            ("1.2.3mbit", RateError::NotARate),
            ("100m", RateError::NotARate),
            ("99999999999tbit", RateError::NotARate),
            ("100mbps", RateError::Ambiguous),
            ("100KBps", RateError::Ambiguous),
            ("100", RateError::TooLow),
            ("0.1bit", RateError::TooLow),
        ] {
            assert_eq!(text.parse::<Rate>(), Err(mistake), "{text}");
        }
    }
}
