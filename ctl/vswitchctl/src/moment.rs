//! Parses the times that users pass to flags such as `--since`, with the same meaning as Docker's `GetTimestamp`.
#![deny(clippy::disallowed_methods)]

use std::str::FromStr;

use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp, ZonedDateTime};

/// The accepted formats of a local time. As in Docker, the smaller units can be omitted.
const FORMS: [&str; 4] = ["%Y-%m-%d", "%Y-%m-%dT%H", "%Y-%m-%dT%H:%M", "%Y-%m-%dT%H:%M:%S%.f"];

/// Maximum duration in seconds, about one century.
const DURATION_MAX_S: f64 = 3.2e9;

/// A point in time, which may be relative to the current time or to the user's time zone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Moment {
    At(Timestamp),
    /// A time in the user's local time zone.
    Local(DateTime),
    /// A time this long before now. A negative duration is in the future.
    Ago(SignedDuration),
}

impl FromStr for Moment {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Moment, &'static str> {
        let moment = unix(text).or_else(|| date(text)).or_else(|| duration(text).map(Moment::Ago));
        moment.ok_or(
            "expected a duration (10m, 1h30m), a local time (2026-01-31, 2026-01-31T12:00), a time with a zone \
             (2026-01-31T12:00:00Z, 2026-01-31T12:00:00+09:00) or seconds since 1970",
        )
    }
}

impl Moment {
    /// Returns the time in milliseconds since the Unix epoch. Earlier times give 0.
    pub fn epoch_ms(self, now: &ZonedDateTime) -> u64 {
        u64::try_from(self.timestamp(now).as_millisecond()).unwrap_or(0)
    }

    /// Returns the time in nanoseconds since the Unix epoch, clamped to the range of `u64`.
    pub fn epoch_ns(self, now: &ZonedDateTime) -> u64 {
        let time_ns = self.timestamp(now).as_nanosecond();
        u64::try_from(time_ns).unwrap_or(if time_ns < 0 { 0 } else { u64::MAX })
    }

    fn timestamp(self, now: &ZonedDateTime) -> Timestamp {
        let time = match self {
            Moment::At(time) => Ok(time),
            Moment::Local(time) => {
                time.to_zoned_datetime(now.time_zone().clone()).map(|time| time.timestamp())
            }
            Moment::Ago(duration) => now.timestamp().checked_sub(duration),
        };
        time.unwrap_or(Timestamp::UNIX_EPOCH)
    }
}

/// Parses seconds since the Unix epoch, such as `1136073600.5`.
fn unix(text: &str) -> Option<Moment> {
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, "0"));
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    if !is_number(seconds) || !is_number(fraction) {
        return None;
    }
    // Ignore digits beyond nanosecond precision.
    let nanoseconds = format!("{fraction:0<9}")[..9].parse().ok()?;
    Timestamp::new(seconds.parse().ok()?, nanoseconds).ok().map(Moment::At)
}

/// Parses a date, with or without a time of day and a time zone.
fn date(text: &str) -> Option<Moment> {
    let civil = |text: &str| FORMS.iter().find_map(|form| DateTime::strptime(form, text).ok());
    if let Some(text) = text.strip_suffix('Z') {
        return TimeZone::UTC.to_timestamp(civil(text)?).ok().map(Moment::At);
    }

    let with_offset = FORMS.iter().find_map(|form| Timestamp::strptime(format!("{form}%:z"), text).ok());
    with_offset.map(Moment::At).or_else(|| civil(text).map(Moment::Local))
}

