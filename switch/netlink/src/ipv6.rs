//! Per-interface IPv6 settings that must be set through sysctl rather than netlink (Documentation/networking/ip-sysctl.rst).
//!
//! As with Docker, IPv6 is disabled on an interface without an IPv6 address, so that the interface joins no multicast groups and
//! accepts no addresses from routers. In addition, router advertisements are ignored, because vswitch assigns the addresses
//! and routes. Interfaces on a LAN are the exception ([`accept_routers`]).

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::net::Ipv6Addr;
use std::path::Path;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use netlink_packet_route::route::RouteType;
use rtnetlink::Handle;
use vswitch_sys::netns::NetNs;

use super::{NetlinkError, look_up_route};

/// Maximum total time to wait for the kernel to add the local routes of an interface's new IPv6 addresses.
const LOCAL_ROUTE_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between checks for the local route of a new IPv6 address.
const LOCAL_ROUTE_POLL: Duration = Duration::from_millis(1);

/// Applies the IPv6 settings to an interface in the calling thread's network namespace. The interface should be down. Does
/// nothing if the kernel lacks IPv6. Settings that cannot be written, for example because /proc/sys is read-only, are logged.
pub(super) fn set_up(interface: &str, has_addresses: bool) {
    // Always clear `accept_ra`, because a process in the container may enable IPv6 later.
    set(interface, "accept_ra", "0");
    if !has_addresses {
        set(interface, "disable_ipv6", "1");
    }
}

/// Keeps the kernel from giving an interface in the calling thread's namespace any IPv6 address, even a link-local one. If `enables`
/// is true, the interface carries IPv6 even if the namespace disables it for new interfaces.
pub(super) fn without_addresses(interface: &str, enables: bool) {
    set(interface, "accept_ra", "0");
    set(interface, "addr_gen_mode", "1");
    if enables {
        set(interface, "disable_ipv6", "0");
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
            // Blocking is fine, because this thread runs no other task.
            std::thread::sleep(LOCAL_ROUTE_POLL);
        }
    }
}

async fn is_local(handle: &Handle, address: Ipv6Addr) -> bool {
    let routes = look_up_route(handle, None, address.into()).await;
    routes.is_ok_and(|routes| routes.iter().any(|route| route.header.kind == RouteType::Local))
}

/// Disables router advertisements on an interface. Advertised routes would affect the whole namespace.
pub fn ignore_routers(ns: &NetNs, interface: &str) -> Result<(), NetlinkError> {
    ns.run(|| set(interface, "accept_ra", "0")).map_err(NetlinkError::Namespace)
}

/// Lets an interface configure its IPv6 addresses and routes from router advertisements (SLAAC). This includes routes to prefixes of
/// up to 64 bits, which Thread border routers advertise for Matter devices.
pub fn accept_routers(ns: &NetNs, interface: &str) -> Result<(), NetlinkError> {
    let settings = [("accept_ra", "1"), ("accept_ra_rt_info_max_plen", "64"), ("disable_ipv6", "0")];
    ns.run(|| settings.into_iter().for_each(|(key, value)| set(interface, key, value)))
        .map_err(NetlinkError::Namespace)
}

/// Enables IPv6 on an interface, even if the namespace disables it for new interfaces.
pub fn enable_ipv6(ns: &NetNs, interface: &str) -> Result<(), NetlinkError> {
    ns.run(|| set(interface, "disable_ipv6", "0")).map_err(NetlinkError::Namespace)
}

fn set(interface: &str, key: &str, value: &str) {
    let path = Path::new("/proc/sys/net/ipv6/conf").join(interface).join(key);
    match write(&path, value) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(%error, path = %path.display(), "cannot set the IPv6 sysctl {key} to {value} on an interface");
        }
        _ => {}
    }
}

/// Writes to an existing file. Unlike `std::fs::write`, it never creates the file.
fn write(path: &Path, value: &str) -> io::Result<()> {
    OpenOptions::new().write(true).open(path)?.write_all(value.as_bytes())
}

/// Disables IPv6 on all interfaces created later in the calling thread's network namespace.
pub(super) fn disable() {
    set("default", "disable_ipv6", "1");
}
