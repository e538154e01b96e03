//! Layout of the eBPF maps: their types, sizes, keys and values. Numbers are in native byte order.
//!
//! Entries of the port array are updated in place, so a program may see a partial update. The field `network` is a single word,
//! and it determines whether the other fields are valid.
//!
//! After an upgrade, the new daemon identifies the maps by name and size. When the format of a map changes, rename the map so
//! that it is recreated. For NAT connections to survive a change to [`TcpEnds`] or [`NatValue`], the new version must also read
//! the old maps.

use std::mem::offset_of;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use vswitch_proto::id::{MacAddr, PortId, Vni};
use vswitch_proto::wire::ethernet::ETHERTYPE_IPV6;
use vswitch_sys::bpf::{MapKind, MapShape};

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

pub(crate) const MAPS_COUNT: usize = 9;

/// Name, type and dimensions of each eBPF map. The programs refer to a map by its index in this list.
pub(crate) const MAPS: [(&str, MapShape); MAPS_COUNT] = [
    // Interface index (host end or TAP) -> slot of its port.
    ("vswitch_links", shape(MapKind::Hash, 4, 4, 2 * PORTS_MAX)),
    // `endpoint_key` -> slot of the endpoint's port. For wires, `wire_key` -> slot of the port at the other end.
    ("vswitch_macs", shape(MapKind::Hash, ENDPOINT_KEY_BYTES, 4, PORTS_MAX)),
    // Slot -> `PortValue`.
    ("vswitch_ports", shape(MapKind::Array, 4, PORT_VALUE_BYTES, PORTS_MAX)),
    // Slot -> `Counts`, per CPU.
    ("vswitch_counts", shape(MapKind::PerCpuArray, 4, COUNTS_BYTES, PORTS_MAX + 1)),
    // `endpoint_key` (for wires, `wire_key`) -> `RemoteValue` of an endpoint on another host.
    ("vswitch_far", shape(MapKind::Hash, ENDPOINT_KEY_BYTES, REMOTE_VALUE_BYTES, REMOTE_ENDPOINTS_MAX)),
    // Set of the `TcpEnds` of connections whose replies are diverted to a worker.
    ("vswitch_answers", shape(MapKind::Hash, TCP_ENDS_BYTES, 4, REPLIES_MAX)),
    // A single entry with the number of diverted connections.
    ("vswitch_taken", shape(MapKind::Array, 4, 4, 1)),
    // `TcpEnds` of either direction of a NAT connection -> slot of its `NatValue`.
    ("vswitch_flows", shape(MapKind::SparseHash, TCP_ENDS_BYTES, 4, 2 * TRANSLATIONS_MAX)),
    ("vswitch_nat", shape(MapKind::SharedArray, 4, NAT_VALUE_BYTES, TRANSLATIONS_MAX)),
];

/// Index in the flags map of the flag that is set if the nftables relay exists. Each other flag belongs to one port, and is set
/// if the container's interface is known to have no native XDP program. See [`crate::delivery`].
pub(crate) const RELAY_FLAG: u32 = PORTS_MAX;

/// Type and dimensions of the map of delivery flags, which is recreated on every restart.
pub(crate) const FLAGS: MapShape = shape(MapKind::Array, 4, 4, PORTS_MAX + 1);
/// Type and dimensions of the program array for direct delivery, which is recreated on every restart.
pub(crate) const DIRECT: MapShape = shape(MapKind::ProgramArray, 4, 4, 1);

const fn shape(kind: MapKind, key_bytes: u32, value_bytes: u32, entries: u32) -> MapShape {
    MapShape { kind, key_bytes, value_bytes, entries }
}

pub(crate) const ENDPOINT_KEY_BYTES: u32 = 12;
/// Last word of every [`wire_key`]. It does not fit in 16 bits, so a wire key never equals an [`endpoint_key`].
pub(crate) const WIRE_KEY_END: u32 = 1 << 16;
pub(crate) const PORT_VALUE_BYTES: u32 = size_of::<PortValue>() as u32;
pub(crate) const REMOTE_VALUE_BYTES: u32 = size_of::<RemoteValue>() as u32;
pub(crate) const TCP_ENDS_BYTES: u32 = size_of::<TcpEnds>() as u32;
pub(crate) const NAT_VALUE_BYTES: u32 = size_of::<NatValue>() as u32;
pub(crate) const COUNTS_BYTES: u32 = size_of::<Counts>() as u32;

