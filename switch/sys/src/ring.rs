//! io_uring(7) wrapper for a worker thread. It supports multishot reads into provided buffers (IORING_REGISTER_PBUF_RING), writes
//! from those buffers, and multishot polls.
//!
//! # File descriptors
//! A request in the submission queue refers to its file by descriptor number, and the kernel takes a reference to the file only
//! when the request is submitted. Until then, the ring shares ownership of the descriptor ([`SharedFd`]), so the number cannot be
//! reused for another file. The ring holds one reference per descriptor, not per request. [`Ring::release_descriptors`] drops
//! these references.
//!
//! # Buffer ownership
//! A provided buffer belongs to the kernel, which may write to it at any time, until a read completes in it. The buffer then
//! belongs to a [`Filled`], and stays readable while the `Filled` exists or a write from the buffer is in flight. `uses` counts
//! these references. When the count reaches 0, the buffer is provided to the kernel again or becomes a spare. The bytes are
//! therefore never visible while the kernel may modify them, and never modified while the kernel reads them.
//!
//! # Number of provided buffers
//! The kernel cycles through all provided buffers. If they do not all fit in the CPU cache, every read hits a cold buffer. The
//! ring therefore provides only `target` buffers, initially `TARGET_MIN`. The rest are spares, and the most recently used spare
//! is provided first. The target doubles when a read finds no buffer ([`Ring::raise_target`]), unless the buffers would then
//! exceed the cache. It halves when recent reads needed fewer buffers; see `demand`.
//!
//! # Threads
//! The kernel accepts requests only from the thread that called [`Ring::enable`] (IORING_SETUP_SINGLE_ISSUER). It completes
//! requests only during [`Ring::enter`] (IORING_SETUP_DEFER_TASKRUN). The type is `Send` but not `Sync`.
//!
//! # Dropping a ring
//! A dropped ring cancels its requests before it unmaps its memory. If the ring is dropped on another thread, the kernel rejects
//! the cancellation and the memory is leaked.
#![expect(
    unsafe_code,
    reason = "the kernel reads and writes memory by address, and queues are shared with it"
)]

use std::cell::{Cell, RefCell};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::slice;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use io_uring::types::{BufRingEntry, CancelBuilder, Fd};
use io_uring::{IoUring, cqueue, opcode, squeue};

use breaker::Breaker;
use demand::{Demand, WINDOW_READS};
use memory::SharedMemory;
use setup::{COMPLETIONS, ENTRIES};

pub use setup::Unavailable;

mod breaker;
mod demand;
mod memory;
mod setup;

/// File descriptor with shared ownership. It is closed when the last owner drops it.
pub type SharedFd = Arc<OwnedFd>;

/// Buffer group ID under which the ring provides its read buffers to the kernel. There is only one group.
const GROUP: u16 = 0;

/// Maximum number of io_uring writes in flight. Further writes use write(2) directly, which leaves space in the completion queue
/// for reads.
const UNFINISHED_WRITES_MAX: usize = COMPLETIONS as usize / 2;

/// IORING_ENTER_GETEVENTS (include/uapi/linux/io_uring.h).
const GETEVENTS: u32 = 1;

/// IORING_ENTER_NO_IOWAIT, available since Linux 6.15. It causes a waiting worker to be accounted as idle rather than as iowait.
const NO_IOWAIT: u32 = 1 << 7;

/// Maximum number of attempts to cancel all requests when a ring is dropped. A single attempt can miss a request that is
/// executing.
const CANCELLATIONS_MAX: usize = 16;

/// Minimum number of read buffers that the ring provides to the kernel, unless it has fewer buffers in total. This is enough for
/// a stream of large frames.
const TARGET_MIN: usize = 4;

/// Tag that marks a read request, in the top byte of `user_data`. The lower bits hold a 16-bit buffer index and a 32-bit key.
const READ: u64 = 1 << 56;
const WRITE: u64 = 2 << 56;
const POLL: u64 = 3 << 56;
const CANCEL: u64 = 4 << 56;
const KIND: u64 = 0xff << 56;

