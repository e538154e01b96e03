//! Generates traffic and commands from a seed. Each property of a flow is drawn independently of the others.

use std::fmt;

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{Rng, RngExt, SeedableRng};
use vswitch_sys::features::kernel_version;

use super::commands::RECIPES;
use super::site::{PORTS, Topology};

/// Maximum number of packets in a burst, after segmentation and fragmentation. They fit into the largest socket buffer that an
/// unprivileged daemon gets by default.
const BURST_PACKETS_MAX: usize = 150;

/// Maximum size of a burst of pings. The kernel sends its replies from a socket with a small, fixed buffer.
const PING_BYTES_MAX: usize = 48_000;

/// Length of the IP options or the extension header.
pub const OPTIONS_BYTES: usize = 8;

/// Byte patterns that resemble the headers that the switch inspects.
const HEADER_PATTERNS: &[&[u8]] = &[
    &[0, 67, 0, 68],              // the ports of a DHCP reply
    &[2, 0x23, 2, 0x22],          // the ports of a DHCPv6 reply
    &[0, 53],                     // the DNS port
    &[0x12, 0xb5],                // the VXLAN port
    &[134, 0, 0, 0],              // a router advertisement
    &[136, 0, 0, 0],              // a neighbor advertisement
    &[0x45, 0, 0, 20],            // an IPv4 header
    &[0x81, 0, 0, 5],             // a VLAN tag
    &[0x08, 0x06],                // the EtherType of ARP
    &[8, 0, 0, 0, 0, 0x10, 1, 0], // a VXLAN header
    &[6, 0, 0xc2, 4, 0, 1, 0, 0], // the jumbo header of BIG TCP
];

/// An endless sequence of steps.
pub struct Scenario {
    pub link: Link,
    topology: Topology,
    random: StdRng,
    flows: u16,
    unused_recipes: Vec<(&'static str, &'static str)>,
}

/// The settings that apply to a whole scenario.
#[derive(Debug, Clone, Copy)]
pub struct Link {
    pub mtu: usize,
    /// Whether the hosts' interfaces segment and merge packets, as network cards do.
    pub has_network_cards: bool,
}

/// A flow, with the commands that run in a container before and after it.
pub struct Step {
    pub commands_before: Vec<String>,
    pub flow: Flow,
    pub commands_after: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    Tcp,
    Udp,
    Multicast,
    Ping,
    /// An IP protocol that has no header of its own.
    RawIp,
    /// An EtherType other than IP.
    Ethernet,
}

/// The IP options of all packets in a flow. IPv4 has only one kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Options {
    None,
    HopByHop,
    Destination,
}

#[derive(Debug, Clone, Copy)]
enum Content {
    Random,
    Zeros,
    SmallIntegers,
    Headers,
}

/// The traffic between one socket of the client and one socket of the server.
#[derive(Debug)]
pub struct Flow {
    pub protocol: Protocol,
    pub is_ipv6: bool,
    pub port: u16,
    pub options: Options,
    /// The DSCP and ECN bits.
    pub traffic_class: u8,
    /// The value of `IP_MTU_DISCOVER`, which controls the Don't Fragment flag of datagrams.
    pub mtu_discovery: i32,
    /// Whether nothing listens on the server's port.
    pub is_refused: bool,
    /// Whether a UDP flow has lasted for some seconds before its first burst.
    pub is_long_lived: bool,
    pub has_nodelay: bool,
    /// The value of `TCP_MAXSEG`.
    pub mss: Option<usize>,
    pub ends_with_reset: bool,
    pub link: Link,
    content: Content,
    pub bursts: Vec<Burst>,
}

/// Messages that are sent without a pause.
pub struct Burst {
    pub is_from_server: bool,
    pub messages: Vec<Message>,
}

/// The data of one system call.
pub struct Message {
    pub payload: Vec<u8>,
    /// The size of each datagram, if the message uses UDP GSO.
    pub segment_bytes: Option<u16>,
}

impl Scenario {
    pub fn new(seed: u64, topology: Topology) -> Scenario {
        let mtus: &[usize] = match topology {
            Topology::Bridge | Topology::Wire | Topology::AttachedHost => &[1500, 9000, 1283],
            Topology::Overlay | Topology::Encrypted => &[1400, 1283, 1350],
            Topology::Gateway | Topology::Published | Topology::Lan => &[1500],
        };
        let link = Link { mtu: mtus[seed as usize % mtus.len()], has_network_cards: seed % 2 == 1 };

        let mut random = StdRng::seed_from_u64(seed);
        let mut unused_recipes = RECIPES.to_vec();
        unused_recipes.shuffle(&mut random);
        Scenario { link, topology, random, flows: 0, unused_recipes }
    }

