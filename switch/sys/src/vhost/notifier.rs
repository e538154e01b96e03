//! An eventfd(2) that is shared with a guest's process.
//!
//! The other process can clear O_NONBLOCK and fill the counter, after which a write blocks until a signal arrives. Each thread
//! that writes therefore has a periodic timer that sends it a signal. A write starts the timer, and the first signal that arrives
//! outside a write stops it. An idle thread thus gets no signals, and a busy thread sets its timer about twice per period.
//!
//! The first signal comes after a random part of the period. The other process therefore cannot block a write again and again,
//! and release it just before each signal: on average, it is caught before it has cost the thread one period.
#![expect(unsafe_code, reason = "a signal handler, and a timer that signals one thread")]

use std::cell::{Cell, OnceCell};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::ptr::null_mut;
use std::sync::atomic::{Ordering, compiler_fence};

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};

/// Maximum time for which a write can block, in nanoseconds.
const PERIOD_NS: libc::c_long = 10_000_000;

thread_local! {
    static TIMER: OnceCell<Result<Timer, Errno>> = const { OnceCell::new() };
    // The signal handler uses the next two variables, so they must not need initialization or a destructor.
    static RUNNING: Cell<Option<libc::timer_t>> = const { Cell::new(None) };
    static IS_WRITING: Cell<bool> = const { Cell::new(false) };
}

/// An eventfd through which a guest and its device notify each other.
#[derive(Debug)]
pub struct Notifier(OwnedFd);

impl Notifier {
    /// Returns `None` if the descriptor is not an eventfd. Writing to or polling another kind of file could block.
    pub fn new(fd: OwnedFd) -> Option<Notifier> {
        let target = std::fs::read_link(format!("/proc/thread-self/fd/{}", fd.as_raw_fd())).ok()?;
        let is_eventfd = target.as_os_str() == "anon_inode:[eventfd]";
        (is_eventfd && fcntl(&fd, FcntlArg::F_SETFL(OFlag::O_NONBLOCK)).is_ok()).then_some(Notifier(fd))
    }

    /// Increments the counter. Within the next 10 ms, a blocking system call of this thread may fail with EINTR.
    ///
    /// # Errors
    /// Returns EINTR if the timer ended a blocked write, and another error if the thread's timer cannot be created.
    pub fn notify(&self) -> io::Result<()> {
        let timer =
            TIMER.with(|timer| timer.get_or_init(Timer::new).as_ref().map(|t| t.0).map_err(|e| *e))?;

        IS_WRITING.set(true);
        compiler_fence(Ordering::SeqCst);
        if RUNNING.replace(Some(timer)).is_none() {
            let random = RandomState::new().hash_one(()) % PERIOD_NS as u64;
            set_timer(timer, 1 + random as libc::c_long);
        }
        let written = nix::unistd::write(&self.0, &1u64.to_ne_bytes());
        compiler_fence(Ordering::SeqCst);
        IS_WRITING.set(false);

        match written {
            // If the counter is full, a notification is already pending.
            Ok(_) | Err(Errno::EAGAIN) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }
}

impl AsFd for Notifier {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

struct Timer(libc::timer_t);

impl Timer {
    /// Creates a stopped timer that signals the calling thread.
    fn new() -> Result<Timer, Errno> {
        let signal = libc::SIGRTMIN();
        let mut timer = null_mut();
        // SAFETY: all-zero bytes are valid for both structs, and all pointers outlive the calls. The handler is async-signal-safe.
        unsafe {
            // Without SA_RESTART, the signal makes a blocked write fail.
            let mut action: libc::sigaction = std::mem::zeroed();
            action.sa_sigaction = stop_unless_writing as *const () as usize;
            Errno::result(libc::sigaction(signal, &action, null_mut()))?;

            libc::sigaddset(&mut action.sa_mask, signal);
            libc::pthread_sigmask(libc::SIG_UNBLOCK, &action.sa_mask, null_mut());

            let mut event: libc::sigevent = std::mem::zeroed();
            event.sigev_notify = libc::SIGEV_THREAD_ID;
            event.sigev_signo = signal;
            event.sigev_notify_thread_id = libc::gettid();
            Errno::result(libc::timer_create(libc::CLOCK_MONOTONIC, &mut event, &mut timer))?;
        }

        Ok(Timer(timer))
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        RUNNING.set(None);
        // SAFETY: the timer exists, and the signal handler does not use it once `RUNNING` is empty.
        unsafe { libc::timer_delete(self.0) };
    }
}

/// Starts a timer whose first signal comes after `first_ns` nanoseconds, or stops it if that is 0.
fn set_timer(timer: libc::timer_t, first_ns: libc::c_long) {
    let [it_value, it_interval] = [first_ns, PERIOD_NS].map(|tv_nsec| libc::timespec { tv_sec: 0, tv_nsec });
    // SAFETY: the timer belongs to this thread and exists. With valid times, the call cannot fail.
    unsafe { libc::timer_settime(timer, 0, &libc::itimerspec { it_interval, it_value }, null_mut()) };
}

extern "C" fn stop_unless_writing(_: i32) {
    if !IS_WRITING.get()
        && let Some(timer) = RUNNING.take()
    {
        set_timer(timer, 0);
    }
}
