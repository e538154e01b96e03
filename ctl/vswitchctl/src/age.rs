//! Formats times and durations as Docker does, in the user's time zone.

use jiff::tz::{Offset, TimeZone};
use jiff::{Timestamp, ZonedDateTime};

/// Returns the current time in this process's time zone.
pub fn now() -> ZonedDateTime {
    ZonedDateTime::now()
}

/// Converts milliseconds since the Unix epoch to a timestamp. Values that are too large are clamped to the maximum timestamp.
pub fn at_ms(epoch_ms: u64) -> Timestamp {
    i64::try_from(epoch_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok()).unwrap_or(Timestamp::MAX)
}

/// Formats a time as in Docker's events: RFC 3339 with milliseconds.
pub fn rfc3339_ms(time: Timestamp, zone: &TimeZone) -> String {
    match zone.to_offset(time) {
        Offset::UTC => format!("{time:.3}"),
        offset => format!("{:.3}", time.display_with_offset(offset)),
    }
}

/// Formats a time as in Docker's listings: `2015-05-12 11:51:30.5 +0000 UTC`.
pub fn as_docker(time: Timestamp, zone: &TimeZone) -> String {
    time.to_zoned_datetime(zone.clone()).strftime("%Y-%m-%d %H:%M:%S%.f %z %Z").to_string()
}

/// Formats a duration as Docker does: `About an hour`, `3 days`.
pub fn duration(seconds: i64) -> String {
    let minutes = seconds / 60;
    let hours = (seconds + 1800) / 3600;
    match seconds {
        ..1 => "Less than a second".into(),
        1 => "1 second".into(),
        2..60 => format!("{seconds} seconds"),
        60..120 => "About a minute".into(),
        120..3600 => format!("{minutes} minutes"),
        _ if hours == 1 => "About an hour".into(),
        _ if hours < 48 => format!("{hours} hours"),
        _ if hours < 24 * 7 * 2 => format!("{} days", hours / 24),
        _ if hours < 24 * 30 * 2 => format!("{} weeks", hours / 24 / 7),
        _ if hours < 24 * 365 * 2 => format!("{} months", hours / 24 / 30),
        _ => format!("{} years", hours / 24 / 365),
    }
}

/// Formats the time elapsed since `time`, such as `3 minutes ago`.
pub fn ago(time: Timestamp, now: &ZonedDateTime) -> String {
    format!("{} ago", duration(now.timestamp().as_second() - time.as_second()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_shown_in_the_zone_of_the_reader() {
        let time = at_ms(1_431_431_490_500);
        let tokyo = TimeZone::posix("JST-9").unwrap();
        let berlin = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        for (zone, listed, event) in [
            (TimeZone::UTC, "2015-05-12 11:51:30.5 +0000 UTC", "2015-05-12T11:51:30.500Z"),
            (tokyo, "2015-05-12 20:51:30.5 +0900 JST", "2015-05-12T20:51:30.500+09:00"),
            (berlin, "2015-05-12 13:51:30.5 +0200 CEST", "2015-05-12T13:51:30.500+02:00"),
        ] {
            assert_eq!((as_docker(time, &zone), rfc3339_ms(time, &zone)), (listed.into(), event.into()));
        }
        assert_eq!(as_docker(at_ms(1_431_431_490_000), &TimeZone::UTC), "2015-05-12 11:51:30 +0000 UTC");
        assert!(rfc3339_ms(at_ms(u64::MAX), &TimeZone::UTC).starts_with("9999-12-30T"));
    }

    #[test]
    fn ages_have_dockers_words() {
        const HOUR: i64 = 3600;
        for (seconds, words) in [
            (-5, "Less than a second"),
            (0, "Less than a second"),
            (1, "1 second"),
            (59, "59 seconds"),
            (119, "About a minute"),
            (120, "2 minutes"),
            (3599, "59 minutes"),
            (HOUR, "About an hour"),
            (HOUR + 1799, "About an hour"),
            (HOUR + 1800, "2 hours"),
            (47 * HOUR, "47 hours"),
            (48 * HOUR, "2 days"),
            (14 * 24 * HOUR, "2 weeks"),
            (60 * 24 * HOUR, "2 months"),
            (730 * 24 * HOUR, "2 years"),
        ] {
            assert_eq!(duration(seconds), words, "{seconds}");
        }
        let now = at_ms(1_431_431_490_000 + 180_000).to_zoned_datetime(TimeZone::UTC);
        assert_eq!(ago(at_ms(1_431_431_490_999), &now), "3 minutes ago");
    }
}
