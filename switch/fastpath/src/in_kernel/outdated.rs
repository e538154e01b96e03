//! Tests the detection of map entries that differ from the desired state of a port or endpoint.

use vswitch_proto::id::{MacAddr, PortId};

use super::fabric::{Fabric, port};
use crate::{PortEntry, RemoteEndpoint, RemoteName};

#[test]
fn entries_that_the_kernel_does_not_have_are_found() {
    const DEVICE: u32 = 7;
    let mut fabric = Fabric::without(None);
    let own = port(1, 100, 1500);
    fabric.add(1, own);
    let entry = |port| {
        [(PortId(1), PortEntry { port, is_slow: false, host_guard: 0, other_end: None, has_lan: false })]
    };
    assert_eq!(fabric.fast.find_outdated(&entry(own)).unwrap(), []);
    assert_eq!(fabric.fast.find_outdated(&entry(port(2, 100, 1500))).unwrap(), [PortId(1)]);

    let remote = RemoteEndpoint { vtep: [10, 8, 0, 2].into(), ipv4: own.ipv4, ipv6: None };
    let endpoints = [((own.vni, RemoteName::Mac(MacAddr([2; 6]))), remote)];
    assert!(!fabric.fast.has_remote_endpoints(&endpoints, DEVICE).unwrap());
    fabric.fast.set_remote_endpoints(&endpoints, DEVICE).unwrap();
    assert!(fabric.fast.has_remote_endpoints(&endpoints, DEVICE).unwrap());
    assert!(!fabric.fast.has_remote_endpoints(&[], DEVICE).unwrap());
}
