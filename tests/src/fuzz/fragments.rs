//! The first steps of a packet through the NAT gateway: reassembly, and the handling of ICMP errors.
//!
//! The input is a script. Each step begins with a byte whose value modulo 8 selects its kind. The rest of that byte modulo 6 is a
//! port. Lengths and offsets have two bytes, little-endian.
//!
//! | | step | arguments |
//! | --- | --- | --- |
//! | 0-1 | a frame with a virtio-net header | the fields that are not [repaired], length, that many bytes or the rest |
//! | 2 | the same, but it is fragmented and arrives in reverse order | MTU minus 68, then as above |
//! | 3-4 | a fragment | flags (1: more, 2: IPv6, 4: other payload, 8: TCP), ID, offset in units of 8 bytes, length |
//! | 5 | a series of fragments | count modulo 80, step of the ID, step of the offset (one byte), then as above |
//! | 6 | time passes | quarters of a second |
//! | 7 | the port is removed | |

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::{Duration, Instant};

use etherparse::LaxIpSlice;
use vswitch_datapath::frame::Frame;
use vswitch_datapath::frame::packet::{Envelope, Fragment, Packet};
use vswitch_datapath::gateway::fragments::{
    self, HEADERS_MAX, PACKETS_MAX, PACKETS_PER_PORT_MAX, Reassembler, TIMEOUT,
};
use vswitch_datapath::gateway::udp::Datagram;
use vswitch_proto::id::{MacAddr, PortId};

use super::icmp;
use super::packets::{TCP, UDP, repaired, transport_checksum};
use super::script::{Script, pattern};

/// Maximum number of disjoint byte ranges in an incomplete packet.
const RUNS_MAX: usize = 64;

/// Number of packets after which a script ends.
const SCRIPT_PACKETS_MAX: usize = 256;

/// Runs a script. Reassembly must agree with a naive model, including its limits. Each packet also passes the checks in `icmp`.
pub fn icmp_and_fragments(data: &[u8]) {
    let mut world =
        World { reassembler: Reassembler::default(), model: Vec::new(), now: Instant::now(), packets: 0 };
    let mut script = Script(data);
    while world.packets < SCRIPT_PACKETS_MAX && world.step(&mut script).is_some() {}
}

struct World {
    reassembler: Reassembler,
    /// The incomplete packets, oldest first.
    model: Vec<Incomplete>,
    now: Instant,
    packets: usize,
}

impl World {
    fn step(&mut self, script: &mut Script<'_>) -> Option<()> {
        let first = script.byte()?;
        let port = PortId((first / 8 % 6).into());
        match first % 8 {
            0 | 1 => self.receive(port, &read_frame(script)?),
            2 => {
                let mtu = 68 + usize::from(script.byte()?);
                self.receive_in_parts(port, &read_frame(script)?, mtu);
            }
            3 | 4 => self.series(port, script, [1, 0, 0])?,
            5 => {
                let steps = [script.byte()? % 80, script.byte()?, script.byte()?];
                self.series(port, script, steps)?;
            }
            6 => self.now += Duration::from_millis(250) * script.byte()?.into(),
            _ => {
                self.reassembler.forget(port);
                self.model.retain(|incomplete| incomplete.key.port != port);
            }
        }
        Some(())
    }

