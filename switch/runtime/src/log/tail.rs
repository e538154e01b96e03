//! Finds the last lines of a log by reading it backward.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;

use vswitch_proto::command::LogLimits;

use super::entry::{Entry, Header, LINE_BYTES_MAX, header_of, open_existing, path_of};

const BLOCK_BYTES: u64 = 16 << 10;

/// The place in a log at which its last lines begin.
pub(super) struct Tail {
    pub(super) file: File,
    pub(super) header: Header,
    /// Offset in the file, or `None` if this is the oldest file and the log has too few lines.
    pub(super) offset: Option<u64>,
}

/// Finds the last `lines` lines of the log in `dir`. Returns `None` if the log has no file with any content.
pub(super) fn find(dir: &Path, lines: usize) -> io::Result<Option<Tail>> {
    let mut tail: Option<Tail> = None;
    let mut count = 0;

    // Rotation moves files only to higher places. This search can therefore meet a file again, but cannot miss one.
    for place in 0..LogLimits::FILES_MAX {
        let Some(file) = open_existing(&path_of(dir, place))? else { continue };
        let Some(header) = header_of(&file)? else { continue };
        if tail.as_ref().is_some_and(|newer| header.file >= newer.header.file) {
            continue;
        }

        let offset = search(&file, lines, &mut count)?;
        if offset.is_some() {
            return Ok(Some(Tail { file, header, offset }));
        }
        tail = Some(Tail { file, header, offset: (count == lines).then_some(0) });
    }
    Ok(tail)
}

/// Adds a file's lines of output to `count`, from the last one until there are `lines`. Returns the offset at which these begin, or
/// `None` if they may begin in an older file.
fn search(file: &File, lines: usize, count: &mut usize) -> io::Result<Option<u64>> {
    let mut backward = Backward { file, start: file.metadata()?.len(), buffer: Vec::new() };
    while let Some((offset, json)) = backward.previous_line()? {
        if !json.ends_with(b"\n") {
            continue;
        }
        let Some(entry) = Entry::decode(&json) else { continue };

        // The last line counts even without a newline.
        if entry.ends_line() || *count == 0 {
            if *count == lines {
                return Ok(Some(offset + json.len() as u64));
            }
            *count += 1;
        }
    }
    Ok(None)
}

/// Reads the lines of a file from the last to the first.
struct Backward<'a> {
    file: &'a File,
    /// Offset of `buffer` in the file.
    start: u64,
    /// Bytes that have been read but not returned.
    buffer: Vec<u8>,
}

impl Backward<'_> {
    /// Returns a line and its offset. A line that is too long for an entry loses its end, including the newline.
    fn previous_line(&mut self) -> io::Result<Option<(u64, Vec<u8>)>> {
        loop {
            let before_last = &self.buffer[..self.buffer.len().saturating_sub(1)];
            if let Some(newline) = before_last.iter().rposition(|byte| *byte == b'\n') {
                return Ok(Some((self.start + newline as u64 + 1, self.buffer.split_off(newline + 1))));
            }
            if self.start == 0 {
                let line = std::mem::take(&mut self.buffer);
                return Ok((!line.is_empty()).then_some((0, line)));
            }

            if self.buffer.len() as u64 > LINE_BYTES_MAX {
                self.buffer.truncate(1);
            }
            self.read_block()?;
        }
    }

    fn read_block(&mut self) -> io::Result<()> {
        let length = self.start.min(BLOCK_BYTES);
        self.start -= length;

        let mut block = Vec::with_capacity(length as usize + self.buffer.len());
        self.file.seek(SeekFrom::Start(self.start))?;
        self.file.take(length).read_to_end(&mut block)?;
        // The file shrinks when the writer takes back a write that failed halfway.
        block.resize(length as usize, 0);

        block.append(&mut self.buffer);
        self.buffer = block;
        Ok(())
    }
}