/// An io_uring instance with its buffers.
pub struct Ring {
    // Fields are dropped in declaration order, so the queues are dropped before the memory and descriptors that requests use.
    uring: IoUring,
    memory: SharedMemory,
    /// File descriptors that are kept open because unsubmitted requests may refer to them, indexed by descriptor number.
    descriptors: RefCell<Vec<Option<SharedFd>>>,
    enabled: Cell<bool>,
    /// Reference count of each buffer. A [`Filled`] holds one reference, and so does each write in flight from the buffer.
    uses: Box<[Cell<u32>]>,
    /// Tail of the provided buffer ring, as last published to the kernel.
    tail: Cell<u16>,
    /// Number of buffers that are provided to the kernel and not yet filled.
    provided: Cell<usize>,
    /// Stack of unused buffers that are not provided to the kernel. The most recently used buffer is last.
    spare: RefCell<Vec<u16>>,
    /// Number of read buffers that the ring aims to keep available to the kernel.
    target: Cell<usize>,
    demand: Cell<Demand>,
    /// Writes that are not in the submission queue yet.
    pending: RefCell<Vec<Pending>>,
    /// Number of writes that have not completed, including the pending ones.
    unfinished_writes: Cell<usize>,
    breaker: Breaker,
}

/// A write that has not been added to the submission queue yet.
#[derive(Debug, Clone, Copy)]
struct Pending {
    /// File descriptor to write to, which `descriptors` keeps open.
    fd: RawFd,
    key: u32,
    index: u16,
    bytes: u32,
}

/// Completion of a request. If `more` is true, the request is still active and will produce more completions.
#[derive(Debug)]
pub enum Completion<'a> {
    Read {
        key: u32,
        result: io::Result<Filled<'a>>,
        more: bool,
    },
    /// A write has completed. `result` is the number of bytes written.
    Written {
        key: u32,
        result: io::Result<usize>,
    },
    /// The descriptor is readable, or the poll has terminated.
    Polled {
        key: u32,
        more: bool,
    },
    /// A cancellation request has completed. The canceled request produces its own completion.
    Cancelled,
}

impl Ring {
    /// Creates a ring with `buffers` buffers of `buffer_bytes` bytes each. `buffers` must be a power of two. Call
    /// [`Ring::enable`] before submitting requests.
    ///
    /// # Errors
    /// Returns [`Unavailable`] if io_uring is missing, is forbidden, or lacks the features of Linux 6.8.
    pub fn new(buffers: u16, buffer_bytes: u32) -> Result<Ring, Unavailable> {
        let ring = Ring {
            uring: setup::queues()?,
            memory: SharedMemory::new(buffers, buffer_bytes as usize)?,
            descriptors: RefCell::default(),
            enabled: Cell::new(false),
            uses: vec![Cell::new(0); buffers.into()].into(),
            tail: Cell::new(0),
            provided: Cell::new(0),
            spare: RefCell::new((0..buffers).rev().collect()),
            target: Cell::new(TARGET_MIN.min(buffers.into())),
            demand: Cell::new(Demand::UNKNOWN),
            pending: RefCell::new(Vec::with_capacity(ENTRIES as usize)),
            unfinished_writes: Cell::new(0),
            breaker: Breaker::new(),
        };

        // SAFETY: the memory is page-aligned, is large enough for this many entries, and is unmapped only after the ring is
        // dropped.
        unsafe {
            ring.uring.submitter().register_buf_ring_with_flags(
                ring.memory.entries() as u64,
                buffers,
                GROUP,
                0,
            )
        }?;

        ring.provide_target();
        Ok(ring)
    }

    /// Enables the ring and binds it to the calling thread. No other thread may use it afterward.
    pub fn enable(&self) -> io::Result<()> {
        self.uring.submitter().register_enable_rings()?;
        self.enabled.set(true);
        Ok(())
    }