/// Parses a duration in Go's notation, such as `1h30m`, `-1.5h` or `300ms`. The parser of jiff refuses `.5h` and `1.5h30m`.
fn duration(text: &str) -> Option<SignedDuration> {
    let (sign, amounts) = match text.as_bytes().first()? {
        b'-' => (-1.0, &text[1..]),
        b'+' => (1.0, &text[1..]),
        _ => (1.0, text),
    };

    let mut rest = amounts;
    let mut sum_s = 0.0;
    while !rest.is_empty() {
        let is_number = |c: char| c.is_ascii_digit() || c == '.';
        let (number, after) = rest.split_at(rest.find(|c| !is_number(c))?);
        let (unit, after) = after.split_at(after.find(is_number).unwrap_or(after.len()));
        let unit_s = match unit {
            "ns" => 1e-9,
            "us" | "µs" | "μs" => 1e-6,
            "ms" => 1e-3,
            "s" => 1.0,
            "m" => 60.0,
            "h" => 3600.0,
            _ => return None,
        };
        sum_s += number.parse::<f64>().ok()? * unit_s;
        rest = after;
    }

    (!amounts.is_empty() && sum_s < DURATION_MAX_S).then(|| SignedDuration::from_secs_f64(sign * sum_s))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `text` as if the current time were 2015-05-12 12:51:30 UTC, and returns Unix seconds. `zone` is a POSIX time zone
    /// string.
    fn seconds(text: &str, zone: &str) -> Option<f64> {
        let now =
            Timestamp::from_second(1_431_435_090).unwrap().to_zoned_datetime(TimeZone::posix(zone).unwrap());
        text.parse::<Moment>().ok().map(|moment| moment.epoch_ms(&now) as f64 / 1000.0)
    }

    /// The first cases come from Docker's own tests.
    #[test]
    fn moments_are_dockers() {
        for (text, expected) in [
            ("2006-01-02T15:04:05.999999999+07:00", 1_136_189_045.999),
            ("2006-01-02T15:04:05.999Z", 1_136_214_245.999),
            ("2006-01-02T15:04:05.999", 1_136_214_245.999),
            ("2006-01-02T15:04:05Z", 1_136_214_245.0),
            ("2006-01-02T15:04Z", 1_136_214_240.0),
            ("2006-01-02T15:04-00:00", 1_136_214_240.0),
            ("2006-01-02T15:04", 1_136_214_240.0),
            ("2006-01-02T15+00:00", 1_136_214_000.0),
            ("2006-01-02T15", 1_136_214_000.0),
            ("2006-01-02-00:01", 1_136_160_060.0),
            ("2006-01-02Z", 1_136_160_000.0),
            ("2006-01-02", 1_136_160_000.0),
            ("1136073600", 1_136_073_600.0),
            ("1136073600.5000000001", 1_136_073_600.5),
            ("0", 0.0),
            ("1m", 1_431_435_030.0),
            ("1.5h", 1_431_429_690.0),
            ("1h30m", 1_431_429_690.0),
            (".5h", 1_431_433_290.0),
            ("1.5h30m", 1_431_427_890.0),
            ("250ms", 1_431_435_089.75),
            ("-1h", 1_431_438_690.0),
        ] {
            assert_eq!(seconds(text, "UTC0"), Some(expected), "{text}");
        }
        for text in [
            "",
            "soon",
            "9h9",
            "-",
            "1.bar",
            "2006-01-02T",
            "2006-01-02TZ",
            "2006-13-02",
            "2006-01-02T25:00",
            "2006-01-02T15:04+0900",
            "2006-01-02T15:04+09:60",
            "2006-01-02T15:04[Asia/Tokyo]",
            "99999999999999999999",
            "é",
        ] {
            assert_eq!(seconds(text, "UTC0"), None, "{text}");
        }
    }

    #[test]
    fn moments_have_nanoseconds() {
        let now = Timestamp::from_second(1_431_435_090).unwrap().to_zoned_datetime(TimeZone::UTC);
        let ns = |text: &str| text.parse::<Moment>().unwrap().epoch_ns(&now);
        assert_eq!(ns("1136073600.000000001"), 1_136_073_600_000_000_001);
        assert_eq!(ns("2006-01-02T15:04:05.999999999Z"), 1_136_214_245_999_999_999);
        assert_eq!((ns("1800-01-01"), ns("9000-01-01")), (0, u64::MAX));
    }

    #[test]
    fn times_without_a_zone_are_those_of_the_users_clocks() {
        assert_eq!(seconds("2015-05-12T20:51:30", "JST-9"), Some(1_431_431_490.0));
        assert_eq!(seconds("2015-05-12T20:51", "JST-9"), Some(1_431_431_460.0));
        assert_eq!(seconds("2015-05-12", "JST-9"), Some(1_431_356_400.0));
        assert_eq!(seconds("2015-05-12T20:51:30+09:00", "EST5"), Some(1_431_431_490.0));
        // A date in winter uses standard time, even though the current date is in summer.
        assert_eq!(seconds("2015-01-12T13:00", "CET-1CEST,M3.5.0,M10.5.0/3"), Some(1_421_064_000.0));
    }
}