/// Key of an endpoint, see [`endpoint_key`] and [`wire_key`].
pub(crate) type EndpointKey = [u8; ENDPOINT_KEY_BYTES as usize];

/// Concatenates `parts`, whose lengths add up to `BYTES`. This avoids a heap allocation for each new connection.
fn join<const BYTES: usize>(parts: &[&[u8]]) -> [u8; BYTES] {
    let mut joined = [0; BYTES];
    let mut at = 0;
    for part in parts {
        joined[at..at + part.len()].copy_from_slice(part);
        at += part.len();
    }
    joined
}

/// Returns the map key of a registered endpoint. Its three words are the VNI, the first four bytes of the MAC address, and the
/// last two.
pub(crate) fn endpoint_key(network: u32, mac: MacAddr) -> EndpointKey {
    let [a, b, c, d, e, f] = mac.0;
    let mut key = EndpointKey::default();
    key[..4].copy_from_slice(&network.to_ne_bytes());
    key[4..8].copy_from_slice(&[a, b, c, d]);
    key[8..].copy_from_slice(&u32::from(u16::from_ne_bytes([e, f])).to_ne_bytes());
    key
}

/// Returns the map key for finding the receiver of the frames that port `from` sends into a wire. The receiver may be local or
/// remote. The key contains the VNI and the port number, which is never reused. For frames from another host, `from` is
/// [`FAR_END`](crate::FAR_END).
pub(crate) fn wire_key(network: u32, from: PortId) -> EndpointKey {
    let mut key = EndpointKey::default();
    for (word, bytes) in [network, from.0, WIRE_KEY_END].into_iter().zip(key.as_chunks_mut::<4>().0) {
        *bytes = word.to_ne_bytes();
    }
    key
}

/// Map entry that describes a port to the eBPF programs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(C)]
pub(crate) struct PortValue {
    /// Index of this entry in the port array.
    pub slot: u32,
    pub port: u32,
    /// Index of the veth interface whose peer is in the container.
    pub host_end: u32,
    /// Index of the TAP that a worker reads.
    pub tap: u32,
    /// VNI of the port's network, or 0 if all of the port's frames take the slow path. No endpoint has the VNI 0.
    pub network: u32,
    /// Maximum size of an IP packet, in bytes. For a wire to another host, the frame's VLAN tags count toward this limit.
    pub mtu: u32,
    pub mac: [u8; 6],
    /// Restriction on received frames. See [`PortEntry::host_guard`](crate::PortEntry::host_guard).
    pub host_guard: u16,
    /// Registered IPv4 address, or 0.0.0.0 if there is none. Any port may send from the unspecified address (RFC 2131 section
    /// 4.1, RFC 4862 section 5.4).
    pub ipv4: [u8; 4],
    /// VNI of the port's network, or 0 if the port is not configured yet. Unlike `network`, it stays set while the port uses the
    /// slow path. The eBPF programs do not read it.
    pub vni: u32,
    /// Registered IPv6 address, or `::` if there is none.
    pub ipv6: [u8; 16],
    /// If this switch port is part of a wire, the ID of the port at the other end plus 1. Otherwise 0.
    pub wire: u32,
}

impl PortValue {
    pub(crate) fn to_bytes(self) -> Vec<u8> {
        let words = [self.slot, self.port, self.host_end, self.tap, self.network, self.mtu];
        let mut bytes = words.map(u32::to_ne_bytes).concat();
        let guard = self.host_guard.to_ne_bytes();
        let vni = self.vni.to_ne_bytes();
        bytes
            .extend([&self.mac[..], &guard, &self.ipv4, &vni, &self.ipv6, &self.wire.to_ne_bytes()].concat());
        bytes
    }

