//! A guest's memory, mapped from the files that its process has shared.
//!
//! The owner of a file can truncate it, and an access to a missing page raises SIGBUS. Seals would prevent that, but DPDK's files
//! have none. A signal handler therefore replaces the page with zeroes and marks the memory as lost. The access then succeeds.
#![expect(unsafe_code, reason = "mmap(2) and a signal handler")]

use std::ffi::c_void;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::ptr::null_mut;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use nix::fcntl::{FcntlArg, fcntl};
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};

use crate::lock;

/// Maximum size of a guest's memory. Files can be sparse, so without a limit one guest could use up the address space.
const BYTES_MAX: u64 = 1 << 40;

const READ_WRITE: i32 = libc::PROT_READ | libc::PROT_WRITE;

/// All mappings of guest memory. The signal handler may lock this list, because the signal interrupts only accesses to guest
/// memory, and no thread makes such an access while it holds the lock.
static MAPPINGS: Mutex<Vec<Mapping>> = Mutex::new(Vec::new());

/// The action that SIGBUS had before the handler was installed.
static PREVIOUS: OnceLock<nix::Result<SigAction>> = OnceLock::new();

struct Mapping {
    addresses: Range<usize>,
    page_bytes: usize,
    /// The flag of the [`GuestMemory`] that owns the mapping.
    is_lost: Arc<AtomicBool>,
}

/// A part of a file that holds guest memory.
#[derive(Debug)]
pub struct SharedRegion {
    pub file: OwnedFd,
    pub file_offset: u64,
    pub guest_address: u64,
    pub bytes: u64,
}