    pub fn next_step(&mut self) -> Step {
        let recipe = if self.one_in(3) { self.unused_recipes.pop() } else { None };
        let (before, after) = recipe.unwrap_or_default();
        let lines = |script: &str| script.lines().map(|line| line.trim().to_owned()).collect();
        Step { commands_before: lines(before), flow: self.flow(), commands_after: lines(after) }
    }

    fn one_in(&mut self, n: u32) -> bool {
        self.random.random_ratio(1, n)
    }

    fn one_of<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.random.random_range(0..all.len())]
    }

    fn protocol(&mut self) -> Protocol {
        use Protocol::{Ethernet, Multicast, Ping, RawIp, Tcp, Udp};
        match self.topology {
            Topology::Published => self.one_of(&[Tcp, Udp]),
            Topology::Gateway | Topology::AttachedHost => self.one_of(&[Tcp, Tcp, Udp, Udp, Ping]),
            _ => self.one_of(&[Tcp, Tcp, Tcp, Udp, Udp, Udp, Udp, Multicast, Ping, RawIp, Ethernet]),
        }
    }

    fn flow(&mut self) -> Flow {
        use libc::{IP_PMTUDISC_DO, IP_PMTUDISC_DONT, IP_PMTUDISC_WANT};
        self.flows += 1;
        let protocol = self.protocol();
        let is_ipv6 = self.one_in(2);

        // Linux itself drops TCP segments with extension headers when it routes them, so it is no reference for those.
        let is_routed_tcp6 = self.topology.has_nat() && protocol == Protocol::Tcp && is_ipv6;
        let has_options = protocol != Protocol::Ethernet && !is_routed_tcp6 && self.one_in(4);

        let mut flow = Flow {
            protocol,
            is_ipv6,
            port: PORTS.start + self.flows % PORTS.len() as u16,
            options: if has_options {
                self.one_of(&[Options::HopByHop, Options::Destination])
            } else {
                Options::None
            },
            traffic_class: if self.one_in(2) { self.random.random() } else { 0 },
            mtu_discovery: if self.one_in(4) {
                self.one_of(&[IP_PMTUDISC_DO, IP_PMTUDISC_DONT])
            } else {
                IP_PMTUDISC_WANT
            },
            is_refused: matches!(protocol, Protocol::Tcp | Protocol::Udp) && self.one_in(16),
            is_long_lived: protocol == Protocol::Udp && self.one_in(16),
            has_nodelay: protocol == Protocol::Tcp && self.one_in(2),
            mss: (protocol == Protocol::Tcp && self.one_in(4)).then(|| self.one_of(&[88, 536, 1000])),
            ends_with_reset: protocol == Protocol::Tcp && self.one_in(4),
            link: self.link,
            content: self.one_of(&[
                Content::Random,
                Content::Zeros,
                Content::SmallIntegers,
                Content::Headers,
            ]),
            bursts: Vec::new(),
        };

        flow.bursts = (0..4).map(|_| self.burst(&flow)).collect();
        flow
    }

    fn burst(&mut self, flow: &Flow) -> Burst {
        let is_one_way = matches!(flow.protocol, Protocol::Multicast | Protocol::Ping);
        let is_from_server = !is_one_way && self.one_in(2);
        let has_gso = matches!(flow.protocol, Protocol::Udp | Protocol::Multicast) && self.one_in(3);

        // With few sizes, a burst has runs of equal messages, which the switch may batch.
        let size_count = self.one_of(&[1, 2, 4, 32]);
        let sizes: Vec<usize> = (0..size_count).map(|_| self.size(flow)).collect();

        let mut messages = Vec::new();
        let mut packets = 0;
        loop {
            let message = if has_gso && self.one_in(3) {
                self.gso_message(flow)
            } else {
                let bytes = self.one_of(&sizes);
                Message { payload: self.payload(flow.content, bytes), segment_bytes: None }
            };
            packets += message.datagrams().max(message.payload.len().div_ceil(flow.room()));
            if packets > self.packets_max(flow) && !(flow.protocol == Protocol::Ping && messages.is_empty()) {
                return Burst { is_from_server, messages };
            }
            messages.push(message);
        }
    }

    /// Returns the limit for a burst. A burst of pings may exceed it with a single message.
    fn packets_max(&self, flow: &Flow) -> usize {
        // The gateway makes one system call for each request, and since Linux 6.5, the server replies within that call.
        let replies_at_once = self.topology == Topology::Gateway && kernel_version() >= (6, 5);
        if flow.protocol == Protocol::Ping && !replies_at_once {
            return PING_BYTES_MAX / self.link.mtu;
        }
        BURST_PACKETS_MAX
    }

    fn size(&mut self, flow: &Flow) -> usize {
        let boundary = match self.random.random_range(0..16) {
            0 => return 0,
            1 => return 1,
            2 => return flow.bytes_max(),
            3 | 4 => return self.random.random_range(0..128),
            5 => return self.random.random_range(0..12 * flow.room()).min(flow.bytes_max()),
            6 => flow.link.mtu,
            7..=11 => flow.room(),
            _ => flow.bytes_in(self.random.random_range(2..6)),
        };
        let distance = self.one_of(&[4, 16]);
        self.random.random_range(boundary - distance..=boundary + distance)
    }

    fn gso_message(&mut self, flow: &Flow) -> Message {
        let segment_bytes = self.size(flow).clamp(1, flow.room());
        let segments = self.one_of(&[1, 2, 10, 63]);
        let last_bytes = self.size(flow).min(segment_bytes);
        let bytes = (segments * segment_bytes + last_bytes).min(flow.bytes_max());
        Message { payload: self.payload(flow.content, bytes), segment_bytes: Some(segment_bytes as u16) }
    }

    fn payload(&mut self, content: Content, bytes: usize) -> Vec<u8> {
        // The length is a prime, so the fragments of a datagram differ although the block repeats.
        let mut random = [0; 251];
        self.random.fill_bytes(&mut random);
        let block = match content {
            Content::Random => random.to_vec(),
            Content::Zeros => vec![0],
            Content::SmallIntegers => random.map(|number| u32::from(number).to_be_bytes()).concat(),
            Content::Headers => self.one_of(HEADER_PATTERNS).to_vec(),
        };

        let mut payload = block.repeat(bytes.div_ceil(block.len()));
        payload.truncate(bytes);
        payload
    }
}

