//! File format of the write-ahead log: a sequence of records, each made durable by a single sync.
//!
//! | Offset | Content |
//! | --- | --- |
//! | 0 and 4096 | two copies of the header: magic number, checksum, and [`JournalHeader`] encoded with postcard |
//! | 8192 | space for records |
//!
//! The header identifies the *active region* of the file. This region contains consecutive records, followed by zeros. A record
//! consists of its length, the bitwise complement of the length, a checksum, the content, and the length and its complement
//! again.
//!
//! # Durability
//! 1. Records overwrite preallocated zeros, so a sync writes only the record and no file metadata.
//! 2. [`Journal::restart`] writes the first record of a new region outside the active region, and then updates the header.
//! 3. The second copy of the header is written only after the first copy is durable. At least one copy is always intact.
//! 4. If the last sync failed, [`Journal::open`] may read data that is not on disk. [`Journal::settle`] therefore rewrites the
//!    last record and the header before anything relies on them.
//!
//! # Torn and corrupt records
//! A power failure can leave sectors of the last record unwritten. These sectors contain zeros, which distinguishes a torn record
//! from a corrupt one. A torn record was never acknowledged and is discarded. A corrupt record is an error. Only the last record
//! can be torn.

use std::fmt::Debug;
use std::fs::File;
use std::io::{Error, Result};
use std::os::unix::fs::FileExt as _;

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use vswitch_proto::id::NodeId;

pub trait Storage: Debug + Send + 'static {
    fn length(&self) -> Result<u64>;
    fn read(&self, offset: u64, out: &mut [u8]) -> Result<()>;
    /// Writes all of `data`, and extends the storage if necessary.
    fn write(&self, offset: u64, data: &[u8]) -> Result<()>;
    /// Truncates the storage, or extends it with zeros.
    fn resize(&self, length: u64) -> Result<()>;
    /// Waits until all written data is durable.
    fn sync(&self) -> Result<()>;
}

impl Storage for File {
    fn length(&self) -> Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<()> {
        self.read_exact_at(out, offset)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<()> {
        self.write_all_at(data, offset)
    }

    fn resize(&self, length: u64) -> Result<()> {
        self.set_len(length)
    }

    fn sync(&self) -> Result<()> {
        self.sync_data()
    }
}

/// Storage that reads a file and discards all writes.
#[derive(Debug)]
pub(super) struct DiscardWrites(pub(super) File);

impl Storage for DiscardWrites {
    fn length(&self) -> Result<u64> {
        self.0.length()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<()> {
        self.0.read_exact_at(out, offset)
    }

    fn write(&self, _: u64, _: &[u8]) -> Result<()> {
        Ok(())
    }

    fn resize(&self, _: u64) -> Result<()> {
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        Ok(())
    }
}

const MAGIC: &[u8; 8] = b"vswitch\n";
/// Offsets of the two copies of the header.
const HEADERS: [u64; 2] = [0, 4096];
/// Size of one header copy, and the unit of atomic writes, in bytes.
const SECTOR: usize = 512;
/// File offset at which the space for records begins.
const ROOM: u64 = 8192;
/// Number of bytes to preallocate when the file region that holds the records is full. The region's new end is rounded up to a
/// sector boundary.
const GROWTH: u64 = 256 << 10;
const LENGTH_BYTES: usize = 8;
const SUM_BYTES: usize = 8;
/// Framing overhead of a record, in bytes.
const FRAME_BYTES: usize = 2 * LENGTH_BYTES + SUM_BYTES;

/// Header of a journal, stored in one sector. Future versions may change every field except the first two.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct JournalHeader {
    /// Highest [protocol level](vswitch_proto::stored) of any data in the records.
    pub(super) level: u8,
    /// Version of the vswitchd that raised the journal to this protocol level.
    pub(super) writer: String,
    /// ID of this node in the Raft group. It never changes.
    pub(super) node: NodeId,
    /// Sequence number of the header. The copy with the higher number is current.
    sequence: u64,
    /// File offset at which the active region starts. The active region holds the current records.
    start: u64,
    end: u64,
}

#[derive(Debug)]
pub(super) enum ReadError {
    Io(Error),
    Foreign,
    Truncated,
    Corrupt,
    /// This build cannot read the journal. The fields are the journal's protocol level and the version that wrote it.
    Level(u8, String),
}

impl From<Error> for ReadError {
    fn from(error: Error) -> ReadError {
        ReadError::Io(error)
    }
}

pub(super) struct Journal {
    storage: Box<dyn Storage>,
    header: JournalHeader,
    next: u64,
}

impl Journal {
    /// Creates a journal in empty storage and writes its first record.
    pub(super) fn create(
        storage: impl Storage,
        node: NodeId,
        level: u8,
        writer: &str,
        content: &[u8],
    ) -> Result<Journal> {
        let header =
            JournalHeader { level, writer: writer.into(), node, sequence: 0, start: ROOM, end: ROOM };
        let mut journal = Journal { storage: Box::new(storage), header, next: ROOM };
        journal.restart(content)?;
        Ok(journal)
    }

