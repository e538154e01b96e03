//! The paths between this node and the others: its tunnels, their keys, and the probes that test them.

pub mod encryption;
pub mod peers;
pub mod tunnels;
pub mod underlay_probe;