/// The error of [`GuestMemory::map`].
#[derive(Debug, thiserror::Error)]
pub enum MapError {
    #[error("the guest's memory is not a memfd or a file in tmpfs or hugetlbfs")]
    NotInMemory,
    #[error("a memory region is empty or extends beyond its file")]
    Bounds,
    #[error("the guest's memory is larger than 1 TiB")]
    TooLarge,
    #[error("cannot map the guest's memory: {0}")]
    Io(#[from] io::Error),
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Region {
    guest_address: u64,
    bytes: u64,
    start: *mut u8,
}

impl Region {
    /// Returns a pointer to a guest address, and the number of bytes from there to the end of the region.
    #[inline(always)]
    pub(super) fn locate(&self, address: u64) -> Option<(*mut u8, usize)> {
        let offset = address.wrapping_sub(self.guest_address);
        (offset < self.bytes)
            .then(|| (self.start.wrapping_add(offset as usize), (self.bytes - offset) as usize))
    }
}

/// The mapped memory of a guest. Dropping it unmaps the memory, which can take milliseconds.
#[derive(Debug)]
pub struct GuestMemory {
    /// The regions, largest first.
    pub(super) regions: Vec<Region>,
    is_lost: Arc<AtomicBool>,
}

// SAFETY: the mappings are not tied to a thread.
unsafe impl Send for GuestMemory {}
// SAFETY: the regions never change, and all accesses to their contents already allow for concurrent writes by the guest.
unsafe impl Sync for GuestMemory {}

impl GuestMemory {
    pub fn map(mut regions: Vec<SharedRegion>) -> Result<GuestMemory, MapError> {
        if regions.iter().fold(0, |sum, region| region.bytes.saturating_add(sum)) > BYTES_MAX {
            return Err(MapError::TooLarge);
        }
        let handler = SigHandler::SigAction(replace_lost_pages);
        let action = SigAction::new(handler, SaFlags::SA_ONSTACK, SigSet::empty());
        // SAFETY: the handler makes only system calls, apart from taking the lock of `MAPPINGS`.
        PREVIOUS.get_or_init(|| unsafe { sigaction(Signal::SIGBUS, &action) }).map_err(io::Error::from)?;
        regions.sort_by_key(|region| std::cmp::Reverse(region.bytes));
        let mut memory = GuestMemory { regions: Vec::new(), is_lost: Arc::default() };
        regions.into_iter().try_for_each(|region| memory.add(region))?;
        Ok(memory)
    }

    fn add(&mut self, region: SharedRegion) -> Result<(), MapError> {
        let SharedRegion { file, file_offset, guest_address, bytes } = region;
        // Only files in memory have seals. A page fault in any other file could wait for a disk or a FUSE server.
        fcntl(&file, FcntlArg::F_GET_SEALS).map_err(|_| MapError::NotInMemory)?;

        let file = File::from(file);
        let metadata = file.metadata()?;
        let is_in_file = file_offset.checked_add(bytes).is_some_and(|end| end <= metadata.len());
        if !is_in_file || bytes == 0 || guest_address.checked_add(bytes).is_none() {
            return Err(MapError::Bounds);
        }

        // In hugetlbfs, the block size is the size of a huge page, and mappings must be aligned to it.
        let page_bytes = metadata.blksize() as usize;
        let skipped = file_offset as usize % page_bytes;
        let length = (skipped + bytes as usize).next_multiple_of(page_bytes);
        let offset = (file_offset - skipped as u64) as libc::off_t;

        // SAFETY: a new mapping overlaps no other memory.
        let start =
            unsafe { libc::mmap(null_mut(), length, READ_WRITE, libc::MAP_SHARED, file.as_raw_fd(), offset) };
        if start == libc::MAP_FAILED {
            return Err(io::Error::last_os_error().into());
        }

        for advice in [libc::MADV_DONTDUMP, libc::MADV_DONTFORK] {
            // SAFETY: the advice only keeps the new mapping out of core dumps and child processes.
            unsafe { libc::madvise(start, length, advice) };
        }

        let addresses = start as usize..start as usize + length;
        lock(&MAPPINGS).push(Mapping { addresses, page_bytes, is_lost: Arc::clone(&self.is_lost) });
        self.regions.push(Region { guest_address, bytes, start: start.cast::<u8>().wrapping_add(skipped) });
        Ok(())
    }

    /// Like [`Region::locate`], for any region.
    #[cold]
    pub(super) fn locate(&self, address: u64) -> Option<(*mut u8, usize)> {
        self.regions.iter().find_map(|region| region.locate(address))
    }

    /// Whether a page was missing, so that some of the memory has been replaced with zeroes.
    #[inline]
    pub(super) fn is_lost(&self) -> bool {
        self.is_lost.load(Ordering::Acquire)
    }
}

impl Drop for GuestMemory {
    fn drop(&mut self) {
        let is_own = |mapping: &mut Mapping| Arc::ptr_eq(&mapping.is_lost, &self.is_lost);
        let own: Vec<Mapping> = lock(&MAPPINGS).extract_if(.., is_own).collect();
        for Mapping { addresses, .. } in own {
            // SAFETY: `add` mapped this range, and every user of its pointers holds a reference to `self`.
            unsafe { libc::munmap(addresses.start as *mut c_void, addresses.len()) };
        }
    }
}

extern "C" fn replace_lost_pages(_: i32, info: *mut libc::siginfo_t, _: *mut c_void) {
    // SAFETY: the kernel passes a valid `siginfo_t`. The address is used only if the code says that there is one.
    let (code, address) = unsafe { ((*info).si_code, (*info).si_addr() as usize) };
    if matches!(code, libc::BUS_ADRERR | libc::BUS_MCEERR_AR)
        && let Some(mapping) = lock(&MAPPINGS).iter().find(|mapping| mapping.addresses.contains(&address))
    {
        mapping.is_lost.store(true, Ordering::Release);

        let page = address - (address - mapping.addresses.start) % mapping.page_bytes;
        let flags = libc::MAP_FIXED | libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
        // Only one page is replaced, because strict overcommit accounting could refuse the whole mapping.
        // SAFETY: the page is guest memory, whose contents may change at any time.
        if unsafe { libc::mmap(page as *mut c_void, mapping.page_bytes, READ_WRITE, flags, -1, 0) }
            != libc::MAP_FAILED
        {
            return;
        }
    }

    // A fault elsewhere is repeated when the handler returns, and then has its usual effect.
    if let (true, Some(Ok(previous))) = (code > 0, PREVIOUS.get()) {
        // SAFETY: this action was installed before.
        let _ = unsafe { sigaction(Signal::SIGBUS, previous) };
    }
}
