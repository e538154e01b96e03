//! Reader for a container's log. It supports concurrent appends and rotation.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::entry::{Amount, Entry, Header, LINE_BYTES_MAX, open_existing, path_of};

/// Maximum number of files in a log. A reader tries to open each of them.
const FILES_MAX: u32 = vswitch_proto::command::LogLimits::FILES_MAX;

/// Maximum number of attempts to find the next file during a rotation.
const SEARCHES_MAX: u32 = 5;
const HEADER_BYTES_MAX: u64 = 256;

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
    /// Output that remains to be skipped before the requested tail begins.
    skipped: Skip,
}

/// Amount of output to skip. Skipping stops as soon as either `entries` or `lines` reaches zero.
#[derive(Debug, Clone, Copy, Default)]
struct Skip {
    entries: u64,
    lines: u64,
    gap: bool,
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
        Reader { dir: dir.into(), file, partial: Vec::new(), position: None, skipped: Skip::default() }
    }

    /// Opens the log in `dir` at `lines` lines before its current end. A final line without a newline counts as a line. To count
    /// the lines, this function reads the entire log once, in constant memory.
    pub(crate) fn open_tail(dir: &Path, lines: usize) -> io::Result<Reader> {
        // Open the returned reader first, so that it sees every entry that is counted.
        let mut reader = Reader::open(dir)?;
        let mut counting = Reader::open(dir)?;

        let mut skip = Skip::default();
        let mut open_end = false;
        while let Some(item) = counting.next_item()? {
            if let Item::Entry(entry) = item {
                skip.entries += 1;
                skip.lines += u64::from(entry.ends_line());
                open_end = !entry.ends_line();
            }
        }

        let all = skip.lines + u64::from(open_end);
        skip.lines = all.saturating_sub(lines as u64);
        // Suppress a gap at the start of the log if it precedes the requested lines.
        skip.gap = all >= lines as u64;
        if skip.lines == 0 {
            skip.entries = 0;
        }

        reader.skipped = skip;
        Ok(reader)
    }

    /// Returns the next entry or gap, or `None` at the current end of the log. Lines that are not entries are skipped.
    pub(crate) fn next_item(&mut self) -> io::Result<Option<Item>> {
        while let Some(item) = self.next_unskipped()? {
            match &item {
                Item::Gap(gap) if self.skipped.gap && gap.at_start => {}
                Item::Entry(entry) if self.skipped.entries > 0 => {
                    self.skipped.entries -= 1;
                    self.skipped.lines -= u64::from(entry.ends_line()).min(self.skipped.lines);
                    if self.skipped.lines == 0 {
                        self.skipped.entries = 0;
                    }
                }
                _ => return Ok(Some(item)),
            }
        }
        Ok(None)
    }

    fn next_unskipped(&mut self) -> io::Result<Option<Item>> {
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
        match fs::metadata(path_of(&self.dir, 0)) {
            Ok(current) if current.ino() != inode => {}
            // The current file is still the newest, or `log` is briefly missing during a rotation.
            _ => return Ok(false),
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
                Some((_, file)) => {
                    self.partial.clear();
                    self.file = Some(BufReader::new(file));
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
        let number = number_of(&file)?;
        if number > after && next.as_ref().is_none_or(|(least, _)| number < *least) {
            next = Some((number, file));
        }
    }
    Ok(next)
}

/// Reads the sequence number from a file's header, and rewinds the file.
fn number_of(mut file: &File) -> io::Result<u64> {
    let mut line = Vec::new();
    io::Read::take(BufReader::new(file), HEADER_BYTES_MAX).read_until(b'\n', &mut line)?;
    io::Seek::rewind(&mut file)?;
    Ok(serde_json::from_slice::<Header>(&line).unwrap_or_default().file)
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
