//! Size limits for container logs.

use core::num::{NonZeroU32, NonZeroU64};

use serde::{Deserialize, Serialize};

/// Size and number of a container's log files (`--log-opt`).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(remote = "Self", default, deny_unknown_fields)]
pub struct LogLimits {
    /// Maximum size of a log file in bytes, or 0 for no limit. The default is 20 MB.
    pub max_bytes: Option<u64>,
    /// Maximum number of log files. The default is 5.
    pub max_files: Option<u32>,
}

impl LogLimits {
    /// Default maximum size of a log file, as in Docker's `local` log driver.
    pub const BYTES: u64 = 20_000_000;
    /// Default maximum number of log files, as in Docker's `local` log driver.
    pub const FILES: u32 = 5;
    /// Highest allowed value of `max_files`.
    pub const FILES_MAX: u32 = 100;

    /// Returns the maximum size of a log file in bytes, or `None` if there is no limit.
    pub fn bytes_max(&self) -> Option<NonZeroU64> {
        NonZeroU64::new(self.max_bytes.unwrap_or(LogLimits::BYTES))
    }

    pub fn files_max(&self) -> NonZeroU32 {
        let files = self.max_files.unwrap_or(LogLimits::FILES).min(LogLimits::FILES_MAX);
        NonZeroU32::new(files).unwrap_or(NonZeroU32::MIN)
    }
}
