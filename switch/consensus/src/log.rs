//! The write-ahead log: log entries, one snapshot and Raft's persistent state, stored in a [`journal`](super::journal).
//!
//! The first record of the journal is a [`Checkpoint`], which holds the term, vote, commit index, a snapshot and entries. Each
//! later record is a [`LogUpdate`] with the changes of one ready cycle, so a single sync makes them durable together. Taking a
//! snapshot replaces all records with a new checkpoint.
//!
//! Each record is a version byte followed by postcard data.
//!
//! A new store is created under a temporary name and renamed when it is complete. An empty file at the store's path is therefore
//! a damaged store, not a new one. Existing content is never reset.

use std::borrow::Cow;
use std::fs::{File, OpenOptions, TryLockError};
use std::io::ErrorKind;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use vswitch_proto::id::NodeId;
use vswitch_proto::peer::{Entry, Members, Payload, Snapshot};
use vswitch_proto::stored::{Levels, OLDEST};

use super::journal::{DiscardWrites, Journal, ReadError, Storage, has_room};
use super::state_machine::StateMachine;
use super::version;

const VALUE_VERSION: u8 = 1;

/// Error returned by `Store::open` or `create`. The store is left unchanged.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("cannot use the store {}: {source}: check the path and its permissions", path.display())]
    Io { path: PathBuf, source: std::io::Error },
    #[error("cannot write the store {}: {source}: free some space or check the disk", path.display())]
    Unwritable { path: PathBuf, source: std::io::Error },
    #[error("the store {} is in use by another vswitchd: stop that daemon or use a different --data-dir", .0.display())]
    Locked(PathBuf),
    #[error("{} is not a vswitch store: move it aside or use a different --data-dir", .0.display())]
    Foreign(PathBuf),
    #[error("the store {} is truncated: restore it from a backup, or move it aside to start with an empty store", .0.display())]
    Truncated(PathBuf),
    #[error("the store {} is damaged: restore it from a backup, or move it aside to start with an empty store", .0.display())]
    Corrupt(PathBuf),
    #[error(
        "the store {} has protocol level {found}{}, but this is vswitchd {}, which supports {}: use the newer vswitchd",
        path.display(), by(.writer.as_deref()), version(), Levels::own()
    )]
    Newer { path: PathBuf, found: u8, writer: Option<String> },
    #[error(
        "the store {} has protocol level {found}{}, but this is vswitchd {}, which supports {}: use the older vswitchd, or \
         move the store aside to start with an empty store",
        path.display(), by(.writer.as_deref()), version(), Levels::own()
    )]
    Older { path: PathBuf, found: u8, writer: Option<String> },
    #[error("a store already exists at {}: move it aside first", .0.display())]
    Exists(PathBuf),
}

fn by(writer: Option<&str>) -> String {
    writer.map_or_else(String::new, |writer| format!(", written by vswitchd {writer}"))
}

type Opener = Box<dyn Fn(&Path) -> Result<(Log, Recovered), OpenError> + Send>;
type RoomCheck = Box<dyn Fn(&Path, usize) -> bool + Send>;

/// Location of a Raft member's write-ahead log. The log must first be created with `create`, and can then be opened repeatedly.
pub struct Store {
    path: PathBuf,
    open: Opener,
    has_room: RoomCheck,
}

impl Store {
    pub fn at(path: &Path) -> Store {
        let has_room = |path: &Path, bytes| {
            OpenOptions::new().write(true).open(path).is_ok_and(|file| has_room(&file, bytes))
        };
        Store { path: path.into(), open: Box::new(Log::open), has_room: Box::new(has_room) }
    }

    /// Returns a store that reads the log at `path` and discards all writes. Nothing that is written to it may be acknowledged.
    pub(super) fn read_only(path: &Path) -> Store {
        Store { path: path.into(), open: Box::new(Log::open_read_only), has_room: Box::new(|_, _| false) }
    }