    /// Decodes a map value. Returns `None` if `bytes` has the wrong length.
    pub(crate) fn from_bytes(bytes: &[u8]) -> Option<PortValue> {
        let bytes: &[u8; PORT_VALUE_BYTES as usize] = bytes.try_into().ok()?;
        let word = |at: usize| bytes[at..].first_chunk().map(|word| u32::from_ne_bytes(*word));
        Some(PortValue {
            slot: word(offset_of!(PortValue, slot))?,
            port: word(offset_of!(PortValue, port))?,
            host_end: word(offset_of!(PortValue, host_end))?,
            tap: word(offset_of!(PortValue, tap))?,
            network: word(offset_of!(PortValue, network))?,
            mtu: word(offset_of!(PortValue, mtu))?,
            mac: *bytes[offset_of!(PortValue, mac)..].first_chunk()?,
            host_guard: u16::from_ne_bytes(*bytes[offset_of!(PortValue, host_guard)..].first_chunk()?),
            ipv4: *bytes[offset_of!(PortValue, ipv4)..].first_chunk()?,
            vni: word(offset_of!(PortValue, vni))?,
            ipv6: *bytes[offset_of!(PortValue, ipv6)..].first_chunk()?,
            wire: word(offset_of!(PortValue, wire))?,
        })
    }

    pub(crate) fn ipv4(&self) -> Option<Ipv4Addr> {
        Some(Ipv4Addr::from(self.ipv4)).filter(|ip| !ip.is_unspecified())
    }

    pub(crate) fn ipv6(&self) -> Option<Ipv6Addr> {
        Some(Ipv6Addr::from(self.ipv6)).filter(|ip| !ip.is_unspecified())
    }
}

/// Flow key: the addresses and ports of one direction of a TCP connection or UDP flow. An IPv4 address occupies the first four
/// bytes of its field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(C)]
pub(crate) struct TcpEnds {
    /// Scope in which the addresses are unique. For packets within a network, this is the VNI. For outbound NAT packets, it is
    /// the container's switch port number. For inbound NAT packets, it is the result of [`from_outside`].
    pub network: u32,
    /// Source and destination port, in network byte order.
    pub ports: [u8; 4],
    pub source: [u8; 16],
    pub destination: [u8; 16],
}

impl TcpEnds {
    pub(crate) fn new(network: u32, source: SocketAddr, destination: SocketAddr) -> TcpEnds {
        let bytes = |ip: IpAddr| {
            let mut bytes = [0; 16];
            match ip {
                IpAddr::V4(ip) => bytes[..4].copy_from_slice(&ip.octets()),
                IpAddr::V6(ip) => bytes = ip.octets(),
            }
            bytes
        };
        let ([a, b], [c, d]) = (source.port().to_be_bytes(), destination.port().to_be_bytes());
        let source = bytes(source.ip());
        let destination = bytes(destination.ip());
        TcpEnds { network, ports: [a, b, c, d], source, destination }
    }

    pub(crate) fn to_bytes(self) -> [u8; TCP_ENDS_BYTES as usize] {
        join(&[&self.network.to_ne_bytes(), &self.ports, &self.source, &self.destination])
    }

    fn from_bytes(bytes: &[u8]) -> Option<TcpEnds> {
        Some(TcpEnds {
            network: u32::from_ne_bytes(*bytes.first_chunk()?),
            ports: *bytes.get(offset_of!(TcpEnds, ports)..)?.first_chunk()?,
            source: *bytes.get(offset_of!(TcpEnds, source)..)?.first_chunk()?,
            destination: *bytes.get(offset_of!(TcpEnds, destination)..)?.first_chunk()?,
        })
    }

    /// Returns the source and destination socket addresses.
    pub(crate) fn addresses(&self, is_ipv6: bool) -> [SocketAddr; 2] {
        let ip = |bytes: [u8; 16]| match bytes {
            [a, b, c, d, ..] if !is_ipv6 => IpAddr::V4(Ipv4Addr::new(a, b, c, d)),
            bytes => IpAddr::V6(bytes.into()),
        };
        let [a, b, c, d] = self.ports;
        let port = |bytes| u16::from_be_bytes(bytes);
        [SocketAddr::new(ip(self.source), port([a, b])), SocketAddr::new(ip(self.destination), port([c, d]))]
    }
}