    fn series(&mut self, port: PortId, script: &mut Script<'_>, steps: [u8; 3]) -> Option<()> {
        let [count, id_step, offset_step] = steps.map(usize::from);
        let flags = script.byte()?;
        let id = usize::from(script.byte()?);
        let offset = usize::from(script.u16()?);
        let length = usize::from(script.u16()?).min(65_535 - 20);

        let protocol = if flags & 8 == 0 { UDP } else { TCP };
        let (source, destination) = if flags & 2 == 0 {
            (Ipv4Addr::new(172, 17, 0, 2).into(), Ipv4Addr::new(192, 0, 2, 9).into())
        } else {
            let source = Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 2);
            (source.into(), Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 9).into())
        };
        let ends = Envelope { gateway: MacAddr([2; 6]), container: MacAddr([4; 6]), source, destination };

        for nth in 0..count {
            let id = (id + nth * id_step) as u32;
            let offset = (offset + nth * offset_step) * 8 % 65_536;
            let payload = pattern(offset + id as usize + usize::from(flags & 4), length);
            self.receive(
                port,
                &frame_of(&ends, protocol, Fragment { id, offset, more: flags & 1 != 0 }, &payload),
            );
        }
        Some(())
    }

    fn receive_in_parts(&mut self, port: PortId, raw: &[u8], mtu: usize) {
        let Ok(frame) = Frame::parse(raw) else { return };
        let Some(packet) = Packet::parse(&frame) else { return };
        check_split_udp(&frame, &packet, mtu);

        let Packet { mac, source, destination, protocol, transport, .. } = packet;
        let ends = Envelope { gateway: mac, container: frame.ethernet().destination(), source, destination };
        let parts: Vec<_> = fragments::parts(&ends, transport.len(), mtu, 1).collect();
        for (fragment, range) in parts.into_iter().rev() {
            self.receive(port, &frame_of(&ends, protocol, fragment, &transport[range]));
        }
    }

    fn receive(&mut self, port: PortId, raw: &[u8]) {
        let Ok(frame) = Frame::parse(raw) else { return };
        let Some(packet) = Packet::parse(&frame) else { return };
        self.packets += 1;
        // No two packets have the same age, so that the model knows which one is evicted.
        self.now += Duration::from_micros(1);

        let expected = match packet.fragment {
            None | Some(Fragment { offset: 0, more: false, .. }) => {
                Expected::Whole(packet.transport.to_vec())
            }
            Some(fragment) => self.predict(port, &packet, fragment),
        };
        match (self.reassembler.take(port, &packet, self.now), expected) {
            (Err(_), Expected::Dropped) | (Ok(None), Expected::Kept) => icmp::check(&packet),
            (Ok(Some(whole)), Expected::Whole(transport)) => {
                assert!(whole.transport == transport, "the payload differs");
                assert!(whole.bytes.ends_with(whole.transport) && whole.fragment.is_none());
                assert_eq!((Key::of(port, &whole, 0), whole.mac), (Key::of(port, &packet, 0), packet.mac));
                icmp::check(&whole);
            }
            (taken, expected) => panic!("got {taken:?}, but expected {expected:?}"),
        }
    }

    /// Adds a fragment to the model.
    fn predict(&mut self, port: PortId, packet: &Packet<'_>, fragment: Fragment) -> Expected {
        self.model.retain(|incomplete| self.now - incomplete.began <= TIMEOUT);
        let key = Key::of(port, packet, fragment.id);
        let known = self.model.iter().position(|incomplete| incomplete.key == key);
        let index = known.unwrap_or_else(|| self.begin(key));

        let incomplete = &mut self.model[index];
        incomplete.is_void = incomplete.is_void || !incomplete.add(fragment, packet.transport);
        if incomplete.is_void {
            return Expected::Dropped;
        }
        if incomplete.total_bytes != Some(incomplete.parts.values().map(Vec::len).sum()) {
            return Expected::Kept;
        }

        let parts: Vec<_> = self.model.remove(index).parts.into_values().collect();
        Expected::Whole(parts.concat())
    }

    /// Adds a packet to the model, evicting another if a limit is reached, and returns its index.
    fn begin(&mut self, key: Key) -> usize {
        let own: Vec<_> = (0..self.model.len()).filter(|at| self.model[*at].key.port == key.port).collect();
        if own.len() == PACKETS_PER_PORT_MAX {
            self.model.remove(own[0]);
        } else if self.model.len() == PACKETS_MAX {
            self.model.remove(0);
        }

        self.model.push(Incomplete {
            key,
            began: self.now,
            parts: BTreeMap::new(),
            total_bytes: None,
            is_void: false,
        });
        self.model.len() - 1
    }
}

