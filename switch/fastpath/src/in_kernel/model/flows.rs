//! One flow takes one path: the kernel either forwards all valid frames of a flow, or passes all of them to a worker.

use super::*;

/// Number of flows for each set of tables.
pub(super) const FLOWS: u32 = 10;

const ICMPV6: u8 = 58;
const DESTINATION_OPTIONS: u8 = 60;

/// The most data that a fragment can carry with the smallest MTU and the longest headers.
const FRAGMENT_BYTES: usize = 1232;

/// The header fields that all packets of a flow share.
#[derive(Clone, Copy)]
enum Network {
    Ipv4 { from: Ipv4Addr, to: Ipv4Addr, has_options: bool },
    Ipv6 { from: Ipv6Addr, to: Ipv6Addr },
    Other,
}

impl Network {
    fn ethertype(self) -> u16 {
        match self {
            Network::Ipv4 { .. } => 0x0800,
            Network::Ipv6 { .. } => 0x86dd,
            Network::Other => 0x88b5,
        }
    }

    /// Builds the packet for the part of a message that starts at `offset`.
    fn packet(self, protocol: u8, data: &[u8], offset: u16, has_more: bool) -> Vec<u8> {
        let headers = match self {
            Network::Ipv4 { from, to, has_options } => {
                let mut header = ipv4(from, to, protocol);
                if has_options {
                    header[0] += 1;
                    header.extend([1; 4]);
                }
                let length = (header.len() + data.len()) as u16;
                header[2..4].copy_from_slice(&length.to_be_bytes());
                header[6..8].copy_from_slice(&((u16::from(has_more) << 13) | (offset / 8)).to_be_bytes());
                header
            }
            Network::Ipv6 { from, to } if offset == 0 && !has_more => ipv6(from, to, protocol, data.len()),
            Network::Ipv6 { from, to } => {
                [ipv6(from, to, 44, 8 + data.len()), fragment_header(protocol, offset, has_more)].concat()
            }
            Network::Other => Vec::new(),
        };
        [&headers, data].concat()
    }
}

impl Dice {
    /// Generates the frames of one flow. It avoids the port numbers that a worker must check: those of DHCP clients and vswitchd.
    fn flow(&mut self, sender: &Port, tables: &Tables) -> Vec<Vec<u8>> {
        let receiver = self.0.random_range(1..REMOTE.end);
        let mut port = self.0.random_range(1024..=u16::MAX);
        while tables.outside.guarded_ports().any(|guarded| guarded == port) {
            port -= 1;
        }

        let network = match (self.0.random_range(0..9), sender.ipv4, sender.ipv6) {
            (0..4, Some(from), _) => Network::Ipv4 { from, to: v4(receiver), has_options: self.one_in(8) },
            (4..8, _, Some(from)) => Network::Ipv6 { from, to: v6(receiver) },
            _ => Network::Other,
        };
        let protocol = self.one_of(&[6, 17, 17, 1, ICMPV6, DESTINATION_OPTIONS, 253]);
        let header = match protocol {
            6 | 17 => ports(port),
            1 | ICMPV6 => vec![128, 0, 0, 0, 0, 0, 0, 0],
            DESTINATION_OPTIONS => [vec![17, 0, 1, 4, 0, 0, 0, 0], ports(9000)].concat(),
            _ => vec![0],
        };

        let mut frames = Vec::new();
        for _ in 0..8 {
            let full_fragments = self.0.random_range(0..3);
            let last_bytes = if self.one_in(4) { FRAGMENT_BYTES } else { self.0.random_range(1..32) };
            let bytes = header.len().max(full_fragments * FRAGMENT_BYTES + last_bytes);
            let mut message =
                self.one_of(&[[0, 0], [0, 68], [2, 0x22], [134, 0], [0xff, 0xff]]).repeat(bytes);
            message.truncate(bytes);
            message[..header.len()].copy_from_slice(&header);

            for (number, data) in message.chunks(FRAGMENT_BYTES).enumerate() {
                let offset = number * FRAGMENT_BYTES;
                let packet = network.packet(protocol, data, offset as u16, offset + data.len() < bytes);
                frames.push(ethernet(mac(receiver), sender.mac, network.ethertype(), &packet));
            }
        }
        frames
    }

    /// Checks that `send` gives the same result for all frames of a random flow, and returns whether the kernel forwards them.
    pub(super) fn assert_one_path<T: PartialEq + std::fmt::Debug>(
        &mut self,
        sender: &Port,
        tables: &Tables,
        send: impl Fn(&[u8]) -> Option<T>,
    ) -> bool {
        let frames = self.flow(sender, tables);
        let first = send(&frames[0]);
        for frame in &frames[1..] {
            assert_eq!(send(frame), first, "{frame:02x?} follows {:02x?}", frames[0]);
        }
        first.is_some()
    }
}

#[test]
fn the_program_gives_all_frames_of_a_flow_one_path() {
    let mut dice = Dice(StdRng::seed_from_u64(seed()));
    let ns = NetNs::create().unwrap();
    let mut fast = FastPath::load(&ns).unwrap();
    for (interfaces, id) in interfaces(&ns).into_iter().zip(1..) {
        fast.attach_port(PortId(id), interfaces).unwrap();
    }
    let from_tunnel = fast.tunnel_program(None);

    let mut fast_flows = [0; 2];
    for _ in 0..ROUNDS {
        let (mut tables, entries) = dice.tables();
        let remote = dice.spread(&mut tables);
        fast.set_open_host_ports(&tables.outside).unwrap();
        fast.set_ports(&entries).unwrap();
        set_remote_ports(&mut fast, &remote);

        let check = || {
            for _ in 0..FLOWS {
                let (id, entry) = dice.one_of(&entries);
                fast_flows[0] +=
                    u32::from(dice.assert_one_path(&entry.port, &tables, |frame| fast.test(id, frame)));

                let RemotePort { port, vtep } = dice.one_of(&remote);
                let send = |frame: &[u8]| fast.test_tunnel(&from_tunnel, (port.vni, vtep), frame);
                fast_flows[1] += u32::from(dice.assert_one_path(&port, &tables, send));
            }
        };
        ns.run(check).unwrap();
    }
    assert!(
        fast_flows.iter().all(|&count| count > ROUNDS * FLOWS / 10),
        "only {fast_flows:?} flows were fast"
    );
}