    /// Keeps a descriptor open until [`Ring::release_descriptors`] is called, and returns its number.
    fn hold(&self, descriptor: &SharedFd) -> RawFd {
        let fd = descriptor.as_raw_fd();
        let index = usize::try_from(fd).expect("the number of an open descriptor is not negative");
        let mut descriptors = self.descriptors.borrow_mut();
        if descriptors.len() <= index {
            descriptors.resize(index + 1, None);
        }
        // An existing entry must be this same descriptor, because two open descriptors never have the same number.
        descriptors[index].get_or_insert_with(|| Arc::clone(descriptor));
        fd
    }

    /// Submits all requests and drops the ring's references to their descriptors.
    ///
    /// # Errors
    /// Returns EAGAIN if the kernel does not accept all requests. The references are then kept.
    pub fn release_descriptors(&self) -> io::Result<()> {
        if !self.is_submitted() {
            self.submit()?;
        }
        if !self.is_submitted() {
            return Err(full());
        }
        self.descriptors.borrow_mut().fill(None);
        Ok(())
    }

    fn provide(&self, index: u16) {
        let tail = self.tail.get();
        let slot = usize::from(tail) & (self.uses.len() - 1);
        // SAFETY: the slot is within the buffer ring, and the kernel does not read it until the tail advances past it. The slot
        // is free, because there is one entry per buffer and this buffer is not in the ring.
        let entry = unsafe { &mut *self.memory.entries().add(slot) };
        entry.set_addr(self.memory.buffer(index) as u64);
        entry.set_len(self.memory.buffer_bytes() as u32);
        entry.set_bid(index);

        let tail = tail.wrapping_add(1);
        self.tail.set(tail);
        // SAFETY: the first entry is zero-initialized. Its tail field is aligned, and both this code and the kernel access it
        // only atomically.
        let shared = unsafe { AtomicU16::from_ptr(BufRingEntry::tail(self.memory.entries()).cast_mut()) };
        shared.store(tail, Ordering::Release);

        self.provided.set(self.provided.get() + 1);
    }

    /// Decrements a buffer's reference count, and recycles the buffer when the count reaches zero.
    fn release_buffer(&self, index: u16) {
        let uses = &self.uses[usize::from(index)];
        uses.set(uses.get() - 1);
        if uses.get() > 0 {
            return;
        }
        if self.provided.get() < self.target.get() {
            self.provide(index);
        } else {
            self.spare.borrow_mut().push(index);
        }
    }

    /// Provides spare read buffers to the kernel until it has `target` buffers or no spares remain.
    fn provide_target(&self) {
        let mut spare = self.spare.borrow_mut();
        while self.provided.get() < self.target.get()
            && let Some(index) = spare.pop()
        {
            self.provide(index);
        }
    }

    /// Doubles the number of read buffers provided to the kernel, unless they would no longer fit in the CPU cache. Call this
    /// after a read failed for lack of a buffer. Returns false if all buffers were already provided.
    pub fn raise_target(&self) -> bool {
        let target = self.target.get();
        let all = self.uses.len();
        if !self.demand.get().exceeds_cache(target * 2) {
            self.provide_at_least(target * 2);
        }
        target < all
    }

    /// Raises the number of read buffers that are provided to the kernel to `count`, or to the total number of buffers if that is
    /// smaller.
    pub fn provide_at_least(&self, count: usize) {
        if count > self.target.get() {
            self.target.set(count.min(self.uses.len()));
            self.demand.set(self.demand.get().next_window());
        }
        self.provide_target();
    }

    /// Adds a completed read to the statistics. Periodically halves the number of buffers provided to the kernel, if recent reads
    /// needed at most half of them or the buffers do not fit in the CPU cache.
    fn count_read(&self, bytes: usize) {
        let demand = self.demand.get().with_read(bytes);
        if demand.reads < WINDOW_READS {
            return self.demand.set(demand);
        }
        let target = self.target.get();
        if demand.peak <= target / 2 || demand.exceeds_cache(target) {
            self.target.set((target / 2).max(TARGET_MIN.min(self.uses.len())));
        }
        self.demand.set(demand.next_window());
    }