/// Returns the value of the `network` field in the flow key ([`TcpEnds`]) of inbound NAT packets. It includes the EtherType to
/// distinguish IPv4 from IPv6, and never equals a switch port ID.
pub(crate) const fn from_outside(ethertype: u16) -> u32 {
    0xffff_0000 | ethertype as u32
}

/// Bit that is flipped in the `network` field of [`TcpEnds`] to distinguish UDP flows from TCP connections.
pub(crate) const DATAGRAMS: u32 = 1 << 31;

/// Flag in [`NatValue::kind`]: the programs do not translate the connection's packets, but pass them to the worker or to the
/// host's network stack.
pub(crate) const NOT_OFFLOADED: u32 = 4;

/// Flag in [`DirectionValue::ended`]: a packet arrived on the external interface while the connection was not offloaded.
pub(crate) const SEEN: u32 = 0x100;

/// Map entry that describes a NAT connection to the eBPF programs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(C)]
pub(crate) struct NatValue {
    /// Flow key of the packets that the container sends.
    pub sent_ends: TcpEnds,
    /// Flow key of the packets that the remote peer sends.
    pub received_ends: TcpEnds,
    /// Ethernet header of packets to the container, with two bytes of padding.
    pub ethernet: [u8; 16],
    /// Interface index of the host end of the container's veth pair.
    pub host_end: u32,
    /// Index of the host interface that leads to the remote peer.
    pub uplink: u32,
    /// Maximum size of an IP packet to the remote peer, in bytes.
    pub mtu: u32,
    /// Flags: 1 if the remote peer is a client of a published port, 2 for UDP, and [`NOT_OFFLOADED`].
    pub kind: u32,
    pub sent: DirectionValue,
    pub received: DirectionValue,
}

/// State that the eBPF programs record for one direction of a NAT connection. For UDP flows, the fields after the two counters
/// hold [`DatagramTimes`] instead.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub(crate) struct DirectionValue {
    /// Number of packets. A GSO packet counts as one.
    pub packets: u64,
    /// Number of payload bytes.
    pub bytes: u64,
    /// The last acknowledgment number, in network byte order.
    pub acknowledged: [u8; 4],
    /// The TCP flags FIN and RST if they were seen, plus [`SEEN`].
    pub ended: u32,
    /// Sequence number of the last reset, in network byte order.
    pub reset_at: [u8; 4],
    /// The sequence number after the last FIN. The other side acknowledges the FIN with this number.
    pub finished_at: u32,
}

/// Deadlines for one direction of an offloaded UDP flow, in nanoseconds of the kernel's monotonic clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DatagramTimes {
    /// Time after which one packet must take the slow path to keep the conntrack entry alive. The eBPF program then sets this
    /// field to [`DatagramTimes::TAKEN`].
    pub turn: u64,
    /// Time at which the offload expires, after which all packets take the slow path.
    pub until: u64,
}

impl DatagramTimes {
    /// Value of `turn` after a packet has taken the slow path, until the worker sets the next deadline.
    pub(crate) const TAKEN: u64 = u64::MAX;
}

impl DirectionValue {
    /// Offset in `DirectionValue` at which a UDP flow stores `DatagramTimes::turn`.
    pub(crate) const TURN: usize = offset_of!(DirectionValue, acknowledged);
    /// Offset in `DirectionValue` at which a UDP flow stores `DatagramTimes::until`.
    pub(crate) const UNTIL: usize = offset_of!(DirectionValue, reset_at);

    pub(crate) fn of_datagrams(packets: u64, bytes: u64, times: DatagramTimes) -> DirectionValue {
        let halves = |time: u64| {
            let [a, b, c, d, e, f, g, h] = time.to_ne_bytes();
            ([a, b, c, d], u32::from_ne_bytes([e, f, g, h]))
        };
        let ((acknowledged, ended), (reset_at, finished_at)) = (halves(times.turn), halves(times.until));
        DirectionValue { packets, bytes, acknowledged, ended, reset_at, finished_at }
    }

    pub(crate) fn times(&self) -> DatagramTimes {
        let time = |[a, b, c, d]: [u8; 4], half: u32| {
            let [e, f, g, h] = half.to_ne_bytes();
            u64::from_ne_bytes([a, b, c, d, e, f, g, h])
        };
        DatagramTimes {
            turn: time(self.acknowledged, self.ended),
            until: time(self.reset_at, self.finished_at),
        }
    }