impl Flow {
    /// Returns the largest payload that fits into one packet.
    pub fn room(&self) -> usize {
        const TCP_HEADER_BYTES: usize = 20;
        match self.mss {
            Some(mss) => mss + TCP_HEADER_BYTES - self.transport_header_bytes(),
            None => self.link.mtu - self.ip_header_bytes() - self.transport_header_bytes(),
        }
    }

    /// Returns the payload that exactly fills this number of segments or fragments.
    fn bytes_in(&self, packets: usize) -> usize {
        if self.protocol == Protocol::Tcp {
            return packets * self.room();
        }

        let fragment_header_bytes = if self.is_ipv6 { 8 } else { 0 };
        let fragment_bytes = (self.link.mtu - self.ip_header_bytes() - fragment_header_bytes) / 8 * 8;
        packets * fragment_bytes - self.transport_header_bytes()
    }

    /// Returns the payload of the largest IP packet. The length field of IPv6 excludes the fixed header.
    fn bytes_max(&self) -> usize {
        let packet_bytes = if self.is_ipv6 { 65_535 + 40 } else { 65_535 };
        packet_bytes - self.ip_header_bytes() - self.transport_header_bytes()
    }

    fn ip_header_bytes(&self) -> usize {
        let options_bytes = if self.options == Options::None { 0 } else { OPTIONS_BYTES };
        match self.protocol {
            Protocol::Ethernet => 0,
            _ if self.is_ipv6 => 40 + options_bytes,
            _ => 20 + options_bytes,
        }
    }

    fn transport_header_bytes(&self) -> usize {
        match self.protocol {
            // This includes the timestamp option.
            Protocol::Tcp => 32,
            Protocol::Udp | Protocol::Multicast | Protocol::Ping => 8,
            Protocol::RawIp | Protocol::Ethernet => 0,
        }
    }
}

impl Message {
    /// Returns the number of datagrams that the receiver gets.
    pub fn datagrams(&self) -> usize {
        self.segment_bytes.map_or(1, |bytes| self.payload.len().div_ceil(bytes.into()))
    }
}

impl fmt::Debug for Burst {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\n    bytes from the {}:", if self.is_from_server { "server" } else { "client" })?;
        for message in &self.messages {
            write!(f, " {}", message.payload.len())?;
            if let Some(bytes) = message.segment_bytes {
                write!(f, "/{bytes}")?;
            }
        }
        Ok(())
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "  after the commands {:?}: {:?}", self.commands_before, self.flow)
    }
}
