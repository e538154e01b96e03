//! Moves frames between ports, tunnels and the NAT gateway. The forwarding decisions come from `vswitch-datapath`.
//!
//! 1. [`worker`]: the forwarding loop, with one thread per worker.
//! 2. [`tap`], [`vm`], [`xdp`] and [`underlay`]: the devices and sockets that carry frames.
//! 3. [`counters`]: per-worker counters, summed when read. [`drop_samples`] and [`probe_log`] record individual frames.
#![forbid(unsafe_code)]
// These macros panic if the write fails, as it does on a full disk.
#![cfg_attr(not(test), deny(clippy::print_stderr, clippy::print_stdout))]

pub mod counters;
pub mod drop_samples;
pub mod probe_log;
pub mod tap;
pub mod underlay;
pub mod vm;
pub mod worker;
pub mod xdp;
