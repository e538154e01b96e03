//! Format of a container's log files.
//!
//! Each line is a JSON object, as in Docker's json-file driver:
//! `{"time":"2026-01-02T03:04:05.123456789Z","stream":"stdout","log":"hello\n"}`. The data from each read is split into entries
//! at newlines. A prompt without a newline is therefore logged as soon as it is printed. Invalid UTF-8 is preserved: such an
//! entry has `"encoding":"latin1"`, and each character of `log` represents one byte.
//!
//! The first line of each file is a header, `{"file":N,"lines":L,"bytes":B}`. It contains the file's sequence number, starting at
//! 0, and the total amount of output in all earlier files. Readers use it to calculate how much output is missing.
//!
//! When `log` reaches the size in [`LogLimits`](vswitch_proto::command::LogLimits), it is rotated: `log` becomes `log.1`, `log.1`
//! becomes `log.2`, and so on. Files beyond the configured count are deleted. Output that cannot be written, for example on a
//! full disk, is counted, and the next successful write logs the count.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

pub(super) const ENTRY_BYTES_MAX: usize = 16 << 10;
/// Maximum length of a line in a log file, in bytes. It allows for an entry in which every byte is escaped, plus the other
/// fields.
pub(super) const LINE_BYTES_MAX: u64 = 8 * ENTRY_BYTES_MAX as u64;
const HEADER_BYTES_MAX: u64 = 256;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Stream {
    Stdout,
    Stderr,
}

/// JSON representation of a log entry.
#[derive(Serialize, Deserialize)]
struct Line {
    time: String,
    stream: Stream,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    encoding: Option<String>,
    log: String,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Header {
    pub(super) file: u64,
    /// Total amount of output in all earlier files.
    #[serde(flatten)]
    pub(super) before: Amount,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Amount {
    pub(crate) lines: u64,
    pub(crate) bytes: u64,
}

impl Amount {
    pub(super) fn add(&mut self, entry: &Entry) {
        self.lines += u64::from(entry.ends_line());
        self.bytes += entry.bytes.len() as u64;
    }

    pub(super) fn plus(self, other: Amount) -> Amount {
        Amount { lines: self.lines + other.lines, bytes: self.bytes + other.bytes }
    }

    /// Subtracts `other`, saturating at 0.
    pub(super) fn minus(self, other: Amount) -> Amount {
        Amount {
            lines: self.lines.saturating_sub(other.lines),
            bytes: self.bytes.saturating_sub(other.bytes),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Entry {
    /// Timestamp in RFC 3339 format, in UTC with nanosecond precision.
    pub(crate) time: String,
    pub(crate) stream: Stream,
    pub(crate) bytes: Vec<u8>,
}

impl Entry {
    pub(super) fn ends_line(&self) -> bool {
        self.bytes.ends_with(b"\n")
    }

    /// Encodes the entry as a line of the log file.
    pub(super) fn encode(&self) -> Vec<u8> {
        let (encoding, log) = match std::str::from_utf8(&self.bytes) {
            Ok(text) => (None, text.to_owned()),
            Err(_) => (Some("latin1".to_owned()), self.bytes.iter().map(|byte| char::from(*byte)).collect()),
        };
        let line = Line { time: self.time.clone(), stream: self.stream, encoding, log };
        let mut json = serde_json::to_vec(&line).expect("a line is plain data");
        json.push(b'\n');
        json
    }

    /// Parses a line of the log file. Returns `None` if the line is not an entry.
    pub(super) fn decode(json: &[u8]) -> Option<Entry> {
        let line: Line = serde_json::from_slice(json).ok()?;
        let bytes = match line.encoding.as_deref() {
            None => line.log.into_bytes(),
            Some("latin1") => {
                line.log.chars().map(|c| u8::try_from(u32::from(c)).ok()).collect::<Option<_>>()?
            }
            Some(_) => return None,
        };
        Some(Entry { time: line.time, stream: line.stream, bytes })
    }
}

/// Returns the path of a log file. `number` is 0 for the current file, and higher for older files.
pub(super) fn path_of(dir: &Path, number: u32) -> PathBuf {
    if number == 0 { dir.join("log") } else { dir.join(format!("log.{number}")) }
}

pub(super) fn open_existing(path: &Path) -> io::Result<Option<File>> {
    match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// Reads the header of a file that was just opened, and rewinds the file. Returns `None` if the file is empty.
pub(super) fn header_of(mut file: &File) -> io::Result<Option<Header>> {
    let mut line = Vec::new();
    BufReader::new(file.take(HEADER_BYTES_MAX)).read_until(b'\n', &mut line)?;
    file.rewind()?;
    Ok((!line.is_empty()).then(|| serde_json::from_slice(&line).unwrap_or_default()))
}

/// Returns the amount of output in the first `length` bytes of a file. This parses all of them, and moves the file's position.
pub(super) fn measure(mut file: &File, length: u64) -> io::Result<Amount> {
    file.rewind()?;
    let mut file = BufReader::new(file.take(length));
    let mut amount = Amount::default();
    let mut line = Vec::new();
    while file.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line)? > 0 {
        if let Some(entry) = Entry::decode(&line) {
            amount.add(&entry);
        }
        line.clear();
    }
    Ok(amount)
}

/// Formats a time as in Docker's logs, in UTC with nanosecond precision. The strings sort chronologically. A time before 1970,
/// which a host without a clock may report, is clamped to 1970.
pub(crate) fn rfc3339(time: SystemTime) -> String {
    format!("{:.9}", Timestamp::try_from(time.max(UNIX_EPOCH)).unwrap_or(Timestamp::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn times_are_written_as_dates() {
        for (seconds, want) in [
            (0, "1970-01-01T00:00:00.000000000Z"),
            (951_782_399, "2000-02-28T23:59:59.000000000Z"),
            (951_782_400, "2000-02-29T00:00:00.000000000Z"),
            (951_868_800, "2000-03-01T00:00:00.000000000Z"),
            (4_107_542_400, "2100-03-01T00:00:00.000000000Z"),
        ] {
            assert_eq!(rfc3339(UNIX_EPOCH + Duration::from_secs(seconds)), want);
        }
    }
}
