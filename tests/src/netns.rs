//! Sockets and settings inside a network namespace.
//!
//! A socket stays in the namespace in which it was created. It is therefore created by a short-lived thread
//! that enters the namespace, and then used by the test.

use std::fs;
use std::path::Path;

use vswitch_sys::netns::NetNs;

/// Calls `make` inside the namespace and returns its result.
///
/// # Panics
/// If the namespace cannot be entered, or `make` panics.
pub fn inside<T: Send>(netns: &Path, make: impl FnOnce() -> T + Send) -> T {
    let opened = NetNs::open(netns).unwrap_or_else(|error| panic!("{error}"));
    opened.run(make).unwrap_or_else(|error| panic!("{}: {error}", netns.display()))
}

/// The kernel's default timeout for neighbor resolution, in seconds. On a busy machine, the switch can stall for that long.
pub const NEIGHBOR_S: u32 = 3;

/// Longer timeout for neighbor resolution, in seconds. Tests use it so that any lost packet can be blamed on the switch.
pub const PATIENT_NEIGHBOR_S: u32 = 30;

/// Sets the timeout for neighbor resolution in a namespace. The kernel sends one request per second, and drops the queued packets
/// when the timeout expires (arp(7)).
pub fn set_neighbor_patience(netns: &Path, seconds: u32) {
    inside(netns, || {
        for family in ["ipv4", "ipv6"] {
            let interfaces = fs::read_dir(format!("/proc/sys/net/{family}/neigh"));
            for interface in interfaces.into_iter().flatten().flatten() {
                // The interface may have been removed in the meantime.
                let _ = fs::write(interface.path().join("mcast_solicit"), seconds.to_string());
            }
        }
    });
}