    /// Returns a store that keeps the log in a custom `Storage` instead of a file. The storage must have been prepared with
    /// [`initialise`]. `handle` is called to obtain the storage each time the store is opened.
    pub fn on<S: Storage>(handle: impl Fn() -> S + Clone + Send + 'static) -> Store {
        let other = handle.clone();
        Store {
            path: "storage".into(),
            open: Box::new(move |path| Log::open_in(handle(), path)),
            has_room: Box::new(move |_, bytes| has_room(&other(), bytes)),
        }
    }

    /// Returns whether the disk has space for a record of about this size.
    pub(super) fn has_room(&self, bytes: usize) -> bool {
        (self.has_room)(&self.path, bytes)
    }

    pub(super) fn open(&self) -> Result<(Log, Recovered), OpenError> {
        (self.open)(&self.path)
    }

    pub(super) fn corrupt(&self) -> OpenError {
        OpenError::Corrupt(self.path.clone())
    }

    pub(super) fn newer(&self, found: u8) -> OpenError {
        OpenError::Newer { path: self.path.clone(), found, writer: None }
    }

    pub(super) fn unwritable(&self, source: std::io::Error) -> OpenError {
        OpenError::Unwritable { path: self.path.clone(), source }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum InitialLog {
    /// Initial log of a group's first member, with the given state machine. The log begins with a snapshot at index 1. Nodes that
    /// join later get the initial membership from this snapshot, because no log entry records it.
    Founder { machine: Vec<u8>, level: u8 },
    /// Empty log of a joining node. The leader sends the node a snapshot.
    Joiner,
}

impl InitialLog {
    /// Returns the initial log of a new group that starts with this state machine.
    pub fn founder<M: StateMachine>(machine: &M) -> InitialLog {
        InitialLog::Founder { machine: machine.to_bytes(), level: machine.level() }
    }
}

/// Persistent Raft state: the current term and vote (Raft thesis, figure 3.1), and the commit index.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct HardState {
    pub(super) term: u64,
    /// ID of the node that this node voted for, or 0 if it has not voted.
    pub(super) vote: u64,
    pub(super) commit: u64,
}

pub(super) struct Recovered {
    pub(super) node: NodeId,
    pub(super) hard: HardState,
    /// Latest snapshot. A joining node has none until the leader sends one.
    pub(super) snapshot: Option<Snapshot>,
    /// Index and term of the entry just before the first entry in `entries`. The index is at most the snapshot's index.
    pub(super) base: (u64, u64),
    pub(super) entries: Vec<Entry>,
    /// Total size of the records written since the snapshot, in bytes.
    pub(super) bytes: u64,
}

/// First record of a journal. Writing a checkpoint replaces all earlier records.
#[derive(Serialize, Deserialize)]
pub(super) struct Checkpoint<'a> {
    pub(super) hard: HardState,
    pub(super) snapshot: Option<Cow<'a, Snapshot>>,
    /// Index and term of the entry just before the first entry in `entries`.
    pub(super) base: (u64, u64),
    pub(super) entries: Cow<'a, [Entry]>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct LogUpdate<'a> {
    pub(super) hard: Option<HardState>,
    /// New entries. They replace any existing entries with the same or a higher index.
    pub(super) entries: Cow<'a, [Entry]>,
}

/// Returns the highest protocol level of the commands in `entries`. The level is the first byte of each command.
fn level_of(entries: &[Entry]) -> u8 {
    let level = |entry: &Entry| match &entry.payload {
        Payload::Command(bytes) => bytes.first().copied(),
        Payload::Empty | Payload::Membership(_) => None,
    };
    entries.iter().filter_map(level).max().unwrap_or(OLDEST)
}

/// An open write-ahead log. After an error, it must be reopened.
pub(super) struct Log {
    journal: Journal,
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(&(VALUE_VERSION, value)).expect("plain data into memory can always be encoded")
}

impl Log {
    pub(super) fn open(path: &Path) -> Result<(Log, Recovered), OpenError> {
        let io = |source| OpenError::Io { path: path.into(), source };
        let file = OpenOptions::new().read(true).write(true).open(path);
        let file = file.map_err(|source| write_error(source, path))?;
        match file.try_lock() {
            Ok(()) => Log::open_in(file, path),
            Err(TryLockError::WouldBlock) => Err(OpenError::Locked(path.into())),
            Err(TryLockError::Error(source)) => Err(io(source)),
        }
    }