    fn to_bytes(self) -> [u8; size_of::<DirectionValue>()] {
        let packets = self.packets.to_ne_bytes();
        let bytes = self.bytes.to_ne_bytes();
        let ended = self.ended.to_ne_bytes();
        let finished_at = self.finished_at.to_ne_bytes();
        join(&[&packets, &bytes, &self.acknowledged, &ended, &self.reset_at, &finished_at])
    }

    fn from_bytes(bytes: &[u8]) -> Option<DirectionValue> {
        let long = |at: usize| bytes.get(at..)?.first_chunk().map(|long| u64::from_ne_bytes(*long));
        let word = |at: usize| bytes.get(at..)?.first_chunk::<4>().copied();
        Some(DirectionValue {
            packets: long(offset_of!(DirectionValue, packets))?,
            bytes: long(offset_of!(DirectionValue, bytes))?,
            acknowledged: word(offset_of!(DirectionValue, acknowledged))?,
            ended: u32::from_ne_bytes(word(offset_of!(DirectionValue, ended))?),
            reset_at: word(offset_of!(DirectionValue, reset_at))?,
            finished_at: u32::from_ne_bytes(word(offset_of!(DirectionValue, finished_at))?),
        })
    }
}

impl NatValue {
    pub(crate) fn to_bytes(self) -> [u8; NAT_VALUE_BYTES as usize] {
        let [host_end, uplink, mtu, kind] =
            [self.host_end, self.uplink, self.mtu, self.kind].map(u32::to_ne_bytes);
        let sent_ends = self.sent_ends.to_bytes();
        let received_ends = self.received_ends.to_bytes();
        let sent = self.sent.to_bytes();
        let received = self.received.to_bytes();
        join(&[&sent_ends, &received_ends, &self.ethernet, &host_end, &uplink, &mtu, &kind, &sent, &received])
    }

    /// Decodes a map value. Returns `None` if `bytes` has the wrong length.
    pub(crate) fn from_bytes(bytes: &[u8]) -> Option<NatValue> {
        let bytes: &[u8; NAT_VALUE_BYTES as usize] = bytes.try_into().ok()?;
        let word = |at: usize| bytes[at..].first_chunk().map(|word| u32::from_ne_bytes(*word));
        Some(NatValue {
            sent_ends: TcpEnds::from_bytes(&bytes[offset_of!(NatValue, sent_ends)..])?,
            received_ends: TcpEnds::from_bytes(&bytes[offset_of!(NatValue, received_ends)..])?,
            ethernet: *bytes[offset_of!(NatValue, ethernet)..].first_chunk()?,
            host_end: word(offset_of!(NatValue, host_end))?,
            uplink: word(offset_of!(NatValue, uplink))?,
            mtu: word(offset_of!(NatValue, mtu))?,
            kind: word(offset_of!(NatValue, kind))?,
            sent: DirectionValue::from_bytes(&bytes[offset_of!(NatValue, sent)..])?,
            received: DirectionValue::from_bytes(&bytes[offset_of!(NatValue, received)..])?,
        })
    }

    /// Returns whether the connection uses IPv6.
    pub(crate) fn is_ipv6(&self) -> bool {
        self.ethernet[12..14] == ETHERTYPE_IPV6.to_be_bytes()
    }
}

/// Length of the leading part of `struct bpf_tunnel_key`, which holds the VNI and the remote tunnel endpoint.
pub(crate) const TUNNEL_KEY_BYTES: usize = offset_of!(RemoteValue, is_ipv6);

/// Length of the whole `struct bpf_tunnel_key`. Since Linux 6.0, it ends with the local address that the packet was sent to.
pub(crate) const RECEIVED_KEY_BYTES: usize = TUNNEL_KEY_BYTES + 16;