fn read_frame(script: &mut Script<'_>) -> Option<Vec<u8>> {
    let keep = script.byte()?;
    let length = script.u16()?.into();
    Some(repaired(script.bytes(length), keep))
}

fn frame_of(ends: &Envelope, protocol: u8, fragment: Fragment, payload: &[u8]) -> Vec<u8> {
    let mut headers = [0; HEADERS_MAX];
    let length = fragments::write_headers(ends, protocol, fragment, payload.len(), &mut headers);
    [&headers[..length], payload].concat()
}

/// Checks that the fragments of a UDP frame fit into the MTU, and that they reassemble to datagrams with the frame's payload.
fn check_split_udp(frame: &Frame<'_>, packet: &Packet<'_>, mtu: usize) {
    let mut reassembler = Reassembler::default();
    let now = Instant::now();
    let mut payload = Vec::new();
    let split = fragments::split_udp(frame, mtu, &mut 0, |part| {
        let ip = part.ethernet().payload();
        assert!(ip.len() <= mtu && matches!(LaxIpSlice::from_slice(ip), Ok((_, None))));
        if packet.fragment.is_some() {
            return;
        }

        let part = Packet::parse(part).expect("it is IP");
        if let Some(whole) = reassembler.take(PortId(0), &part, now).expect("the fragments are consistent") {
            assert_eq!(transport_checksum(whole.source, whole.destination, UDP, whole.transport), 0);
            payload.extend_from_slice(&whole.transport[8..]);
        }
    });

    if split.is_some() && packet.fragment.is_none() {
        assert_eq!(Some(&payload[..]), Datagram::parse(packet).map(|datagram| datagram.payload));
    }
}

#[derive(Debug)]
enum Expected {
    Dropped,
    Kept,
    Whole(Vec<u8>),
}

#[derive(Debug, Clone, Copy, PartialEq)]
struct Key {
    port: PortId,
    source: IpAddr,
    destination: IpAddr,
    protocol: u8,
    id: u32,
}

impl Key {
    fn of(port: PortId, packet: &Packet<'_>, id: u32) -> Key {
        Key { port, source: packet.source, destination: packet.destination, protocol: packet.protocol, id }
    }
}

struct Incomplete {
    key: Key,
    began: Instant,
    /// The payload of each fragment, by offset. No two overlap.
    parts: BTreeMap<usize, Vec<u8>>,
    total_bytes: Option<usize>,
    is_void: bool,
}

impl Incomplete {
    /// Adds a fragment, and returns whether the packet is still valid.
    fn add(&mut self, fragment: Fragment, payload: &[u8]) -> bool {
        let start = fragment.offset;
        let end = start + payload.len();
        let bytes_max = if self.key.source.is_ipv4() { 65_535 - 20 } else { 65_535 };
        if payload.is_empty() || end > bytes_max || fragment.more && !end.is_multiple_of(8) {
            return false;
        }
        if !fragment.more && *self.total_bytes.get_or_insert(end) != end {
            return false;
        }

        // A fragment must be either entirely new, or a copy of bytes that have already arrived.
        let mut known = Vec::new();
        for (&at, part) in self.parts.range(..end) {
            known
                .extend_from_slice(&part[start.saturating_sub(at).min(part.len())..part.len().min(end - at)]);
        }
        if known.is_empty() {
            self.parts.insert(start, payload.to_vec());
        } else if known != payload {
            return false;
        }

        let mut runs = 0;
        let mut last_end = None;
        for (&at, part) in &self.parts {
            runs += usize::from(last_end != Some(at));
            last_end = Some(at + part.len());
        }
        runs <= RUNS_MAX && (self.total_bytes.is_none() || last_end <= self.total_bytes)
    }
}
