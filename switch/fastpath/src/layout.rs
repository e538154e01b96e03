//! The keys and values of the eBPF maps, and the other data that the daemon shares with the programs. `bpf/maps.h` defines them
//! in C and describes each field. The tests in `layout/tests.rs` compare the two definitions. Byte arrays are in network byte
//! order, and numbers are in native byte order.
//!
//! Entries of the port array are updated in place, so a program may see a partial update. The field `network` is a single word,
//! and it determines whether the other fields are valid.
//!
//! After an upgrade, the new daemon identifies the maps by name and size. When the format of a map changes, rename the map in
//! `maps.rs` so that it is recreated. For NAT connections to survive a change to [`FlowKey`] or [`NatValue`], the new version
//! must also read the old maps.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use vswitch_proto::id::{MacAddr, PortId, Vni};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, transmute};

use crate::RemoteEndpoint;

/// Maximum number of ports on the fast path. Additional ports use the slow path.
pub const PORTS_MAX: u32 = 4096;

/// Maximum number of endpoints on other hosts that the fast path knows. Frames to additional endpoints use the slow path.
pub const REMOTE_ENDPOINTS_MAX: u32 = 16_384;

/// Maximum number of connections whose replies are diverted to workers.
pub const REPLIES_MAX: u32 = 16_384;

/// Maximum number of connections that use kernel NAT. Additional connections are proxied through host sockets.
pub const TRANSLATIONS_MAX: u32 = 32_768;

/// Index of this host's VXLAN counters in the counter map. It follows the indexes of the ports.
pub(crate) const TUNNEL_SLOT: u32 = PORTS_MAX;

/// Index in the flags map of the flag that is set if the nftables relay exists. Each other flag belongs to one port, and is set
/// if the container's interface is known to have no native XDP program. See [`crate::delivery`].
pub(crate) const RELAY_FLAG: u32 = PORTS_MAX;

/// Maximum number of TAPs over which frames from tunnels are spread.
pub(crate) const TUNNEL_TAPS_MAX: usize = 1024;

/// Parameters of a program, which are fixed when it is loaded (`struct settings`).
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub(crate) struct Settings {
    pub local_vtep: [u8; 16],
    pub is_ipv6: u32,
    pub vxlan_device: u32,
    pub nat_link: u32,
    pub hold: u32,
    pub omitted_check: u32,
    pub tap_count: u32,
    pub taps: [u32; TUNNEL_TAPS_MAX],
    pub lan: LanSettings,
}

/// Parameters of the programs that connect one network to its parent interface (`struct lan_settings`).
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub(crate) struct LanSettings {
    pub vni: u32,
    pub mode: u32,
    pub pair: u32,
    pub parent: u32,
    pub parent_mac: [u8; 6],
    pub vlan: u16,
}

/// Maximum number of endpoints in all networks that have a LAN port on one host.
pub(crate) const LAN_MEMBERS_MAX: u32 = 16_384;
/// Value of `PortValue::lan` for a container whose network has a LAN port on this host.
pub(crate) const LAN_MEMBER: u16 = 1;
/// Value of `PortValue::lan` for the LAN port.
pub(crate) const LAN_PORT: u16 = 2;
/// Value of `EndpointKey::is_wire` in the key of a network's LAN port.
pub(crate) const LAN_KEY: u16 = 2;

impl Default for Settings {
    fn default() -> Settings {
        Settings::new_zeroed()
    }
}

impl Settings {
    /// Returns the parameters of the tunnel programs. See [`FastPath::attach_tunnel`](crate::FastPath::attach_tunnel).
    pub(crate) fn of_tunnel(vxlan_device: u32, local: IpAddr, taps: &[u32]) -> Settings {
        Settings {
            local_vtep: tunnel_address(local),
            is_ipv6: local.is_ipv6().into(),
            vxlan_device,
            tap_count: taps.len().min(TUNNEL_TAPS_MAX) as u32,
            taps: std::array::from_fn(|index| taps.get(index).copied().unwrap_or(0)),
            ..Settings::default()
        }
    }
}

/// Names the receiver of a frame within one network (`struct endpoint_key`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub(crate) struct EndpointKey {
    vni: u32,
    id: [u8; 6],
    is_wire: u16,
}

/// Returns the map key of a registered endpoint.
pub(crate) fn endpoint_key(vni: u32, mac: MacAddr) -> EndpointKey {
    EndpointKey { vni, id: mac.0, is_wire: 0 }
}