/// Encodes the address of a tunnel endpoint for `struct bpf_tunnel_key`. An IPv4 address is a native-endian `u32` followed by
/// zeros.
pub(crate) fn tunnel_address(ip: IpAddr) -> [u8; 16] {
    match ip {
        IpAddr::V4(ip) => {
            let [a, b, c, d] = u32::from(ip).to_ne_bytes();
            [a, b, c, d, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]
        }
        IpAddr::V6(ip) => ip.octets(),
    }
}

/// BPF_F_TUNINFO_IPV6: the tunnel key holds an IPv6 address.
const IPV6: u32 = 1;
/// BPF_F_DONT_FRAGMENT, which is set because tunnel endpoints must not fragment VXLAN packets (RFC 7348 section 4.3).
const DONT_FRAGMENT: u32 = 4;

/// Returns the `BPF_F_*` flags for sending VXLAN packets.
pub(crate) fn tunnel_flags(is_ipv6: bool) -> u32 {
    if is_ipv6 { DONT_FRAGMENT | IPV6 } else { DONT_FRAGMENT }
}

/// TTL of VXLAN packets, equal to the kernel's default.
const TTL: u8 = 64;

/// Map entry that describes an endpoint on another host to the eBPF programs. It begins with a `struct bpf_tunnel_key`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(C)]
pub(crate) struct RemoteValue {
    /// VNI of the endpoint's network.
    pub tunnel: u32,
    /// Address of the tunnel endpoint, see [`tunnel_address`].
    pub vtep: [u8; 16],
    pub tos: u8,
    pub ttl: u8,
    pub padding: [u8; 2],
    pub label: u32,
    /// 1 if the tunnel endpoint has an IPv6 address, otherwise 0.
    pub is_ipv6: u32,
    /// Registered IPv4 address, as in [`PortValue`].
    pub ipv4: [u8; 4],
    /// `BPF_F_*` flags for `bpf_skb_set_tunnel_key`.
    pub flags: u32,
    /// Registered IPv6 address, as in [`PortValue`].
    pub ipv6: [u8; 16],
    /// Index of the VXLAN device that encapsulates the frames.
    pub device: u32,
    pub end: u32,
}

impl RemoteValue {
    pub(crate) fn new(vni: Vni, remote: &RemoteEndpoint, device: u32) -> RemoteValue {
        let is_ipv6 = u32::from(remote.vtep.is_ipv6());
        RemoteValue {
            tunnel: vni.get(),
            vtep: tunnel_address(remote.vtep),
            tos: 0,
            ttl: TTL,
            padding: [0; 2],
            label: 0,
            is_ipv6,
            ipv4: remote.ipv4.map_or([0; 4], |ip| ip.octets()),
            flags: tunnel_flags(remote.vtep.is_ipv6()),
            ipv6: remote.ipv6.map_or([0; 16], |ip| ip.octets()),
            device,
            end: 0,
        }
    }

    pub(crate) fn to_bytes(self) -> Vec<u8> {
        let word = u32::to_ne_bytes;
        [
            &word(self.tunnel)[..],
            &self.vtep,
            &[self.tos, self.ttl],
            &self.padding,
            &word(self.label),
            &word(self.is_ipv6),
            &self.ipv4,
            &word(self.flags),
            &self.ipv6,
            &word(self.device),
            &word(self.end),
        ]
        .concat()
    }
}

/// The destination and flow hash for sending a probe through the VXLAN device. They are stored in the probe's frame at the offset
/// [`WAY_AT`](vswitch_datapath::frame::probe::WAY_AT).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(C)]
pub(crate) struct ProbeWay {
    pub flow_hash: u32,
    /// Leading part of a `struct bpf_tunnel_key`, with the VNI 0.
    pub tunnel_key: [u8; TUNNEL_KEY_BYTES],
}

impl ProbeWay {
    pub(crate) fn new(vtep: IpAddr, flow_hash: u32) -> ProbeWay {
        let mut tunnel_key = [0; TUNNEL_KEY_BYTES];
        tunnel_key[offset_of!(RemoteValue, vtep)..][..16].copy_from_slice(&tunnel_address(vtep));
        tunnel_key[offset_of!(RemoteValue, ttl)] = TTL;
        ProbeWay { flow_hash, tunnel_key }
    }

    pub(crate) fn to_bytes(self) -> Vec<u8> {
        [&self.flow_hash.to_ne_bytes()[..], &self.tunnel_key].concat()
    }
}