    /// Adds `bytes` to the size that is recorded for the last read, to account for a frame that is expensive to forward. When
    /// reads appear larger, the ring provides fewer buffers to the kernel, and therefore reads fewer frames ahead.
    pub fn add_read_cost(&self, bytes: usize) {
        self.demand.set(self.demand.get().with_cost(bytes));
    }

    /// Starts a multishot read. Each result is a [`Completion::Read`] with this key.
    ///
    /// # Errors
    /// Returns EAGAIN if the submission queue is full.
    pub fn read(&self, source: &SharedFd, key: u32) -> io::Result<()> {
        let request = opcode::ReadMulti::new(Fd(self.hold(source)), 0, GROUP).build();
        self.push(request.user_data(READ | u64::from(key)))
    }

    /// Starts a multishot poll for input. Each result is a [`Completion::Polled`] with this key.
    ///
    /// # Errors
    /// Returns EAGAIN if the submission queue is full.
    pub fn poll(&self, source: &SharedFd, key: u32) -> io::Result<()> {
        let request = opcode::PollAdd::new(Fd(self.hold(source)), libc::POLLIN as u32).multi(true).build();
        self.push(request.user_data(POLL | u64::from(key)))
    }

    /// Cancels a multishot read. The read produces a final completion after the completions for data that was already read.
    pub fn cancel_read(&self, key: u32) -> io::Result<()> {
        self.cancel(READ | u64::from(key))
    }

    /// Cancels a multishot poll. The poll produces a final completion.
    pub fn cancel_poll(&self, key: u32) -> io::Result<()> {
        self.cancel(POLL | u64::from(key))
    }

    fn cancel(&self, user_data: u64) -> io::Result<()> {
        self.push(opcode::AsyncCancel::new(user_data).build().user_data(CANCEL))
    }

    fn push(&self, request: squeue::Entry) -> io::Result<()> {
        // SAFETY: only this thread uses the ring, and it holds no other reference to the submission queue. A write's buffer stays
        // valid until the write completes (see `uses` and `Drop`), and other requests refer to no memory. `hold` keeps the
        // descriptors open.
        let push = || unsafe { self.uring.submission_shared().push(&request) };
        if push().is_err() {
            ignore_transient(self.uring.submit().map(drop))?;
            return push().map_err(|_| full());
        }
        Ok(())
    }

    /// Moves pending writes to the submission queue in order. Writes that do not fit stay pending.
    fn submit_pending(&self) -> io::Result<()> {
        let mut pending = self.pending.borrow_mut();
        let mut pushed = 0;
        let result = pending.iter().try_for_each(|&Pending { fd, key, index, bytes }| {
            let request = opcode::Write::new(Fd(fd), self.memory.buffer(index), bytes)
                // Fail a write that would block, so that later writes cannot overtake it.
                .rw_flags(libc::RWF_NOWAIT)
                .build();
            self.push(request.user_data(WRITE | u64::from(index) << 32 | u64::from(key)))?;
            pushed += 1;
            Ok(())
        });
        pending.drain(..pushed);
        result
    }

    /// If exactly one write is queued and none is in flight, performs that write directly with write(2), which is cheaper than an
    /// io_uring request. Returns the key that the write was queued with and its result, or `None` if no write was performed.
    pub fn write_single(&self) -> Option<(u32, io::Result<usize>)> {
        if self.unfinished_writes.get() != 1 {
            return None;
        }
        let mut pending = self.pending.borrow_mut();
        let &[Pending { fd, key, index, bytes }] = pending.as_slice() else { return None };
        pending.clear();
        let result = self.write_now(fd, index, bytes as usize);
        self.finish_write(index);
        Some((key, result))
    }

    fn write_now(&self, fd: RawFd, index: u16, bytes: usize) -> io::Result<usize> {
        // SAFETY: the buffer holds this many bytes, and is not returned to the kernel until `release_buffer`.
        let written = unsafe { libc::write(fd, self.memory.buffer(index).cast(), bytes) };
        if written < 0 { Err(io::Error::last_os_error()) } else { Ok(written as usize) }
    }

