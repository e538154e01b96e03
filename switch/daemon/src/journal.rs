//! Log lines for systemd's journal, which adds its own timestamp and reads a line's priority from a prefix (sd-daemon(3)).
#![forbid(unsafe_code)]

use std::io::{self, StderrLock, Write};

use nix::sys::stat::fstat;
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

/// Whether standard error is connected to the journal (systemd.exec(5), `$JOURNAL_STREAM`).
pub fn is_standard_error() -> bool {
    let (Ok(stream), Ok(stderr)) = (std::env::var("JOURNAL_STREAM"), fstat(io::stderr())) else {
        return false;
    };
    stream == format!("{}:{}", stderr.st_dev, stderr.st_ino)
}

/// Writes each log line to standard error, prefixed with its syslog priority.
pub struct Lines;

impl MakeWriter<'_> for Lines {
    type Writer = StderrLock<'static>;

    fn make_writer(&self) -> Self::Writer {
        io::stderr().lock()
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> Self::Writer {
        let prefix = match *event.level() {
            Level::ERROR => "<3>",
            Level::WARN => "<4>",
            Level::INFO => "<6>",
            _ => "<7>",
        };
        let mut stderr = self.make_writer();
        // If this fails, writing the line itself fails too.
        let _ = stderr.write_all(prefix.as_bytes());
        stderr
    }
}