/// Counters for the frames that the eBPF programs forwarded from and to a port. A GSO frame counts as one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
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
        let mut words = [0u64; 4];
        for (at, word) in bytes.as_chunks::<8>().0.iter().enumerate() {
            words[at % 4] = words[at % 4].wrapping_add(u64::from_ne_bytes(*word));
        }
        let [sent_frames, sent_bytes, received_frames, received_bytes] = words;
        Counts { sent_frames, sent_bytes, received_frames, received_bytes }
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
mod tests {
    use super::*;

    /// Returns the size of a type and the offsets of its fields.
    macro_rules! layout {
        ($of:ty: $($field:ident)+) => {
            (size_of::<$of>(), [$(offset_of!($of, $field)),+])
        };
    }

    /// If this test fails, a map's layout has changed and the map must be renamed. See the module documentation.
    #[test]
    fn each_map_has_the_layout_that_its_name_stands_for() {
        let expected = [
            ("vswitch_links", shape(MapKind::Hash, 4, 4, 8192)),
            ("vswitch_macs", shape(MapKind::Hash, 12, 4, 4096)),
            ("vswitch_ports", shape(MapKind::Array, 4, 60, 4096)),
            ("vswitch_counts", shape(MapKind::PerCpuArray, 4, 32, 4097)),
            ("vswitch_far", shape(MapKind::Hash, 12, 64, 16_384)),
            ("vswitch_answers", shape(MapKind::Hash, 40, 4, 16_384)),
            ("vswitch_taken", shape(MapKind::Array, 4, 4, 1)),
            ("vswitch_flows", shape(MapKind::SparseHash, 40, 4, 65_536)),
            ("vswitch_nat", shape(MapKind::SharedArray, 4, 176, 32_768)),
        ];
        assert_eq!(MAPS, expected);
        assert_eq!(
            layout!(PortValue: slot port host_end tap network mtu mac host_guard ipv4 vni ipv6 wire),
            (60, [0, 4, 8, 12, 16, 20, 24, 30, 32, 36, 40, 56])
        );
        assert_eq!(
            layout!(Counts: sent_frames sent_bytes received_frames received_bytes),
            (32, [0, 8, 16, 24])
        );
        assert_eq!(
            layout!(RemoteValue: tunnel vtep tos ttl label is_ipv6 ipv4 flags ipv6 device),
            (64, [0, 4, 20, 21, 24, 28, 32, 36, 40, 56])
        );
        assert_eq!(layout!(TcpEnds: network ports source destination), (40, [0, 4, 8, 24]));
        assert_eq!(
            layout!(NatValue: sent_ends received_ends ethernet host_end uplink mtu kind sent received),
            (176, [0, 40, 80, 96, 100, 104, 108, 112, 144])
        );
        assert_eq!(
            layout!(DirectionValue: packets bytes acknowledged ended reset_at finished_at),
            (32, [0, 8, 16, 20, 24, 28])
        );
        assert_eq!((DirectionValue::TURN, DirectionValue::UNTIL), (16, 24));
    }

    #[test]
    fn bytes_are_where_the_programs_read_them() {
        let value = PortValue {
            slot: 1,
            port: 2,
            host_end: 3,
            tap: 4,
            network: 5,
            mtu: 1500,
            mac: [6, 7, 8, 9, 10, 11],
            host_guard: 14,
            ipv4: [10, 0, 0, 1],
            vni: 12,
            ipv6: [13; 16],
            wire: 15,
        };
        assert_eq!(PortValue::from_bytes(&value.to_bytes()), Some(value));
        assert_eq!(value.to_bytes().len(), size_of::<PortValue>());
        assert_eq!(PortValue::from_bytes(&[0; 3]), None);
    }

    #[test]
    fn counts_of_all_processors_are_summed() {
        let bytes: Vec<u8> = (1..=8u64).flat_map(u64::to_ne_bytes).collect();
        let sum = Counts { sent_frames: 6, sent_bytes: 8, received_frames: 10, received_bytes: 12 };
        assert_eq!(Counts::sum(&bytes), sum);
    }
}