    fn open_read_only(path: &Path) -> Result<(Log, Recovered), OpenError> {
        let file = File::open(path).map_err(|source| OpenError::Io { path: path.into(), source })?;
        let (log, mut recovered) = Log::open_in(DiscardWrites(file), path)?;
        // The stored commit index lags behind. A sole voter would normally catch up by electing itself, which needs a write.
        if recovered.is_sole_voter() {
            recovered.hard.commit = recovered.base.0 + recovered.entries.len() as u64;
        }
        Ok((log, recovered))
    }

    /// Opens the log in `storage`. `path` is used only in error messages.
    pub(super) fn open_in(storage: impl Storage, path: &Path) -> Result<(Log, Recovered), OpenError> {
        let is_readable = |level| Levels::own().include(level);
        let (mut journal, records) =
            Journal::open(storage, is_readable).map_err(|error| unreadable(error, path))?;
        let corrupt = || OpenError::Corrupt(path.into());
        let last = records.last().ok_or_else(corrupt)?;
        let updates = &records[1..];

        let Checkpoint { hard, snapshot, base, entries } = decode(&records[0], path)?;
        let snapshot = snapshot.map(Cow::into_owned);
        let entries = entries.into_owned();
        let mut recovered = Recovered { node: journal.node(), hard, snapshot, base, entries, bytes: 0 };

        for record in updates {
            let LogUpdate { hard, entries } = decode(record, path)?;
            recovered.hard = hard.unwrap_or(recovered.hard);
            recovered.bytes += record.len() as u64;
            if let Some(first) = entries.first() {
                let kept = first.index.checked_sub(recovered.base.0 + 1).ok_or_else(corrupt)?;
                recovered.entries.truncate(usize::try_from(kept).map_err(|_| corrupt())?);
                recovered.entries.extend(entries.into_owned());
            }
        }

        if !recovered.is_consistent() {
            return Err(corrupt());
        }
        journal.settle(last).map_err(|source| write_error(source, path))?;
        Ok((Log { journal }, recovered))
    }

    /// Appends the changes of one ready cycle, syncs them to disk, and returns the size of the record. `level` is the protocol
    /// level of the state machine.
    pub(super) fn persist(&mut self, update: &LogUpdate<'_>, level: u8) -> std::io::Result<u64> {
        self.prepare(level.max(level_of(&update.entries)))?;
        let record = encode(update);
        self.journal.append(&record)?;
        Ok(record.len() as u64)
    }

    /// Replaces the entire log with a checkpoint. `level` is the protocol level of the state machine.
    pub(super) fn restart(&mut self, checkpoint: &Checkpoint<'_>, level: u8) -> std::io::Result<()> {
        self.prepare(level.max(level_of(&checkpoint.entries)))?;
        self.journal.restart(&encode(checkpoint))
    }

    /// Raises the protocol level in the journal header before any data of that level is written.
    fn prepare(&mut self, level: u8) -> std::io::Result<()> {
        if level > self.journal.level() { self.journal.raise_level(level, version()) } else { Ok(()) }
    }
}

impl Recovered {
    pub(super) fn term_at(&self, index: u64) -> Option<u64> {
        match index.checked_sub(self.base.0)? {
            0 => Some(self.base.1),
            nth => self.entries.get(nth as usize - 1).map(|entry| entry.term),
        }
    }

    fn is_sole_voter(&self) -> bool {
        let is_change = |entry: &Entry| matches!(entry.payload, Payload::Membership(_));
        self.snapshot.as_ref().is_some_and(|snapshot| snapshot.members.all_voters().eq([self.node]))
            && !self.entries.iter().any(is_change)
    }

