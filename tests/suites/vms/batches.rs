//! Small frames between guests on different hosts, which are sent in batches. The tests are the guests of stream sockets.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, UdpSocket};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use etherparse::PacketBuilder;
use vswitch_dataplane::underlay::SOURCE_PORTS;
use vswitch_proto::api::SocketStatus;
use vswitch_proto::id::MacAddr;
use vswitch_tests::cluster::address;
use vswitch_tests::endpoint::Endpoint;
use vswitch_tests::lab::FABRIC;
use vswitch_tests::lan::netns;
use vswitch_tests::netns::inside;
use vswitch_tests::packet::{Packet, holds};
use vswitch_tests::wait::{DEADLINE, wait_until};
use vswitch_tests::{Cluster, Lab};

use super::{socket, wait_for_status, words};

with_each_interface!(batches_arrive_whole_and_in_order,);

struct Guest {
    stream: UnixStream,
    mac: MacAddr,
    ip: Ipv4Addr,
}

impl Guest {
    fn connect(lab: &Lab, name: &str, network: &str) -> Guest {
        let stream = UnixStream::connect(lab.path(socket(lab, name, network).path)).unwrap();
        wait_for_status(lab, name, network, SocketStatus::Running);
        Guest { stream, mac: lab.mac(name, network), ip: lab.address(name, network).parse().unwrap() }
    }

    /// Builds a UDP frame, whose source port is its flow.
    fn frame(&self, to: &Guest, flow: u16, payload: &[u8]) -> Vec<u8> {
        let headers =
            PacketBuilder::ethernet2(self.mac.0, to.mac.0).ipv4(self.ip.octets(), to.ip.octets(), 64);
        let mut frame = Vec::new();
        headers.udp(10_000 + flow, 9).write(&mut frame, payload).unwrap();
        frame
    }

    /// Writes all frames at once.
    fn send(&self, frames: &[Vec<u8>]) {
        let framed =
            frames.iter().flat_map(|frame| [&(frame.len() as u32).to_be_bytes()[..], frame].concat());
        (&self.stream).write_all(&framed.collect::<Vec<u8>>()).unwrap();
    }

    /// Returns the next frame that `is_wanted` accepts.
    fn receive(&self, timeout: Duration, is_wanted: impl Fn(&[u8]) -> bool) -> std::io::Result<Vec<u8>> {
        self.stream.set_read_timeout(Some(timeout))?;
        loop {
            let mut length = [0; 4];
            (&self.stream).read_exact(&mut length)?;
            let mut frame = vec![0; u32::from_be_bytes(length) as usize];
            (&self.stream).read_exact(&mut frame)?;
            if is_wanted(&frame) {
                return Ok(frame);
            }
        }
    }

    /// Sends a frame, and returns whether it arrives within a second.
    fn reaches(&self, to: &Guest, text: &str) -> bool {
        self.send(&[self.frame(to, 0, text.as_bytes())]);
        to.receive(Duration::from_secs(1), |frame| holds(frame, text.as_bytes())).is_ok()
    }

    /// Sends bursts of small and large frames in 40 flows, and checks that every flow arrives whole and in order.
    fn flood(&self, to: &Guest) {
        wait_until("a lone frame arrives", || self.reaches(to, "alone"), |has_arrived| *has_arrived);
        let by_flow = |frames: Vec<Vec<u8>>| {
            let mut flows: BTreeMap<Vec<u8>, Vec<Vec<u8>>> = BTreeMap::new();
            frames.into_iter().for_each(|frame| flows.entry(frame[34..36].to_vec()).or_default().push(frame));
            flows
        };
        for burst in 0..10 {
            let frame = |n: u16| {
                let bytes = if burst < 5 { 22 } else { [22, 22, 552, 22, 1300, 23, 22][usize::from(n) % 7] };
                self.frame(to, n % 40, &[&b"<flood>"[..], &vec![n as u8; bytes - 7]].concat())
            };
            let sent: Vec<Vec<u8>> = (0..120).map(frame).collect();
            self.send(&sent);
            let arrived =
                sent.iter().map(|_| to.receive(DEADLINE, |frame| holds(frame, b"<flood>")).unwrap());
            let arrived = by_flow(arrived.collect());
            for (flow, sent) in by_flow(sent) {
                assert_eq!(arrived.get(&flow), Some(&sent), "burst {burst}");
            }
        }
    }
}

/// Returns the number of packets that the host's VXLAN device has received.
pub fn received_by_device(lab: &Lab) -> u64 {
    let script =
        format!("nsenter --net={FABRIC} cat /proc/net/dev | awk '$1 == \"vxlan4789:\" {{ print $3 }}'");
    lab.sh(&script).trim().parse().unwrap()
}