/// Returns the map key for finding the receiver of the frames that port `from` sends into a wire. The receiver may be local or
/// remote. For frames from another host, `from` is [`FAR_END`](crate::FAR_END).
pub(crate) fn wire_key(vni: u32, from: PortId) -> EndpointKey {
    let [a, b, c, d] = from.0.to_ne_bytes();
    EndpointKey { vni, id: [a, b, c, d, 0, 0], is_wire: 1 }
}

/// Returns the key of a network's LAN port.
pub(crate) fn lan_key(vni: u32) -> EndpointKey {
    EndpointKey { vni, id: [0; 6], is_wire: LAN_KEY }
}

/// The container's interface at one end of a wire (`struct wire_end`).
#[derive(Debug, Clone, Copy, Default, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub(crate) struct WireEndValue {
    pub socket: u64,
    pub index: u32,
    pub mtu: u32,
    pub mac: [u8; 6],
    pub padding: u16,
}

/// A switch port on this host (`struct port`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub(crate) struct PortValue {
    pub slot: u16,
    pub lan: u16,
    pub port: u32,
    pub host_end: u32,
    pub tap: u32,
    pub network: u32,
    /// Maximum size of an IP packet, in bytes. For a wire to another host, the frame's VLAN tags count toward this limit.
    pub mtu: u32,
    pub mac: [u8; 6],
    pub host_guard: u16,
    /// Registered IPv4 address, or 0.0.0.0 if there is none. Any port may send from the unspecified address (RFC 2131 section
    /// 4.1, RFC 4862 section 5.4).
    pub ipv4: [u8; 4],
    /// VNI of the port's network, or 0 if the port is not configured yet. Unlike `network`, it stays set while the port uses the
    /// slow path.
    pub vni: u32,
    pub ipv6: [u8; 16],
    pub wire: u32,
}

/// One direction of a TCP connection or UDP flow (`struct flow_key`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub(crate) struct FlowKey {
    /// Scope in which the addresses are unique. For packets within a network, this is the VNI. For outbound NAT packets, it is
    /// the container's switch port number. For inbound NAT packets, it is the result of [`inbound_scope`].
    pub scope: u32,
    source_port: [u8; 2],
    destination_port: [u8; 2],
    source: [u8; 16],
    destination: [u8; 16],
}

impl FlowKey {
    pub(crate) fn new(scope: u32, source: SocketAddr, destination: SocketAddr) -> FlowKey {
        let bytes = |ip: IpAddr| match ip {
            IpAddr::V4(ip) => transmute!([ip.octets(), [0; 4], [0; 4], [0; 4]]),
            IpAddr::V6(ip) => ip.octets(),
        };
        FlowKey {
            scope,
            source_port: source.port().to_be_bytes(),
            destination_port: destination.port().to_be_bytes(),
            source: bytes(source.ip()),
            destination: bytes(destination.ip()),
        }
    }

    /// Returns the source and destination socket addresses.
    pub(crate) fn addresses(&self, is_ipv6: bool) -> [SocketAddr; 2] {
        let ip = |bytes: [u8; 16]| match bytes {
            [a, b, c, d, ..] if !is_ipv6 => IpAddr::V4(Ipv4Addr::new(a, b, c, d)),
            bytes => IpAddr::V6(bytes.into()),
        };
        [(self.source, self.source_port), (self.destination, self.destination_port)]
            .map(|(address, port)| SocketAddr::new(ip(address), u16::from_be_bytes(port)))
    }
}

/// Returns the scope in the flow key of inbound NAT packets. It includes the EtherType to distinguish IPv4 from IPv6, and never
/// equals a switch port ID.
pub(crate) const fn inbound_scope(ethertype: u16) -> u32 {
    0xffff_0000 | ethertype as u32
}

/// Bit that is flipped in [`FlowKey::scope`] to distinguish UDP flows from TCP connections.
pub(crate) const UDP_SCOPE: u32 = 1 << 31;

/// Flag in [`NatValue::flags`]: the programs do not translate the connection's packets, but pass them to the worker or to the
/// host's network stack.
pub(crate) const NOT_OFFLOADED: u32 = 4;

/// Flag in [`DirectionValue::ended`]: a packet arrived on the external interface while the connection was not offloaded.
pub(crate) const SEEN: u32 = 0x100;

/// A NAT connection (`struct nat_entry`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub(crate) struct NatValue {
    pub outbound: FlowKey,
    pub inbound: FlowKey,
    pub container_mac: [u8; 6],
    pub gateway_mac: [u8; 6],
    pub ethertype: [u8; 2],
    pub padding: u16,
    pub host_end: u32,
    pub uplink: u32,
    pub mtu: u32,
    /// Flags: 1 if the remote peer is a client of a published port, 2 for UDP, and [`NOT_OFFLOADED`].
    pub flags: u32,
    pub sent: DirectionValue,
    pub received: DirectionValue,
}