    /// Reads a journal's header and the content of its records. This function does not write; see [`Journal::settle`].
    pub(super) fn open(
        storage: impl Storage,
        is_readable: impl FnOnce(u8) -> bool,
    ) -> std::result::Result<(Journal, Vec<Vec<u8>>), ReadError> {
        let length = storage.length()?;
        let header = read_header(&storage, length)?;
        if !is_readable(header.0) {
            return Err(ReadError::Level(header.0, header.1));
        }
        let header = header.2.ok_or(ReadError::Corrupt)?;
        if length < header.end {
            return Err(ReadError::Truncated);
        }

        let size = usize::try_from(header.end - header.start).map_err(|_| ReadError::Corrupt)?;
        let mut bytes = vec![0; size];
        storage.read(header.start, &mut bytes)?;

        let mut records = Vec::new();
        let mut at = 0;
        while let Some(content) = next_record(&bytes, at)? {
            records.push(content.to_vec());
            at += content.len() + FRAME_BYTES;
        }

        let next = header.start + at as u64;
        Ok((Journal { storage: Box::new(storage), header, next }, records))
    }

    /// Rewrites and syncs the last record and the header, because `open` may have read data that never reached the disk. Also
    /// overwrites any partially written record with zeros. `last` is the content of the last complete record.
    pub(super) fn settle(&mut self, last: &[u8]) -> Result<()> {
        let record = encode_record(last);
        let start = self.next - record.len() as u64;
        self.storage.write(start, &padded(&record, (self.header.end - start) as usize))?;
        self.write_header()
    }

    pub(super) fn node(&self) -> NodeId {
        self.header.node
    }

    pub(super) fn level(&self) -> u8 {
        self.header.level
    }

    /// Raises the protocol level in the header. Call this before writing a record of that level.
    pub(super) fn raise_level(&mut self, level: u8, writer: &str) -> Result<()> {
        (self.header.level, self.header.writer) = (level, writer.into());
        self.write_header()
    }

    /// Appends a record and syncs it to disk. After an error, the journal must be reopened.
    pub(super) fn append(&mut self, content: &[u8]) -> Result<()> {
        let bytes = encode_record(content);
        let next = self.next + bytes.len() as u64;
        if next > self.header.end {
            let end = (next + GROWTH).next_multiple_of(SECTOR as u64);
            self.storage.write(self.header.end, &vec![0; (end - self.header.end) as usize])?;
            self.storage.sync()?;
            self.header.end = end;
            self.write_header()?;
        }
        self.storage.write(self.next, &bytes)?;
        self.storage.sync()?;
        self.next = next;
        Ok(())
    }

    /// Replaces all records with a single record and syncs it to disk. After an error, the journal must be reopened.
    pub(super) fn restart(&mut self, content: &[u8]) -> Result<()> {
        let record = encode_record(content);
        let bytes = padded(&record, (record.len() + GROWTH as usize).next_multiple_of(SECTOR));
        let fits_before = ROOM + bytes.len() as u64 <= self.header.start;
        let start = if fits_before { ROOM } else { self.header.end };
        let end = start + bytes.len() as u64;

        self.storage.write(start, &bytes)?;
        self.storage.sync()?;
        (self.header.start, self.header.end) = (start, end);
        self.write_header()?;
        self.next = start + record.len() as u64;

        if fits_before {
            // The file is unused beyond `end`, so a failed truncation only wastes space.
            _ = self.storage.resize(end);
        }
        Ok(())
    }