    /// Returns whether the kernel has accepted all requests.
    fn is_submitted(&self) -> bool {
        // SAFETY: see `push`.
        self.pending.borrow().is_empty() && unsafe { self.uring.submission_shared() }.is_empty()
    }

    /// Returns whether a thread that waits for completions is accounted as idle. Before Linux 6.15, the wait counts as iowait and
    /// as I/O pressure (PSI).
    pub fn waits_as_idle(&self) -> bool {
        self.uring.params().is_feature_no_iowait()
    }

    fn finish_write(&self, index: u16) {
        self.unfinished_writes.set(self.unfinished_writes.get() - 1);
        self.release_buffer(index);
    }

    /// Cancels all requests. Returns true if no requests remain.
    fn cancel_all(&self) -> bool {
        if self.breaker.check().is_err() {
            return false;
        }
        match self.uring.submitter().register_sync_cancel(None, CancelBuilder::any()) {
            Ok(()) => {
                // Let the kernel complete the canceled requests. Any error shows up in the next attempt.
                let _ = self.enter(false);
                false
            }
            Err(e) => e.kind() == io::ErrorKind::NotFound,
        }
    }

    pub fn has_unfinished_writes(&self) -> bool {
        self.unfinished_writes.get() > 0
    }

    /// Submits all requests in order. Writes complete immediately, and other requests complete in [`Ring::enter`].
    ///
    /// # Errors
    /// Returns the non-transient errors of io_uring_enter(2).
    pub fn submit(&self) -> io::Result<()> {
        self.breaker.check()?;
        ignore_transient(self.submit_pending())?;
        ignore_transient(self.uring.submit().map(drop))
    }

    /// Returns the number of buffers that are available to the kernel for reads.
    pub fn provided_buffers(&self) -> usize {
        self.provided.get()
    }

    /// Submits all requests in order and lets the kernel complete them. If `wait` is true, blocks until there is at least one
    /// completion, a signal arrives, or the kernel runs out of memory.
    ///
    /// # Errors
    /// Returns the non-transient errors of io_uring_enter(2).
    pub fn enter(&self, wait: bool) -> io::Result<()> {
        self.breaker.check()?;
        self.demand.set(self.demand.get().next_enter());
        ignore_transient(self.submit_pending())?;
        let wait = wait && self.pending.borrow().is_empty();
        // SAFETY: see `push`.
        let requests = unsafe { self.uring.submission_shared() }.len() as u32;
        let flags =
            if self.uring.params().is_feature_no_iowait() { GETEVENTS | NO_IOWAIT } else { GETEVENTS };
        let submitter = self.uring.submitter();
        // SAFETY: the optional pointer argument is `None`.
        let entered = unsafe { submitter.enter::<libc::sigset_t>(requests, wait.into(), flags, None) };
        ignore_transient(entered.map(drop))
    }

    /// Returns the next completion, or `None` if there are no more until the next [`Ring::enter`] or [`Ring::submit`].
    #[inline]
    pub fn next(&self) -> Option<Completion<'_>> {
        // SAFETY: only this thread uses the ring, and it holds no other reference to the completion queue.
        let entry = unsafe { self.uring.completion_shared() }.next()?;
        let user_data = entry.user_data();
        let more = cqueue::more(entry.flags());
        let key = user_data as u32;
        let result =
            usize::try_from(entry.result()).map_err(|_| io::Error::from_raw_os_error(-entry.result()));

        Some(match user_data & KIND {
            READ => {
                let result = result.and_then(|bytes| self.filled(&entry, bytes));
                Completion::Read { key, result, more }
            }
            WRITE => {
                self.finish_write((user_data >> 32) as u16);
                Completion::Written { key, result }
            }
            POLL => Completion::Polled { key, more },
            _ => Completion::Cancelled,
        })
    }

    fn filled(&self, entry: &cqueue::Entry, bytes: usize) -> io::Result<Filled<'_>> {
        let index = cqueue::buffer_select(entry.flags()).ok_or(io::ErrorKind::UnexpectedEof)?;
        self.uses[usize::from(index)].set(1);
        self.provided.set(self.provided.get() - 1);
        self.count_read(bytes);
        Ok(Filled { ring: self, index, bytes: bytes.min(self.memory.buffer_bytes()) })
    }

    /// Returns a function that makes all later system calls of this ring fail. The function can be called from any thread.
    #[cfg(feature = "testing")]
    pub fn breaker(&self) -> impl FnOnce() + use<> {
        let breaker = self.breaker.clone();
        move || breaker.trip()
    }
}