fn batches_arrive_whole_and_in_order(ports: &str) {
    let mut cluster = Cluster::with(2, &["--ports", ports]);
    cluster.join_all();
    cluster.labs[0].ok(&words("network create -d overlay -o vxlan.id=5000 clear"));
    cluster.labs[0].ok(&words("network create -d overlay -o encrypted secret"));
    cluster.wait_until_equal();
    for (side, lab) in cluster.labs.iter().enumerate() {
        lab.ok(&words(&format!("vm add --stream --name g{side} --net clear --net secret")));
    }
    cluster.wait_until_equal();
    let guests = |cluster: &Cluster, network| {
        [0, 1].map(|n| Guest::connect(&cluster.labs[n], &format!("g{n}"), network))
    };
    let ([a, b], tunnel) = (guests(&cluster, "secret"), || cluster.labs[0].stats().tunnel);
    a.flood(&b);
    assert!(tunnel().tx_datagrams < 800, "small encrypted frames share datagrams: {:?}", tunnel());

    let ([a, b], before) = (guests(&cluster, "clear"), tunnel().segmented_sends);
    a.flood(&b);
    assert!(tunnel().segmented_sends > before);
    flows_spread_over_source_ports(&cluster, &a, &b);
    if ports == "veth" {
        only_the_tunnel_port_and_address_receive(&cluster, &a, &b);
    }
    cluster.labs[1].kill9();
    cluster.labs[1].start();
    let b = Guest::connect(&cluster.labs[1], "g1", "clear");
    b.flood(&a);
    a.flood(&b);
}

/// The packet socket must be closed during a flood, because it can reorder a flow: it holds a clone of each packet, and the kernel's
/// VXLAN device queues cloned packets separately from the segments of a batch (`gro_cells_receive`).
fn flows_spread_over_source_ports(cluster: &Cluster, a: &Guest, b: &Guest) {
    let cable = Packet::open(&netns(cluster.fabric()), "port1");
    let sent: Vec<Vec<u8>> = (0..40).map(|flow| a.frame(b, flow, b"<spread>")).collect();
    a.send(&sent);
    for _ in &sent {
        b.receive(DEADLINE, |frame| holds(frame, b"<spread>")).unwrap();
    }
    let frames = cable.drain().into_iter().filter(|frame| holds(frame, b"<spread>"));
    let sources: BTreeSet<u16> = frames.map(|frame| u16::from_be_bytes([frame[34], frame[35]])).collect();
    assert!(sources.len() >= 6 && sources.iter().all(|port| SOURCE_PORTS.contains(port)), "{sources:?}");
}

fn only_the_tunnel_port_and_address_receive(cluster: &Cluster, a: &Guest, b: &Guest) {
    let [one, two] = &cluster.labs[..] else { panic!("there are two") };
    // The firewall guards the VXLAN port, and the sending sockets deliver nothing.
    two.sh("nft 'table inet wall { chain in { type filter hook input priority 0; udp dport 4789 drop; }; }'");
    let packet = [&[8, 0, 0, 0, 0, 0x13, 0x88, 0], &a.frame(b, 0, b"blocked")[..]].concat();
    let sender = inside(&netns(one), || UdpSocket::bind("0.0.0.0:0")).unwrap();
    SOURCE_PORTS.take(64).for_each(|port| _ = sender.send_to(&packet, (address(1), port)));
    assert!(!a.reaches(b, "blocked"));
    two.sh("nft delete table inet wall; ip address add 10.8.0.22/24 dev u0");
    // Only the tunnel's own address is closed to containers, so a packet to another address might be forged.
    let (forger, before) =
        (inside(&netns(one), || UdpSocket::bind("0.0.0.0:65500")).unwrap(), received_by_device(two));
    forger.send_to(&packet, "10.8.0.22:4789").unwrap();
    wait_until("the device gets the packet", || received_by_device(two), |count| *count > before);
    assert!(b.receive(Duration::from_millis(300), |frame| holds(frame, b"blocked")).is_err());

    // With the daemons stopped, only the fast path forwards.
    let (x, y) = (Endpoint::run(one, "x", "clear"), Endpoint::run(two, "y", "clear"));
    let connections: Vec<_> = (0..50).map(|_| x.connect(y, y.ip(false))).collect();
    cluster.labs.iter().for_each(Lab::pause);
    connections
        .into_iter()
        .for_each(|(sender, receiver)| vswitch_tests::pattern::transfer(sender, receiver, 10_000));
    cluster.labs.iter().for_each(Lab::resume);
}