    fn write_header(&mut self) -> Result<()> {
        self.header.sequence += 1;
        let bytes = encode_header(&self.header)?;
        for at in HEADERS {
            self.storage.write(at, &bytes)?;
            self.storage.sync()?;
        }
        Ok(())
    }
}

/// Returns whether a journal in `storage` could grow by a record of about this size. The content of the storage is unchanged.
pub(super) fn has_room(storage: &impl Storage, record_bytes: usize) -> bool {
    let Ok(length) = storage.length() else { return false };
    // A margin keeps a node from resuming on a disk that is full again at once.
    let written = storage.write(length, &vec![0; record_bytes + 2 * GROWTH as usize]);
    // The file is unused beyond its former length, so a failed truncation only wastes space.
    _ = storage.resize(length);
    written.is_ok()
}

fn checksum(bytes: &[u8]) -> [u8; SUM_BYTES] {
    let digest = Sha256::digest(bytes);
    std::array::from_fn(|nth| digest[nth])
}

fn encode_header(header: &JournalHeader) -> Result<Vec<u8>> {
    let mut content = postcard::to_vec(header).map_err(Error::other)?;
    content.resize(SECTOR - MAGIC.len() - SUM_BYTES, 0);
    Ok([&MAGIC[..], &checksum(&content), &content].concat())
}

/// Header as read from disk: the protocol level, the writer's version, and the full header if this build can decode it.
type FoundHeader = (u8, String, Option<JournalHeader>);

fn read_header(storage: &impl Storage, length: u64) -> std::result::Result<FoundHeader, ReadError> {
    let mut magic = vec![0; MAGIC.len().min(length as usize)];
    storage.read(0, &mut magic)?;

    let mut copies = [[0; SECTOR]; HEADERS.len()];
    if length >= ROOM {
        for (copy, at) in copies.iter_mut().zip(HEADERS) {
            storage.read(at, copy)?;
        }
    }

    let whole = copies.iter().filter_map(|copy| {
        let (found, content) = copy.strip_prefix(MAGIC)?.split_first_chunk::<SUM_BYTES>()?;
        (*found == checksum(content)).then_some(content)
    });
    let decoded = whole.filter_map(|content| {
        let ((level, writer), _) = postcard::take_from_bytes::<(u8, String)>(content).ok()?;
        let header = postcard::take_from_bytes::<JournalHeader>(content).ok().map(|(header, _)| header);
        Some((level, writer, header.filter(|header| ROOM <= header.start && header.start <= header.end)))
    });

    let newest = decoded.max_by_key(|(_, _, header)| header.as_ref().map(|header| header.sequence));
    match newest {
        Some(found) => Ok(found),
        None if length < ROOM && MAGIC.starts_with(&magic) => Err(ReadError::Truncated),
        None if copies.iter().any(|copy| copy.starts_with(MAGIC)) => Err(ReadError::Corrupt),
        None => Err(ReadError::Foreign),
    }
}

fn encode_record(content: &[u8]) -> Vec<u8> {
    let length = u32::try_from(content.len()).expect("snapshots are bounded, far below 4 GiB");
    let length = [length.to_le_bytes(), (!length).to_le_bytes()].concat();
    [&length, &checksum(content)[..], content, &length].concat()
}

/// Returns `record` padded with zeros to `length`. A zeroed allocation avoids writing the padding explicitly.
fn padded(record: &[u8], length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    bytes[..record.len()].copy_from_slice(record);
    bytes
}

/// Returns the total size of a record from its length field, or `None` if the field is invalid.
fn record_bytes(length: &[u8]) -> Option<usize> {
    let (length, complement) = length.split_first_chunk()?;
    let length = u32::from_le_bytes(*length);
    (complement == (!length).to_le_bytes()).then_some(length as usize + FRAME_BYTES)
}

/// Returns the content of the record at offset `at`, or `None` after the last record.
fn next_record(bytes: &[u8], at: usize) -> std::result::Result<Option<&[u8]>, ReadError> {
    let rest = &bytes[at..];
    let size = rest.get(..LENGTH_BYTES).and_then(record_bytes);
    if let Some(record) = size.and_then(|size| rest.get(..size)) {
        let (found, content) = record[LENGTH_BYTES..record.len() - LENGTH_BYTES].split_at(SUM_BYTES);
        if found == checksum(content) {
            return Ok(Some(content));
        }
    }
    if is_unfinished(rest, at, size) { Ok(None) } else { Err(ReadError::Corrupt) }
}

/// Returns whether `rest` could be the result of a write that was torn by a power failure. `rest` starts at offset `at` in the
/// active region. `size` is the record size according to the leading length field.
fn is_unfinished(rest: &[u8], at: usize, size: Option<usize>) -> bool {
    let used = used_bytes(rest);
    let Some(size) = size else {
        // If the data ends with the valid length field of a shorter record, a complete record follows the invalid one. The
        // invalid record was then not the last write, so it is corrupt rather than torn.
        let last = used.checked_sub(LENGTH_BYTES).and_then(|start| record_bytes(&rest[start..used]));
        let length = &rest[..LENGTH_BYTES.min(rest.len())];
        return has_missing_sector(length, at) && last.is_none_or(|last| last >= used);
    };
    let record = &rest[..size.min(rest.len())];
    let end = &record[record.len() - LENGTH_BYTES..];
    used <= size && (has_missing_sector(record, at) || is_zero(end))
}

/// Splits `bytes` at disk sector boundaries and returns whether any piece is all zeros, which suggests that its sector was never
/// written. `at` is the offset of `bytes` in the file region that holds the records.
fn has_missing_sector(bytes: &[u8], at: usize) -> bool {
    let (first, others) = bytes.split_at((SECTOR - at % SECTOR).min(bytes.len()));
    is_zero(first) || others.chunks(SECTOR).any(is_zero)
}

/// Returns the length of `bytes` without trailing zeros, which make up most of the active region.
fn used_bytes(bytes: &[u8]) -> usize {
    let zeros: usize = bytes.rchunks(SECTOR).take_while(|sector| is_zero(sector)).map(<[u8]>::len).sum();
    let others = &bytes[..bytes.len() - zeros];
    others.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)
}

/// Returns whether all bytes are zero. In unoptimized builds, comparing slices is much faster than comparing single bytes.
fn is_zero(bytes: &[u8]) -> bool {
    static ZEROS: [u8; SECTOR] = [0; SECTOR];
    bytes.chunks(SECTOR).all(|chunk| *chunk == ZEROS[..chunk.len()])
}