/// State of one direction of a TCP connection (`struct direction`). A UDP flow stores a [`UdpDirection`] in its place.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub(crate) struct DirectionValue {
    pub packets: u64,
    pub bytes: u64,
    pub acknowledged: [u8; 4],
    pub ended: u32,
    pub reset_at: [u8; 4],
    pub finished_at: u32,
}

/// State of one direction of a UDP flow, which is the other variant of `struct direction`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub(crate) struct UdpDirection {
    pub packets: u64,
    pub bytes: u64,
    /// Time after which one packet must take the slow path. The program then sets this field to `u64::MAX`.
    pub keepalive_at: u64,
    pub expires_at: u64,
}

/// The VNI and the remote tunnel endpoint of a VXLAN packet (`struct tunnel_key`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub(crate) struct TunnelKey {
    vni: u32,
    pub vtep: [u8; 16],
    tos: u8,
    ttl: u8,
    padding: u16,
    label: u32,
}

impl TunnelKey {
    pub(crate) fn new(vni: u32, vtep: IpAddr) -> TunnelKey {
        /// TTL of VXLAN packets, equal to the kernel's default.
        const TTL: u8 = 64;
        TunnelKey { vni, vtep: tunnel_address(vtep), ttl: TTL, ..TunnelKey::default() }
    }
}

/// Encodes the address of a tunnel endpoint. An IPv4 address is a native-endian `u32` followed by zeros.
fn tunnel_address(ip: IpAddr) -> [u8; 16] {
    match ip {
        IpAddr::V4(ip) => transmute!([u32::from(ip), 0, 0, 0]),
        IpAddr::V6(ip) => ip.octets(),
    }
}

/// An endpoint on another host (`struct remote_endpoint`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub(crate) struct RemoteValue {
    pub tunnel: TunnelKey,
    is_ipv6: u32,
    ipv4: [u8; 4],
    flags: u32,
    ipv6: [u8; 16],
    device: u32,
    padding: u32,
}

impl RemoteValue {
    pub(crate) fn new(vni: Vni, remote: &RemoteEndpoint, device: u32) -> RemoteValue {
        /// BPF_F_TUNINFO_IPV6: the tunnel key holds an IPv6 address.
        const IPV6: u32 = 1;
        /// BPF_F_DONT_FRAGMENT, because tunnel endpoints must not fragment VXLAN packets (RFC 7348 section 4.3).
        const DONT_FRAGMENT: u32 = 4;
        RemoteValue {
            tunnel: TunnelKey::new(vni.get(), remote.vtep),
            is_ipv6: remote.vtep.is_ipv6().into(),
            ipv4: remote.ipv4.map_or([0; 4], |ip| ip.octets()),
            flags: if remote.vtep.is_ipv6() { DONT_FRAGMENT | IPV6 } else { DONT_FRAGMENT },
            ipv6: remote.ipv6.map_or([0; 16], |ip| ip.octets()),
            device,
            padding: 0,
        }
    }
}

/// The destination and flow hash that a probe contains for the VXLAN device (`struct probe_route`).
#[derive(IntoBytes, Immutable)]
#[repr(C)]
pub(crate) struct ProbeRoute {
    pub flow_hash: u32,
    pub tunnel: TunnelKey,
}

/// The start of a record in a worker's queue, which a packet follows (`struct record_header`).
#[derive(FromBytes)]
#[repr(C)]
pub(crate) struct RecordHeader {
    pub socket: u64,
    pub length: u32,
    pub interface: u32,
}

/// Counters for the frames that the eBPF programs forwarded from and to a port. A GSO frame counts as one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub struct Counts {
    pub sent_frames: u64,
    pub sent_bytes: u64,
    pub received_frames: u64,
    pub received_bytes: u64,
}

impl Counts {
    /// Sums the per-CPU values of a map entry.
    pub(crate) fn sum(bytes: &[u8]) -> Counts {
        let mut sum = Counts::default();
        bytes
            .chunks(size_of::<Counts>())
            .flat_map(Counts::read_from_bytes)
            .for_each(|counts| sum.add(counts));
        sum
    }

    /// Adds the counters of another port.
    pub fn add(&mut self, other: Counts) {
        self.sent_frames += other.sent_frames;
        self.sent_bytes += other.sent_bytes;
        self.received_frames += other.received_frames;
        self.received_bytes += other.received_bytes;
    }
}

#[cfg(test)]
mod tests;
