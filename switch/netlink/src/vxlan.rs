//! The kernel's VXLAN device.

use std::os::fd::{AsFd, AsRawFd};

use netlink_packet_route::link::InfoVxlan;
use rtnetlink::{LinkMessageBuilder, LinkVxlan};

use super::{NetlinkError, request, visit};
use vswitch_sys::netns::NetNs;

/// Range of UDP source ports for outgoing packets. It includes the range that the workers use.
const SOURCE_PORTS: (u16, u16) = (49_152, vswitch_proto::wire::vxlan::SOURCE_PORTS_END);

/// Creates a VXLAN device in `ns` and brings it up. The device runs in external (collect metadata) mode: eBPF programs set the
/// VNI and tunnel endpoint of each sent frame, and read them from each received frame. Encapsulated packets are sent and received
/// in the namespace `underlay`, on UDP port `port`.
///
/// # Errors
/// EEXIST if the name is in use, EADDRINUSE if the port is in use.
pub fn add_vxlan(underlay: &NetNs, ns: &NetNs, name: &str, port: u16) -> Result<(), NetlinkError> {
    visit(underlay, async |handle| {
        let device = LinkMessageBuilder::<LinkVxlan>::new(name)
            .port(port)
            .append_info_data(InfoVxlan::CollectMetadata(true))
            .append_info_data(InfoVxlan::Learning(false))
            .port_range(SOURCE_PORTS.0, SOURCE_PORTS.1)
            // RFC 7348 section 4.1: packets without a checksum are accepted.
            .append_info_data(InfoVxlan::UdpZeroCsumRx(true));
        let device = device.setns_by_fd(ns.as_fd().as_raw_fd()).up().build();
        let made = handle.link().add(device).execute().await;
        made.map_err(request(|| format!("creating the VXLAN device for UDP port {port}")))
    })
}
