//! Values of `--log-opt`.

use vswitch_proto::command::LogLimits;

use super::amounts;

/// One `--log-opt` setting for a container's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogOption {
    /// Size in bytes at which the log is rotated, or `None` for no limit.
    MaxSize(Option<u64>),
    /// Number of log files to keep.
    MaxFile(u32),
}

impl LogOption {
    /// Returns the limits with this option set. A later option replaces an earlier one with the same key.
    pub fn apply(self, limits: LogLimits) -> LogLimits {
        match self {
            LogOption::MaxSize(bytes) => LogLimits { max_bytes: Some(bytes.unwrap_or(0)), ..limits },
            LogOption::MaxFile(files) => LogLimits { max_files: Some(files), ..limits },
        }
    }
}

/// Parses `max-size=SIZE`, where -1 means no limit as in Docker, or `max-file=NUMBER`.
pub fn option(text: &str) -> Result<LogOption, String> {
    match text.split_once('=') {
        Some(("max-size", "-1")) => Ok(LogOption::MaxSize(None)),
        Some(("max-size", size)) => match amounts::bytes(size)? {
            0 => Err("max-size must be greater than 0; -1 means no limit".into()),
            bytes => Ok(LogOption::MaxSize(Some(bytes))),
        },
        Some(("max-file", files)) => match files.parse() {
            Ok(files @ 1..=LogLimits::FILES_MAX) => Ok(LogOption::MaxFile(files)),
            _ => Err(format!("max-file must be a number from 1 to {}", LogLimits::FILES_MAX)),
        },
        Some((key, _)) => Err(format!("unknown log option {key}; expected max-size or max-file")),
        None => Err("expected KEY=VALUE".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_options_are_read_and_add_up() {
        assert_eq!(option("max-size=10m"), Ok(LogOption::MaxSize(Some(10 << 20))));
        assert_eq!(option("max-size=-1"), Ok(LogOption::MaxSize(None)));
        assert_eq!(option("max-file=3"), Ok(LogOption::MaxFile(3)));
        for bad in ["max-size", "max-size=0", "max-size=x", "max-file=0", "max-file=1000", "tag=x", "=1"] {
            assert!(option(bad).is_err(), "{bad}");
        }
        let both = ["max-size=1k", "max-file=2", "max-size=2k"].map(|text| option(text).unwrap());
        let limits = both.into_iter().fold(LogLimits::default(), |limits, option| option.apply(limits));
        assert_eq!(limits, LogLimits { max_bytes: Some(2048), max_files: Some(2) });
    }
}
