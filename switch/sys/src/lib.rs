//! Linux system calls behind safe functions.
//!
//! 1. [`ring`]: reads and writes in batches, by io_uring; [`udp`]: several datagrams per call; [`tcp`]: received data at any
//!    position; [`icmp`]: echo; [`ip`]: whole packets, and their way; [`conntrack`]: connections that the host knows;
//!    [`netlink`]: questions to the kernel; [`tun`]: TAP devices; [`packet`]: all frames of an interface;
//!    [`ethtool`]: its offloads.
//! 2. [`netns`]: network namespaces as handles, and work inside one.
//! 3. [`process`], [`mount`], [`pty`]: the parts of a container.
//! 4. [`liveness`], [`limits`]: whether a process exists, and how many descriptors this one may open.
//!    [`peer`]: who is at the other end of a unix socket.
//! 5. [`replace`]: new content of a file, atomically; [`text`]: that of others' files; [`listeners`]: sockets of the
//!    service manager; [`features`] of the host.
//! 6. [`vitals`]: threads and tasks whose failure ends the daemon; [`schedule`]: a thread's time on its processor.
//! 7. [`bpf`]: programs in the kernel and their maps.
//!
//! # Unsafe code
//! This is the only crate with `unsafe`: the others forbid it. Here each module that needs it declares so, with the reason;
//! in all others it is an error.
//!
//! # Descriptors
//! The functions keep I/O safety (`std::io`, section "I/O Safety"). They borrow descriptors for the duration of a call
//! (`impl AsFd`), take them over (`OwnedFd`), or share their ownership with what outlives the call ([`ring::SharedFd`]). None
//! keeps a bare number, and none closes a descriptor that something else uses.

use std::sync::{Mutex, MutexGuard, PoisonError};

pub mod bpf;
pub mod conntrack;
pub mod ethtool;
pub mod features;
pub mod icmp;
pub mod ip;
pub mod limits;
pub mod listeners;
pub mod liveness;
pub mod mount;
pub mod netlink;
pub mod netns;
pub mod packet;
pub mod peer;
pub mod process;
pub mod pty;
pub mod replace;
pub mod ring;
pub mod schedule;
pub mod tcp;
pub mod text;
pub mod tun;
pub mod udp;
pub mod vitals;

/// Locks a mutex whose data stays valid if a holder panics.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
