//! Safe wrappers for Linux system calls.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`ring`] | batched reads and writes with io_uring |
//! | [`udp`] | sending and receiving several UDP datagrams per system call |
//! | [`tcp`] | TCP sockets, including peeking at any offset in the receive queue |
//! | [`icmp`] | ICMP echo sockets |
//! | [`ip`] | raw IP sockets and route lookups |
//! | [`neighbor`] | permanent ARP entries |
//! | [`conntrack`] | the host's connection tracking table |
//! | [`netlink`] | netlink requests and attributes |
//! | [`nftables`] | chains, rules and counters of nftables |
//! | [`tun`] | TAP devices |
//! | [`vhost`] | the memory, rings and eventfds of a virtual machine |
//! | [`packet`] | packet sockets |
//! | [`xdp`] | AF_XDP sockets |
//! | [`ethtool`] | offloads and queues of interfaces |
//! | [`netns`] | network namespace handles, and running code inside a namespace |
//! | [`process`], [`mount`], [`pty`], [`userns`] | building blocks for containers |
//! | [`liveness`] | checking whether a process is alive |
//! | [`dnotify`] | notifications about new entries in directories |
//! | [`limits`] | this process's file descriptor limit |
//! | [`peer`] | identifying the peer of a Unix socket |
//! | [`replace`] | atomic replacement of a file's content |
//! | [`text`] | reading text files that may not be valid UTF-8 |
//! | [`listeners`] | systemd socket activation |
//! | [`descriptor_store`] | passing descriptors to the next process of a systemd service |
//! | [`features`] | detection of optional kernel features |
//! | [`task`] | spawning Tokio tasks with little generated code |
//! | [`vitals`] | threads and tasks whose failure stops the daemon |
//! | [`schedule`] | CPU scheduling settings for threads |
//! | [`bpf`] | eBPF programs and maps |
//!
//! # Unsafe code
//! This is the only crate that contains `unsafe` code. All other crates forbid it. Within this crate, each module that needs
//! `unsafe` opts in and states the reason.
//!
//! # File descriptors
//! All functions preserve I/O safety (see "I/O Safety" in `std::io`). They borrow a descriptor for the duration of a call (`impl
//! AsFd`), take ownership of it (`OwnedFd`), or share ownership with an operation that outlives the call ([`ring::SharedFd`]). No
//! function stores a raw descriptor without owning it, or closes a descriptor that is still in use.
// These macros panic if the write fails, as it does on a full disk.
#![cfg_attr(not(test), deny(clippy::print_stderr, clippy::print_stdout))]

use std::sync::{Mutex, MutexGuard, PoisonError};

pub mod bpf;
pub mod conntrack;
pub mod descriptor_store;
pub mod dnotify;
pub mod ethtool;
pub mod features;
pub mod icmp;
pub mod ip;
pub mod limits;
pub mod listeners;
pub mod liveness;
pub mod mount;
pub mod neighbor;
pub mod netlink;
pub mod netns;
pub mod nftables;
pub mod packet;
pub mod peer;
pub mod process;
pub mod pty;
pub mod replace;
pub mod ring;
pub mod schedule;
pub mod task;
pub mod tcp;
pub mod text;
pub mod tun;
pub mod udp;
pub mod userns;
pub mod vhost;
pub mod vitals;
pub mod xdp;

/// Locks a mutex and ignores poisoning. Use it only for data that stays valid if a lock holder panics.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
