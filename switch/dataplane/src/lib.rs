//! Moves frames between TAPs and tunnels, as `vswitch-datapath` decides.
//!
//! 1. [`worker`]: the data loop, one thread per worker.
//! 2. [`tap`] and [`underlay`]: where frames come from and go to; [`netlink`]: the interfaces, addresses and routes there.
//! 3. [`publish`]: one writer of tables, many readers.
//! 4. [`counters`]: what the workers count, summed when read; [`drop_notes`] and [`probe_notes`]: single frames.
//! 5. [`host_policy`]: whether flows may bypass the host's firewall and routing.
#![forbid(unsafe_code)]

pub mod counters;
pub mod drop_notes;
pub mod host_policy;
pub mod netlink;
pub mod probe_notes;
pub mod publish;
pub mod tap;
pub mod underlay;
pub mod worker;