/// Returns the EAGAIN error for a full queue. Callers count it in the same way as an EAGAIN from the kernel.
fn full() -> io::Error {
    io::Error::from_raw_os_error(libc::EAGAIN)
}

/// Treats transient errors as success. These errors clear on their own or once completions are consumed.
fn ignore_transient(result: io::Result<()>) -> io::Result<()> {
    match result.as_ref().map_err(io::Error::raw_os_error) {
        Err(Some(libc::EAGAIN | libc::EBUSY | libc::EINTR)) => Ok(()),
        _ => result,
    }
}

impl Drop for Ring {
    fn drop(&mut self) {
        self.pending.get_mut().clear();
        let is_idle = !self.enabled.get() || (0..CANCELLATIONS_MAX).any(|_| self.cancel_all());
        if !is_idle {
            self.memory.is_leaked = true;
        }
    }
}

impl std::fmt::Debug for Ring {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ring").field("buffers", &self.uses.len()).finish_non_exhaustive()
    }
}

/// Buffer that holds the data of a completed read. It is reused once this value is dropped and all writes from it have completed.
#[derive(Debug)]
pub struct Filled<'a> {
    ring: &'a Ring,
    index: u16,
    bytes: usize,
}

impl Filled<'_> {
    pub fn bytes(&self) -> &[u8] {
        // SAFETY: the kernel has written this many bytes, and they do not change until `release_buffer`.
        unsafe { slice::from_raw_parts(self.ring.memory.buffer(self.index), self.bytes) }
    }

    /// Submits the ring's queued writes. An error recurs in the next [`Ring::enter`].
    pub fn submit_writes(&self) {
        if !self.ring.is_submitted() {
            let _ = self.ring.submit();
        }
    }

    /// Like [`Filled::submit_writes`], but only if one of the writes is for `target`.
    #[inline]
    pub fn submit_writes_to(&self, target: &SharedFd) {
        let has_writes = self.ring.pending.borrow().iter().any(|write| write.fd == target.as_raw_fd());
        if has_writes {
            self.submit_writes();
        }
    }

    /// Queues a write of these bytes to `target`, ordered after all earlier writes. Normally this returns `None`, and the result
    /// arrives as a [`Completion::Written`] with this key. If too many writes are in flight, the write is performed synchronously
    /// and the number of bytes written is returned.
    ///
    /// # Errors
    /// Returns EAGAIN if the kernel does not accept more requests. Also returns the errors of write(2).
    #[inline]
    pub fn write(&self, target: &SharedFd, key: u32) -> io::Result<Option<usize>> {
        let ring = self.ring;
        if ring.unfinished_writes.get() >= UNFINISHED_WRITES_MAX {
            ring.submit()?;
            if !ring.is_submitted() {
                return Err(full());
            }
            return ring.write_now(target.as_raw_fd(), self.index, self.bytes).map(Some);
        }

        if ring.pending.borrow().len() == ENTRIES as usize {
            // `submit_writes_to` cannot see writes in the submission queue, so none may stay there.
            ring.submit()?;
        }
        if ring.pending.borrow().len() == ENTRIES as usize {
            return Err(full());
        }

        let fd = ring.hold(target);
        let index = self.index;
        let bytes = self.bytes as u32;
        ring.pending.borrow_mut().push(Pending { fd, key, index, bytes });

        let uses = &ring.uses[usize::from(index)];
        uses.set(uses.get() + 1);
        ring.unfinished_writes.set(ring.unfinished_writes.get() + 1);
        Ok(None)
    }
}

impl Drop for Filled<'_> {
    fn drop(&mut self) {
        self.ring.release_buffer(self.index);
    }
}

#[cfg(test)]
mod tests;
