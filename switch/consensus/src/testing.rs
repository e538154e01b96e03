//! A simulated disk for the tests of the log and for the cluster simulator. On demand, it loses unsynced data, tears writes, fails,
//! or is full. The simulator also uses the checks for copied data directories from here, and a fuzz target uses the parsers of
//! the cluster port.

use std::io::{Error, ErrorKind, Result};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};

use rand::RngExt as _;
use rand::rngs::StdRng;

use crate::Storage;
pub use crate::incarnations::{Incarnation, Incarnations};
pub use crate::transport::{frame, wire};

#[derive(Debug, Default)]
struct Content {
    /// Content that survives a power cut.
    synced: Vec<u8>,
    /// Content that reads return.
    cached: Vec<u8>,
    /// Changes since the last sync, in order.
    pending: Vec<Change>,
    /// Whether further changes are ignored.
    frozen: bool,
    /// Number of modifying calls until the disk freezes.
    freezes_in: Option<u32>,
    /// Number of modifying calls so far, except while the disk was frozen.
    calls: u64,
    /// Numbers of the modifying calls that fail.
    failing: Range<u64>,
    full: Full,
    /// Whether the disk acknowledges every other batch of syncs without performing them.
    lies: bool,
    syncs: u64,
    /// The call during which the disk froze.
    frozen_at: Option<Call>,
}

/// A call that modifies the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Call {
    Write,
    Resize,
    Sync,
}

/// Number of unsynced changes that were lost or torn.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Losses {
    pub lost: u64,
    pub torn: u64,
}

/// Size of an atomic write in bytes.
const SECTOR: u64 = 512;

#[derive(Debug, Clone)]
enum Change {
    Write(u64, Vec<u8>),
    Resize(u64),
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Full {
    #[default]
    No,
    /// The file cannot grow.
    ForGrowth,
    /// The file cannot grow beyond this size.
    Beyond(u64),
    /// Nothing can be written, as on a copy-on-write file system.
    ForAll,
}

/// How a host crashes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Crash {
    /// The process was killed: all its writes are preserved.
    Kill,
    /// The host lost power: each unsynced write is preserved, lost, or torn into sectors.
    PowerCut,
}

/// How much of an unsynced write survives a power cut.
#[derive(Debug, Clone, Copy)]
pub enum Survives {
    Nothing,
    Half,
    All,
}

/// A handle to a disk. Clones share its content.
#[derive(Debug, Clone, Default)]
pub struct Disk(Arc<Mutex<Content>>);

fn carry_out(bytes: &mut Vec<u8>, change: &Change) {
    match change {
        Change::Write(at, data) => {
            let (at, end) = (*at as usize, *at as usize + data.len());
            if end > bytes.len() {
                // Zero-fill only the gap before the new data.
                bytes.resize(at, 0);
                bytes.extend_from_slice(data);
            } else {
                bytes[at..end].copy_from_slice(data);
            }
        }
        Change::Resize(length) => bytes.resize(*length as usize, 0),
    }
}

/// Selects some sectors of a write.
fn tear(at: u64, data: &[u8], rng: &mut StdRng) -> Vec<Change> {
    let mut rest = data;
    let mut start = at;
    let mut torn = Vec::new();
    while !rest.is_empty() {
        let length = ((SECTOR - start % SECTOR) as usize).min(rest.len());
        let (sector, after) = rest.split_at(length);
        if rng.random_bool(0.5) {
            torn.push(Change::Write(start, sector.to_vec()));
        }
        (rest, start) = (after, start + length as u64);
    }
    torn
}

impl Disk {
    pub fn holding(image: Vec<u8>) -> Disk {
        Disk(Arc::new(Mutex::new(Content { synced: image.clone(), cached: image, ..Content::default() })))
    }

