//! Reader for a container's log. It supports concurrent appends and rotation.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::entry::{Amount, Entry, Header, LINE_BYTES_MAX, header_of, measure, open_existing, path_of};
use super::tail::{self, Tail};

/// Maximum number of files in a log. A reader tries to open each of them.
const FILES_MAX: u32 = vswitch_proto::command::LogLimits::FILES_MAX;

/// Maximum number of attempts to find the next file during a rotation.
const SEARCHES_MAX: u32 = 5;

/// Output that was deleted by log rotation before it could be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Gap {
    pub(crate) missing: Amount,
    /// Whether the gap precedes the first entry that this reader returns.
    pub(crate) at_start: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Item {
    Entry(Entry),
    Gap(Gap),
}

/// Cursor in a log, which follows the log across rotations.
#[derive(Debug)]
pub(crate) struct Reader {
    dir: PathBuf,
    file: Option<BufReader<File>>,
    /// The part of an incomplete line that has been read so far.
    partial: Vec<u8>,
    /// Read position in the log: the current file's sequence number, and the number of lines and bytes of output before this
    /// position.
    position: Option<Header>,
    /// Number of bytes at the start of the current file that were skipped, and whose output is therefore missing from `position`.
    uncounted: u64,
}

impl Reader {
    /// Opens the log in `dir` at its oldest entry.
    pub(crate) fn open(dir: &Path) -> io::Result<Reader> {
        Ok(Reader::at_start_of(open_oldest(dir)?, dir))
    }

    /// Opens the log in `dir` at the start of the file that contains the first entry at or after `time`. Older files are not
    /// read.
    pub(crate) fn open_since(dir: &Path, time: &str) -> io::Result<Reader> {
        Ok(Reader::at_start_of(open_before(dir, time)?, dir))
    }

    fn at_start_of(file: Option<File>, dir: &Path) -> Reader {
        let file = file.map(BufReader::new);
        Reader { dir: dir.into(), file, partial: Vec::new(), position: None, uncounted: 0 }
    }

    /// Opens the log in `dir` at `lines` lines before its current end. A final line without a newline counts as a line. Earlier
    /// lines are not read.
    pub(crate) fn open_tail(dir: &Path, lines: usize) -> io::Result<Reader> {
        let Some(Tail { mut file, header, offset }) = tail::find(dir, lines)? else {
            return Reader::open(dir);
        };
        let uncounted = offset.unwrap_or(0);
        file.seek(SeekFrom::Start(uncounted))?;

        // A reader without a position reports the output that precedes its first file as missing.
        let position = offset.map(|_| header);
        Ok(Reader { position, uncounted, ..Reader::at_start_of(Some(file), dir) })
    }

    /// Returns the next entry or gap, or `None` at the current end of the log. Lines that are not entries are skipped.
    pub(crate) fn next_item(&mut self) -> io::Result<Option<Item>> {
        loop {
            let Some(file) = &mut self.file else {
                self.file = open_existing(&path_of(&self.dir, 0))?.map(BufReader::new);
                match self.file {
                    None => return Ok(None),
                    Some(_) => continue,
                }
            };

            let limit = LINE_BYTES_MAX - self.partial.len() as u64;
            let read = io::Read::take(&mut *file, limit).read_until(b'\n', &mut self.partial)?;
            if self.partial.ends_with(b"\n") || self.partial.len() as u64 == LINE_BYTES_MAX {
                let line = std::mem::take(&mut self.partial);
                if let Some(item) = self.parse_line(&line) {
                    return Ok(Some(item));
                }
            } else if read == 0 && !self.open_next_file()? {
                return Ok(None);
            }
        }
    }

    fn parse_line(&mut self, line: &[u8]) -> Option<Item> {
        if let Some(entry) = Entry::decode(line) {
            self.position.get_or_insert_default().before.add(&entry);
            return Some(Item::Entry(entry));
        }
        let header: Header = serde_json::from_slice(line).ok()?;
        let at_start = self.position.is_none();
        let seen = self.position.replace(header).unwrap_or_default();
        let next = if at_start { 0 } else { seen.file + 1 };
        let is_gap = header.file > next;
        is_gap.then_some(Item::Gap(Gap { missing: header.before.minus(seen.before), at_start }))
    }

    /// Advances to the next file after reaching the end of the current file. Returns false if there is no newer file.
    fn open_next_file(&mut self) -> io::Result<bool> {
        let file = self.file.as_ref().expect("the caller reads it").get_ref();
        let inode = file.metadata()?.ino();
        // `log` is briefly missing during a rotation, and there may be newer files even then.
        if fs::metadata(path_of(&self.dir, 0)).is_ok_and(|current| current.ino() == inode) {
            return Ok(false);
        }

        // The writer may have appended to this file between the last read and the rotation.
        let at = io::Seek::stream_position(&mut &*file)?;
        if file.metadata()?.len() > at {
            return Ok(true);
        }

        let after = self.position.unwrap_or_default().file;
        for attempt in 0..SEARCHES_MAX {
            match next_file(&self.dir, after)? {
                // Rotation renames files one at a time, so the search may have missed a file. Search again.
                Some((number, _)) if number > after + 1 && attempt + 1 < SEARCHES_MAX => {}
                Some((number, next)) => {
                    // Only the size of a gap depends on the output that was skipped.
                    let uncounted = std::mem::take(&mut self.uncounted);
                    if number > after + 1
                        && let Some(position) = &mut self.position
                    {
                        position.before = position.before.plus(measure(file, uncounted)?);
                    }

                    self.partial.clear();
                    self.file = Some(BufReader::new(next));
                    return Ok(true);
                }
                None => {}
            }
        }

        Ok(false)
    }
}

/// Returns the oldest file whose sequence number is greater than `after`, together with that number.
fn next_file(dir: &Path, after: u64) -> io::Result<Option<(u64, File)>> {
    let mut next: Option<(u64, File)> = None;
    for place in 0..FILES_MAX {
        let Some(file) = open_existing(&path_of(dir, place))? else { continue };
        let number = header_of(&file)?.unwrap_or_default().file;
        if number > after && next.as_ref().is_none_or(|(least, _)| number < *least) {
            next = Some((number, file));
        }
    }
    Ok(next)
}

/// Opens the newest file whose first entry is older than `time`, or the oldest file if there is no such file.
fn open_before(dir: &Path, time: &str) -> io::Result<Option<File>> {
    let mut oldest = None;
    for place in 0..FILES_MAX {
        let Some(file) = open_existing(&path_of(dir, place))? else { continue };
        let is_before = first_time(&file)?.is_some_and(|first| first.as_str() < time);
        oldest = Some(file);
        if is_before {
            break;
        }
    }
    Ok(oldest)
}

/// Reads the timestamp of a file's first entry, and rewinds the file.
fn first_time(mut file: &File) -> io::Result<Option<String>> {
    let mut reader = BufReader::new(file);
    let mut line = Vec::new();
    let mut time = None;
    // The first line is the header.
    for _ in 0..2 {
        line.clear();
        io::Read::take(&mut reader, LINE_BYTES_MAX).read_until(b'\n', &mut line)?;
        time = time.or_else(|| Entry::decode(&line).map(|entry| entry.time));
    }
    io::Seek::rewind(&mut file)?;
    Ok(time)
}

fn open_oldest(dir: &Path) -> io::Result<Option<File>> {
    let mut oldest = open_existing(&path_of(dir, 0))?;
    for place in 1..FILES_MAX {
        if let Some(older) = open_existing(&path_of(dir, place))? {
            oldest = Some(older);
        }
    }
    Ok(oldest)
}
