//! Writer that appends to a container's log and rotates it.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use vswitch_proto::command::LogLimits;

use super::entry::{
    Amount, ENTRY_BYTES_MAX, Entry, Header, Stream, header_of, measure, open_existing, path_of, rfc3339,
};
use vswitch_sys::replace::ignore_absent;

/// Maximum size of one write, in bytes, unless a single entry is larger.
const BATCH_BYTES_MAX: usize = 64 << 10;

/// Writer for a container's log. Each log has only one writer.
#[derive(Debug)]
pub(crate) struct Writer {
    dir: PathBuf,
    file: File,
    number: u64,
    length: u64,
    /// Total amount of output in all files of this log, including deleted files, except for the `uncounted` part.
    written: Amount,
    /// Length that the current file had when it was opened. Only the next header needs the amount of output in that part, so it is
    /// counted at the rotation.
    uncounted: u64,
    limits: LogLimits,
    /// Number of output bytes lost since the last successful write.
    bytes_lost: u64,
}

impl Writer {
    /// Opens the log in `dir` for appending, and creates it if necessary.
    pub(crate) fn open(dir: &Path, limits: LogLimits) -> io::Result<Writer> {
        let file = open_append(&path_of(dir, 0))?;
        let header = match header_of(&file)? {
            Some(header) => header,
            None => header_after_older_files(dir)?,
        };
        let length = file.metadata()?.len();
        let mut writer = Writer {
            dir: dir.into(),
            file,
            number: header.file,
            length,
            written: header.before,
            uncounted: length,
            limits,
            bytes_lost: 0,
        };
        if length == 0 {
            writer.start_file()?;
        }
        Ok(writer)
    }

    /// Appends a chunk of output. If the write fails, the next successful write reports the number of lost bytes.
    pub(crate) fn append(&mut self, stream: Stream, bytes: &[u8], now: SystemTime) {
        let time = rfc3339(now);
        let lines = bytes.split_inclusive(|byte| *byte == b'\n');

        let mut json = Vec::new();
        let mut unwritten = Amount::default();
        for piece in lines.flat_map(|line| line.chunks(ENTRY_BYTES_MAX)) {
            let entry = Entry { time: time.clone(), stream, bytes: piece.into() };
            let encoded = entry.encode();
            if json.len() + encoded.len() > BATCH_BYTES_MAX {
                self.append_batch(&time, &json, unwritten);
                (json, unwritten) = (Vec::new(), Amount::default());
            }

            json.extend(encoded);
            unwritten.add(&entry);
        }

        self.append_batch(&time, &json, unwritten);
    }

    fn append_batch(&mut self, time: &str, entries: &[u8], output: Amount) {
        let mut json = Vec::new();
        let mut added = output;
        if self.bytes_lost > 0 {
            let note = format!("vswitch: {} bytes of output could not be logged\n", self.bytes_lost);
            let note = Entry { time: time.into(), stream: Stream::Stderr, bytes: note.into() };
            json = note.encode();
            added.add(&note);
        }
        json.extend(entries);

        match self.write(&json) {
            Ok(()) => {
                self.bytes_lost = 0;
                self.written = self.written.plus(added);
            }
            Err(_) => self.bytes_lost += output.bytes,
        }
    }

    /// Writes `json` completely or not at all.
    fn write(&mut self, json: &[u8]) -> io::Result<()> {
        let length = self.length + json.len() as u64;
        if self.limits.bytes_max().is_some_and(|bytes_max| length > bytes_max.get()) {
            self.rotate()?;
        }
        if self.length == 0 {
            self.start_file()?;
        }
        self.write_at_end(json)
    }

    fn rotate(&mut self) -> io::Result<()> {
        // A read error only makes the notices of missing output too low, which is no reason to lose new output.
        let earlier = measure(&self.file, std::mem::take(&mut self.uncounted)).unwrap_or_default();
        self.written = self.written.plus(earlier);

        for number in (1..self.limits.files_max().get()).rev() {
            ignore_absent(fs::rename(path_of(&self.dir, number - 1), path_of(&self.dir, number)))?;
        }
        // Even a single log file is replaced rather than truncated, because readers detect rotation by a change of inode.
        ignore_absent(fs::remove_file(path_of(&self.dir, 0)))?;
        self.file = open_append(&path_of(&self.dir, 0))?;
        self.number += 1;
        self.length = 0;
        Ok(())
    }

    fn start_file(&mut self) -> io::Result<()> {
        let header = Header { file: self.number, before: self.written };
        let mut header = serde_json::to_vec(&header).expect("a header is plain data");
        header.push(b'\n');
        self.write_at_end(&header)
    }

    fn write_at_end(&mut self, json: &[u8]) -> io::Result<()> {
        if let Err(error) = self.file.write_all(json) {
            self.file.set_len(self.length)?;
            return Err(error);
        }
        self.length += json.len() as u64;
        Ok(())
    }

    #[cfg(test)]
    pub(super) fn file_number(&self) -> u64 {
        self.number
    }
}

/// Returns the header for a current file that is empty. A crash or a full disk during a rotation leaves such a file, and readers
/// find it only if its number follows those of the older files.
fn header_after_older_files(dir: &Path) -> io::Result<Header> {
    for place in 1..LogLimits::FILES_MAX {
        let Some(file) = open_existing(&path_of(dir, place))? else { break };
        let Some(header) = header_of(&file)? else { continue };
        let held = measure(&file, file.metadata()?.len())?;
        return Ok(Header { file: header.file + 1, before: header.before.plus(held) });
    }
    Ok(Header::default())
}

fn open_append(path: &Path) -> io::Result<File> {
    File::options().read(true).append(true).create(true).mode(0o600).open(path)
}
