//! IPv6 settings of an interface that have no netlink message (Documentation/networking/ip-sysctl.rst).
//!
//! As with Docker, an interface without an IPv6 address has IPv6 disabled, so that it joins no multicast groups and accepts
//! no addresses from routers. Beyond that, no interface accepts router advertisements: its addresses and routes are
//! allocated.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::net::Ipv6Addr;
use std::path::Path;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use netlink_packet_route::route::RouteType;
use rtnetlink::{Handle, RouteMessageBuilder};
use vswitch_sys::netns::NetNs;

use super::{NetlinkError, collect};

/// Maximum time to wait for the local routes of new addresses, and the polling interval.
const LOCAL_ROUTE_TIMEOUT: Duration = Duration::from_secs(10);
const LOCAL_ROUTE_POLL: Duration = Duration::from_millis(1);

/// Sets up an interface of the calling thread's network namespace, which should be down. Does nothing without IPv6 in the
/// kernel. Settings that cannot be written, as in a read-only /proc/sys, are logged.
pub(super) fn set_up(interface: &str, has_addresses: bool) {
    // A process in the container may enable IPv6 later, so the first one is set in any case.
    set(interface, "accept_ra", "0");
    if !has_addresses {
        set(interface, "disable_ipv6", "1");
    }
}

/// Waits until the namespace accepts packets for the IPv6 addresses that were just added to it.
///
/// An address that skips duplicate address detection can be bound at once and is never listed as tentative. However, the kernel adds
/// its local route later, from a work queue (`addrconf_dad_work`), and drops packets for the address until then. On a busy machine,
/// that can be after the container has started.
pub(super) async fn wait_until_local(handle: &Handle, addresses: &[IpNet]) {
    let deadline = Instant::now() + LOCAL_ROUTE_TIMEOUT;
    for address in addresses {
        let IpNet::V6(address) = address else { continue };
        while !is_local(handle, address.addr()).await {
            if Instant::now() >= deadline {
                return tracing::warn!(%address, "the kernel has not activated this address yet");
            }
            // This thread serves no other task.
            std::thread::sleep(LOCAL_ROUTE_POLL);
        }
    }
}

async fn is_local(handle: &Handle, address: Ipv6Addr) -> bool {
    let query = RouteMessageBuilder::<Ipv6Addr>::new().destination_prefix(address, 128).build();
    let routes = collect(handle.route().get(query).execute()).await;
    routes.is_ok_and(|routes| routes.iter().any(|route| route.header.kind == RouteType::Local))
}

/// Makes an interface ignore routers, whose routes would be those of its whole namespace.
pub fn ignore_routers(ns: &NetNs, interface: &str) -> Result<(), NetlinkError> {
    ns.run(|| set(interface, "accept_ra", "0")).map_err(NetlinkError::Namespace)
}

fn set(interface: &str, key: &str, value: &str) {
    let path = Path::new("/proc/sys/net/ipv6/conf").join(interface).join(key);
    match write(&path, value) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(%error, path = %path.display(), "an interface keeps its IPv6 setting {key}; it should be {value}");
        }
        _ => {}
    }
}

/// Writes a file that exists. Unlike `std::fs::write`, it creates none.
fn write(path: &Path, value: &str) -> io::Result<()> {
    OpenOptions::new().write(true).open(path)?.write_all(value.as_bytes())
}

/// Disables IPv6 on all interfaces that the calling thread's network namespace will have.
pub(super) fn disable() {
    set("default", "disable_ipv6", "1");
}