    fn is_consistent(&self) -> bool {
        let (base_index, base_term) = self.base;
        let mut term = base_term;
        let follows = self.entries.iter().zip(base_index + 1..).all(|(entry, index)| {
            let in_order = entry.index == index && entry.term >= term && entry.term <= self.hard.term;
            term = entry.term;
            in_order
        });

        let last = base_index + self.entries.len() as u64;
        let (index, members_are_sound) = match &self.snapshot {
            Some(snapshot) => (snapshot.index, snapshot.members.is_sound()),
            None => (0, true),
        };
        let snapshot_fits =
            (base_index..=last).contains(&index) && (index..=last).contains(&self.hard.commit);
        follows && members_are_sound && snapshot_fits && self.node.0 != 0
    }
}

fn decode<T: DeserializeOwned>(bytes: &[u8], path: &Path) -> Result<T, OpenError> {
    match bytes.split_first() {
        Some((&VALUE_VERSION, body)) => match postcard::take_from_bytes(body) {
            Ok((value, [])) => Ok(value),
            _ => Err(OpenError::Corrupt(path.into())),
        },
        Some((&found, _)) if found > VALUE_VERSION => {
            Err(OpenError::Newer { path: path.into(), found, writer: None })
        }
        _ => Err(OpenError::Corrupt(path.into())),
    }
}

/// Returns whether an error means that the disk is full or read-only.
pub fn is_unwritable(error: &std::io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::ReadOnlyFilesystem)
}

fn write_error(source: std::io::Error, path: &Path) -> OpenError {
    match is_unwritable(&source) {
        true => OpenError::Unwritable { path: path.into(), source },
        false => OpenError::Io { path: path.into(), source },
    }
}

fn unreadable(error: ReadError, path: &Path) -> OpenError {
    let path = path.to_owned();
    match error {
        ReadError::Io(source) => OpenError::Io { path, source },
        ReadError::Foreign => OpenError::Foreign(path),
        ReadError::Truncated => OpenError::Truncated(path),
        ReadError::Corrupt => OpenError::Corrupt(path),
        ReadError::Level(found, writer) if found > Levels::own().newest => {
            OpenError::Newer { path, found, writer: Some(writer) }
        }
        ReadError::Level(found, writer) => OpenError::Older { path, found, writer: Some(writer) },
    }
}

/// Creates a new store, replacing any incomplete store left by a crash.
pub fn create(path: &Path, node: NodeId, initial: InitialLog) -> Result<(), OpenError> {
    let io = |source| OpenError::Io { path: path.into(), source };
    if path.try_exists().map_err(io)? {
        return Err(OpenError::Exists(path.into()));
    }
    let mut unfinished = path.as_os_str().to_owned();
    unfinished.push(".new");
    let unfinished = PathBuf::from(unfinished);
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(true).mode(0o600);
    let file = options.open(&unfinished).map_err(|source| write_error(source, path))?;
    initialise(file, node, initial).map_err(|source| write_error(source, path))?;
    std::fs::rename(&unfinished, path).map_err(io)?;
    let parent = path.parent().filter(|p| !p.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(parent).and_then(|parent| parent.sync_all()).map_err(io)
}

pub fn initialise(storage: impl Storage, node: NodeId, initial: InitialLog) -> std::io::Result<()> {
    let (hard, base, snapshot, level): (HardState, (u64, u64), Option<Snapshot>, u8) = match initial {
        InitialLog::Joiner => (HardState::default(), (0, 0), None, OLDEST),
        InitialLog::Founder { machine, level } => {
            let members = Members { voters: vec![node], ..Members::default() };
            let snapshot = Snapshot { index: 1, term: 1, members, machine };
            (HardState { term: 1, vote: 0, commit: 1 }, (1, 1), Some(snapshot), level)
        }
    };
    let checkpoint = Checkpoint { hard, snapshot: snapshot.map(Cow::Owned), base, entries: Cow::default() };
    Journal::create(storage, node, level, version(), &encode(&checkpoint)).map(drop)
}