    fn content(&self) -> MutexGuard<'_, Content> {
        self.0.lock().expect("no thread panicked while it held a disk")
    }

    pub fn lie(&self) {
        self.content().lies = true;
    }

    pub fn freeze(&self) {
        self.content().frozen = true;
    }

    pub fn freeze_in(&self, calls: u32) {
        self.content().freezes_in = Some(calls);
    }

    pub fn is_frozen(&self) -> bool {
        self.content().frozen
    }

    /// Makes the next modifying calls fail.
    pub fn fail(&self, calls: u32) {
        self.fail_calls(self.calls()..self.calls() + u64::from(calls));
    }

    /// Makes the modifying calls with these numbers fail.
    pub fn fail_calls(&self, calls: Range<u64>) {
        self.content().failing = calls;
    }

    /// Returns the number of writes, resizes and syncs so far.
    pub fn calls(&self) -> u64 {
        self.content().calls
    }

    pub fn syncs(&self) -> u64 {
        self.content().syncs
    }

    pub fn fill(&self, full: Full) {
        self.content().full = full;
    }

    /// Whether the disk has failed or is set up to fail.
    pub fn is_faulty(&self) -> bool {
        let content = self.content();
        content.calls < content.failing.end
            || content.full != Full::No
            || content.frozen
            || content.freezes_in.is_some()
    }

    /// Returns the call during which the disk froze, if any.
    pub fn frozen_at(&self) -> Option<Call> {
        self.content().frozen_at
    }

    /// Returns the complete content of the disk.
    pub fn image(&self) -> Vec<u8> {
        self.content().cached.clone()
    }

    pub fn put_image(&self, image: Vec<u8>) {
        let mut content = self.content();
        (content.synced, content.cached) = (image.clone(), image);
    }

    /// Returns a copy of the disk as it would be after a power cut. `survives` decides how much of each unsynced change reached it.
    pub fn cut_power(&self, mut survives: impl FnMut() -> Survives) -> Disk {
        let content = self.content();
        let mut bytes = content.synced.clone();
        for change in &content.pending {
            match (survives(), change) {
                (Survives::Nothing, _) => {}
                (Survives::Half, Change::Write(at, data)) => {
                    carry_out(&mut bytes, &Change::Write(*at, data[..data.len() / 2].to_vec()));
                }
                (Survives::Half | Survives::All, change) => carry_out(&mut bytes, change),
            }
        }
        Disk::holding(bytes)
    }

    /// Restarts the disk after a crash, when no handle is in use.
    pub fn restart(&self, crash: Crash, rng: &mut StdRng) -> Losses {
        let mut content = self.content();
        let mut losses = Losses::default();
        let pending = std::mem::take(&mut content.pending);
        if crash == Crash::Kill {
            content.synced = content.cached.clone();
        } else {
            // A lying disk loses all unsynced changes together, so that the store looks consistent.
            let lost = if content.lies { &[] } else { &pending[..] };
            for change in lost {
                match (rng.random_range(0..3), change) {
                    (0, _) => losses.lost += 1,
                    (1, Change::Write(at, data)) => {
                        losses.torn += 1;
                        tear(*at, data, rng).iter().for_each(|change| carry_out(&mut content.synced, change));
                    }
                    (_, change) => carry_out(&mut content.synced, change),
                }
            }
            content.cached = content.synced.clone();
        }
        (content.frozen, content.freezes_in, content.failing) = (false, None, 0..0);
        content.frozen_at = None;
        losses
    }
}

impl Content {
    fn call(&mut self, call: Call) -> Result<()> {
        match self.freezes_in {
            Some(0) if !self.frozen => (self.frozen, self.frozen_at) = (true, Some(call)),
            Some(0) => {}
            Some(calls) => self.freezes_in = Some(calls - 1),
            None => {}
        }
        if self.frozen {
            return Err(Error::other("the simulated host is down"));
        }
        self.calls += 1;
        if self.failing.contains(&(self.calls - 1)) {
            return Err(Error::other("simulated failure"));
        }
        Ok(())
    }

    fn change(&mut self, change: Change) -> Result<()> {
        let (call, end) = match &change {
            Change::Write(at, data) => (Call::Write, at + data.len() as u64),
            Change::Resize(length) => (Call::Resize, *length),
        };
        self.call(call)?;
        let is_full = match self.full {
            Full::No => false,
            Full::ForGrowth => end > self.cached.len() as u64,
            Full::Beyond(bytes) => end > bytes.max(self.synced.len() as u64),
            Full::ForAll => true,
        };
        if is_full {
            return Err(ErrorKind::StorageFull.into());
        }
        carry_out(&mut self.cached, &change);
        self.pending.push(change);
        Ok(())
    }
}

impl Storage for Disk {
    fn length(&self) -> Result<u64> {
        Ok(self.content().cached.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<()> {
        let content = self.content();
        let start = usize::try_from(offset).map_err(Error::other)?;
        let end = start.checked_add(out.len()).ok_or(ErrorKind::UnexpectedEof)?;
        out.copy_from_slice(content.cached.get(start..end).ok_or(ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn resize(&self, length: u64) -> Result<()> {
        self.content().change(Change::Resize(length))
    }

    /// Syncs the disk. As on a real disk, data from a failed sync can still be read, but no later sync persists it.
    fn sync(&self) -> Result<()> {
        let mut content = self.content();
        let outcome = content.call(Call::Sync);
        content.syncs += 1;
        if content.frozen || (content.lies && content.syncs / 16 % 2 == 1) {
            return outcome;
        }
        let pending = std::mem::take(&mut content.pending);
        if outcome.is_ok() {
            pending.iter().for_each(|change| carry_out(&mut content.synced, change));
        }
        outcome
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<()> {
        self.content().change(Change::Write(offset, data.to_vec()))
    }
}
