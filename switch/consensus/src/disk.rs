//! Simulated disk for testing the log. It can fill up, fail calls, lose unsynced data and tear writes.

use std::io::{Error, ErrorKind, Result};
use std::ops::Range;
use std::sync::{Arc, Mutex};

use super::journal::Storage;

#[derive(Debug, Default)]
struct Content {
    /// Content that survives a power cut.
    synced: Vec<u8>,
    /// Content that reads return, including unsynced changes.
    cached: Vec<u8>,
    /// Changes since the last sync, in order.
    unsynced: Vec<Unsynced>,
    /// Range of the write, resize and sync calls that will fail. These calls are numbered in the order in which they occur.
    failing: Option<Range<u64>>,
    /// Maximum file size, or `None` for no limit.
    capacity: Option<u64>,
    calls: u64,
    syncs: u64,
}

#[derive(Debug, Clone)]
enum Unsynced {
    Write(u64, Vec<u8>),
    Resize(u64),
}

/// Handle to a simulated disk. Clones refer to the same disk.
#[derive(Debug, Clone, Default)]
pub(super) struct Disk(Arc<Mutex<Content>>);

fn carry_out(bytes: &mut Vec<u8>, change: &Unsynced) {
    match change {
        Unsynced::Write(at, data) => {
            let (at, end) = (*at as usize, *at as usize + data.len());
            if end > bytes.len() {
                // Zero-fill only the gap before the write, not the range that is written.
                bytes.resize(at, 0);
                bytes.extend_from_slice(data);
            } else {
                bytes[at..end].copy_from_slice(data);
            }
        }
        Unsynced::Resize(length) => bytes.resize(*length as usize, 0),
    }
}

impl Disk {
    pub(super) fn holding(bytes: Vec<u8>) -> Disk {
        let content = Content { synced: bytes.clone(), cached: bytes, ..Content::default() };
        Disk(Arc::new(Mutex::new(content)))
    }

    /// Injects failures into the write, resize and sync calls whose numbers are in `calls`. As on a real disk, the data of a
    /// failed sync remains readable, but no later sync persists it.
    pub(super) fn fail(&self, calls: Range<u64>) {
        self.0.lock().unwrap().failing = Some(calls);
    }

    pub(super) fn limit(&self, capacity: Option<u64>) {
        self.0.lock().unwrap().capacity = capacity;
    }

    pub(super) fn bytes(&self) -> Vec<u8> {
        self.0.lock().unwrap().cached.clone()
    }

    pub(super) fn length(&self) -> u64 {
        self.0.lock().unwrap().cached.len() as u64
    }

    /// Returns the number of writes, resizes and syncs so far.
    pub(super) fn calls(&self) -> u64 {
        self.0.lock().unwrap().calls
    }

    pub(super) fn syncs(&self) -> u64 {
        self.0.lock().unwrap().syncs
    }

    /// Returns the disk as it would be after a power failure. For each unsynced change, `survives` decides how much reached the
    /// disk: nothing, everything, or the first half of a write.
    pub(super) fn cut_power(&self, mut survives: impl FnMut() -> Survives) -> Disk {
        let content = self.0.lock().unwrap();
        let mut bytes = content.synced.clone();
        for change in &content.unsynced {
            match (survives(), change) {
                (Survives::Nothing, _) => {}
                (Survives::Half, Unsynced::Write(at, data)) => {
                    let half = Unsynced::Write(*at, data[..data.len() / 2].to_vec());
                    carry_out(&mut bytes, &half);
                }
                (Survives::Half | Survives::All, change) => carry_out(&mut bytes, change),
            }
        }
        Disk::holding(bytes)
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Survives {
    Nothing,
    Half,
    All,
}

impl Content {
    fn call(&mut self) -> Result<()> {
        let fails = self.failing.as_ref().is_some_and(|calls| calls.contains(&self.calls));
        self.calls += 1;
        if fails { Err(Error::other("simulated failure")) } else { Ok(()) }
    }

    fn change(&mut self, change: Unsynced) -> Result<()> {
        self.call()?;
        let end = match &change {
            Unsynced::Write(at, data) => at + data.len() as u64,
            Unsynced::Resize(length) => *length,
        };
        if self.capacity.is_some_and(|capacity| end > capacity.max(self.synced.len() as u64)) {
            return Err(ErrorKind::StorageFull.into());
        }
        carry_out(&mut self.cached, &change);
        self.unsynced.push(change);
        Ok(())
    }
}

impl Storage for Disk {
    fn length(&self) -> Result<u64> {
        Ok(Disk::length(self))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<()> {
        let content = self.0.lock().unwrap();
        let start = usize::try_from(offset).map_err(Error::other)?;
        let end = start.checked_add(out.len()).ok_or(ErrorKind::UnexpectedEof)?;
        out.copy_from_slice(content.cached.get(start..end).ok_or(ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn resize(&self, length: u64) -> Result<()> {
        self.0.lock().unwrap().change(Unsynced::Resize(length))
    }

    fn sync(&self) -> Result<()> {
        let mut content = self.0.lock().unwrap();
        let outcome = content.call();
        content.syncs += 1;
        let unsynced = std::mem::take(&mut content.unsynced);
        if outcome.is_ok() {
            unsynced.iter().for_each(|change| carry_out(&mut content.synced, change));
        }
        outcome
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<()> {
        self.0.lock().unwrap().change(Unsynced::Write(offset, data.to_vec()))
    }
}
