//! Everything that a program can observe or set on an interface.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::thread;

use nix::sys::socket::{
    AddressFamily, LinkAddr, SockFlag, SockProtocol, SockType, recvfrom, setsockopt, socket, sockopt,
};
use nix::sys::time::TimeVal;
use serde_json::Value;
use vswitch_proto::id::MacAddr;
use vswitch_proto::wire::checksum::Sum;
use vswitch_tests::netns::inside;
use vswitch_tests::packet::{ETHERTYPE, Uncut, frame, holds};
use vswitch_tests::wait::{DEADLINE, eventually};
use vswitch_tests::xdp::{self, Action, Mode};

use super::Probe;
use super::pair::{End, LAST, Pair, STRANGER};

/// Probes that only need the privileges of a user namespace.
pub const UNPRIVILEGED: &[Probe] = &[
    ("flags", |pair| pair.a.show(&["flags", "mtu", "link_type", "broadcast", "qdisc", "promiscuity"])),
    ("queue length", |pair| pair.a.show(&["txqlen"])),
    ("driver", |pair| pair.a.sh("ethtool -i $IF | grep ^driver")),
    ("speed", |pair| pair.a.sh("ethtool $IF | grep -E 'Duplex|Link detected' | xargs")),
    ("peer", |pair| format!("is the other end: {}", pair.a.link()["link_index"] == pair.b.link()["ifindex"])),
    ("carrier", carrier),
    ("operational state", operational_state),
    ("both ends down", both_ends_down),
    ("carrier after a rename", carrier_after_a_rename),
    ("bridge port", bridge_port),
    ("deletion", deletion),
    ("frame sizes", |pair| pair.fates(&sized(pair, &[1499, 1500, 1501, 1505]))),
    ("smaller MTU at the receiver", smaller_mtu),
    ("larger MTU at both ends", larger_mtu),
    ("runts", |pair| pair.fates(&[13, 14, 15, 17, 37, 59].map(|bytes| to_b(pair)[..bytes].to_vec()))),
    ("VLAN tags", vlan_tags),
    ("link-local multicast", link_local_multicast),
    ("unusual addresses and types", unusual_headers),
    ("packet types", |pair| packet_types(pair, &[pair.b.mac(), STRANGER, MacAddr::BROADCAST, MULTICAST])),
    ("new MAC address", new_mac_address),
    ("promiscuous mode", promiscuous_mode),
    ("macvlan", macvlan),
    ("IPv6", ipv6),
    ("tc ingress filter", |pair| tc_filter(pair, &pair.b, "ingress")),
    ("tc egress filter", |pair| tc_filter(pair, &pair.a, "egress")),
    ("root qdisc", root_qdisc),
    ("marks and priorities", marks_and_priorities),
    ("counters", counters),
    ("offloads", |pair| features(&pair.a, "tx-checksumming|scatter-gather|tcp-segmentation-offload")),
    ("receive offloads", |pair| features(&pair.a, "rx-checksumming|generic-receive-offload|rx-vlan-offload")),
    ("segmentation offload", segmentation_offload),
    ("TCP without offloads", tcp_without_offloads),
];

/// Probes that need root on the real machine.
pub const XDP: &[Probe] = &[
    ("native XDP_DROP", |pair| xdp_filter(pair, Mode::Native, Action::Drop)),
    ("generic XDP_DROP", |pair| xdp_filter(pair, Mode::Generic, Action::Drop)),
    ("native XDP_PASS", |pair| xdp_filter(pair, Mode::Native, Action::Pass)),
    ("generic XDP_PASS", |pair| xdp_filter(pair, Mode::Generic, Action::Pass)),
    ("native XDP after a larger MTU", xdp_after_larger_mtu),
    ("native XDP_TX", |pair| xdp_transmit(pair, Mode::Native)),
    ("generic XDP_TX", |pair| xdp_transmit(pair, Mode::Generic)),
];

const MULTICAST: MacAddr = MacAddr([1, 0, 0x5e, 0, 0, 5]);

fn to_b(pair: &Pair) -> Vec<u8> {
    frame(pair.b.mac(), pair.a.mac(), ETHERTYPE, b"<probe>")
}

/// Builds frames to `b` with the given payload lengths.
fn sized(pair: &Pair, lengths: &[usize]) -> Vec<Vec<u8>> {
    let header = &to_b(pair)[..14];
    lengths.iter().map(|length| [header, &vec![7; *length]].concat()).collect()
}

fn carrier(pair: &Pair) -> String {
    let mut seen = Vec::new();
    for (end, other) in [(&pair.a, &pair.b), (&pair.b, &pair.a)] {
        for (state, has_carrier) in [("down", false), ("up", true)] {
            end.sh(&format!("ip link set $IF {state}"));
            other.wait_for_carrier(has_carrier);
            seen.push(other.sh("ethtool $IF | grep -o 'Link detected.*'"));
        }
        pair.wait_until_up();
        seen.push(pair.fates(&[to_b(pair)]));
    }
    seen.join(", ")
}

fn operational_state(pair: &Pair) -> String {
    pair.a.sh("ip link set $IF down");
    pair.b.wait_for_carrier(false);
    let without_carrier = pair.b.show(&["operstate"]);
    pair.a.sh("ip link set $IF up");
    pair.wait_until_up();
    format!("{without_carrier}, then {}", pair.b.show(&["operstate"]))
}

fn both_ends_down(pair: &Pair) -> String {
    pair.sh("ip link set $IF down");
    pair.a.sh("ip link set $IF up");
    pair.a.wait_for_carrier(false);
    pair.b.sh("ip link set $IF up");
    pair.wait_until_up();
    pair.fates(&[to_b(pair)])
}

fn carrier_after_a_rename(pair: &Pair) -> String {
    pair.a.sh("ip link set $IF down; ip link set $IF name renamed address 02:00:00:00:00:99");
    pair.b.wait_for_carrier(false);
    pair.a.sh("ip link set renamed up");
    pair.b.wait_for_carrier(true);
    pair.b.show(&["flags"])
}

/// Removes the interface from a bridge. The kernel announces that with the same netlink message as a deleted interface.
fn bridge_port(pair: &Pair) -> String {
    pair.b.sh("ip link add bridge0 up type bridge mcast_snooping 0; ip link set $IF master bridge0");
    let as_port = pair.b.show(&["promiscuity"]);
    pair.b.sh("ip link del bridge0; ip link set $IF down");
    pair.a.wait_for_carrier(false);
    as_port
}

fn deletion(pair: &Pair) -> String {
    pair.a.sh("ip link del $IF");
    format!(
        "the other end {}",
        if pair.b.try_sh("ip link show $IF").is_ok() { "stays" } else { "is deleted" }
    )
}

fn smaller_mtu(pair: &Pair) -> String {
    pair.b.sh("ip link set $IF mtu 1000");
    pair.fates(&sized(pair, &[1000, 1004, 1005, 1500]))
}

fn larger_mtu(pair: &Pair) -> String {
    pair.sh("ip link set $IF mtu 9000");
    pair.wait_until_carries(9000);
    pair.fates(&sized(pair, &[1500, 9000, 9005]))
}

/// A veth accepts a native XDP program only while the MTU of its peer is small.
fn xdp_after_larger_mtu(pair: &Pair) -> String {
    larger_mtu(pair);
    pair.sh("ip link set $IF mtu 1500");
    // The changes of an end are relayed in order, so the carrier shows that the MTU has been relayed too.
    carrier(pair);
    xdp_filter(pair, Mode::Native, Action::Drop)
}

fn vlan_tags(pair: &Pair) -> String {
    let plain = to_b(pair);
    let tagged = |tags: &[u8], bytes| [&plain[..12], tags, &plain[12..14], &vec![7; bytes]].concat();
    pair.fates(&[
        tagged(&[0x81, 0, 0, 5], 46),
        tagged(&[0x81, 0, 0, 5], 1500),
        // A priority-only tag, and the highest VLAN ID with the drop eligible indicator set.
        tagged(&[0x81, 0, 0xa0, 0], 46),
        tagged(&[0x81, 0, 0x1f, 0xff], 46),
        tagged(&[0x88, 0xa8, 0, 6, 0x81, 0, 0, 7], 46),
        tagged(&[0x81, 0, 0, 6, 0x81, 0, 0, 7, 0x81, 0, 0, 8], 46),
    ])
}

/// Sends spanning tree, pause, LACP, 802.1X and LLDP frames, each to its own multicast group.
fn link_local_multicast(pair: &Pair) -> String {
    let source = pair.a.mac();
    let groups = [(0, 0x0027), (1, 0x8808), (2, 0x8809), (3, 0x888e), (14, 0x88cc)];
    pair.fates(&groups.map(|(last, kind)| frame(MacAddr([1, 0x80, 0xc2, 0, 0, last]), source, kind, b"")))
}

fn unusual_headers(pair: &Pair) -> String {
    let (a, b) = (pair.a.mac(), pair.b.mac());
    pair.fates(&[
        frame(b, MacAddr::ZERO, ETHERTYPE, b""),
        frame(b, MacAddr::BROADCAST, ETHERTYPE, b""),
        frame(b, b, ETHERTYPE, b""),
        frame(a, a, ETHERTYPE, b""),
        frame(MacAddr::ZERO, a, ETHERTYPE, b""),
        frame(b, a, 0, b""),
        frame(b, a, 0x0800, b"not an IPv4 header"),
        frame(b, a, 0x86dd, b"not an IPv6 header"),
        frame(b, a, 0x8847, b"MPLS"),
    ])
}

/// Returns how the kernel at `b` classifies frames to these addresses (`sll_pkttype`).
fn packet_types(pair: &Pair, destinations: &[MacAddr]) -> String {
    let open = || socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::EthAll);
    let receiver = inside(&pair.b.netns, open).unwrap();
    setsockopt(&receiver, sockopt::ReceiveTimeout, &TimeVal::new(DEADLINE.as_secs() as _, 0)).unwrap();
    let sender = pair.a.packet_socket();
    let packet_type = |destination: &MacAddr| {
        let sent = frame(*destination, STRANGER, ETHERTYPE, b"<which type?>");
        sender.send(&sent).unwrap();
        let mut buffer = [0; 60];
        loop {
            let (_, from) = recvfrom::<LinkAddr>(receiver.as_raw_fd(), &mut buffer).unwrap();
            if buffer[..] == sent[..] {
                return ["host", "broadcast", "multicast", "other host"]
                    [usize::from(from.unwrap().pkttype())];
            }
        }
    };
    destinations.iter().map(packet_type).collect::<Vec<_>>().join(", ")
}

fn new_mac_address(pair: &Pair) -> String {
    let old = pair.b.mac();
    pair.b.sh("ip link set $IF address 02:00:00:00:00:88");
    pair.add_addresses();
    format!("{}; {:?}", packet_types(pair, &[old, pair.b.mac()]), pair.open_ports(&[7]))
}

fn promiscuous_mode(pair: &Pair) -> String {
    pair.b.sh("ip link set $IF promisc on allmulticast on");
    format!("{}; {}", pair.b.show(&["flags", "promiscuity"]), packet_types(pair, &[STRANGER, MULTICAST]))
}

fn macvlan(pair: &Pair) -> String {
    pair.a.sh(&format!("ip address add {}/24 dev $IF", pair.a.address));
    pair.b.sh("ip link add upper link $IF up type macvlan");
    pair.b.sh(&format!("ip address add {}/24 dev upper", pair.b.address));
    format!("{:?}", pair.open_ports(&[7]))
}

fn ipv6(pair: &Pair) -> String {
    pair.b.sh("ip link set $IF address 02:00:00:00:00:66");
    pair.sh("cd /proc/sys/net/ipv6/conf/$IF; echo 0 >accept_dad; echo 0 >disable_ipv6");
    let ping = "busybox ping6 -c 1 -W 1 fe80::ff:fe00:66%$IF | grep -o '1 packets received'";
    eventually("the link-local address answers", || pair.a.try_sh(ping).map_err(anyhow::Error::msg))
}

/// Diverts the datagrams for one port to an interface that is down.
fn tc_filter(pair: &Pair, end: &End, direction: &str) -> String {
    pair.add_addresses();
    end.sh(&format!(
        "ip link add x$IF type bridge; tc qdisc add dev $IF clsact
         tc filter add dev $IF {direction} protocol ip u32 match ip dport 7 0xffff action mirred egress redirect dev x$IF"
    ));
    format!("{:?}", pair.open_ports(&[7, 8]))
}

fn root_qdisc(pair: &Pair) -> String {
    // A token bucket drops frames that are larger than its burst.
    pair.a.sh("tc qdisc replace dev $IF root tbf rate 1gbit burst 1000 limit 10000");
    pair.fates(&sized(pair, &[500, 1400]))
}

fn marks_and_priorities(pair: &Pair) -> String {
    pair.add_addresses();
    pair.b.sh("nft \"table netdev marks { chain in { type filter hook ingress device $IF priority 0;
        ip protocol udp meta mark 0 counter; ip protocol udp meta priority 0 counter; ip dscp 10 counter; }; }\"");
    let sender = pair.a.udp_socket(0);
    setsockopt(&sender, sockopt::Ipv4Tos, &(10 << 2)).unwrap();
    setsockopt(&sender, sockopt::Mark, &5).unwrap();
    setsockopt(&sender, sockopt::Priority, &3).unwrap();
    pair.pass_datagram(&sender);
    pair.b.sh("nft list table netdev marks | grep -o 'packets [0-9]*' | xargs")
}

/// Returns the change in each end's counters of sent and received frames, bytes and errors.
fn counters(pair: &Pair) -> String {
    let read = || {
        let stats = [&pair.a, &pair.b].map(|end| end.link()["stats64"].take());
        let of_direction =
            |counts: &Value| ["packets", "bytes", "errors"].map(|name| counts[name].as_u64().unwrap());
        stats.iter().flat_map(|stats| [&stats["tx"], &stats["rx"]]).flat_map(of_direction).collect::<Vec<_>>()
    };
    let mut frames = sized(pair, &[46, 100, 1500]);
    frames.push(frame(MULTICAST, STRANGER, ETHERTYPE, b""));
    let before = read();
    pair.exchange(&frames);
    format!("{:?}", read().iter().zip(before).map(|(after, before)| after - before).collect::<Vec<_>>())
}

fn features(end: &End, names: &str) -> String {
    end.sh(&format!("ethtool -k $IF | grep -E '^({names}):' | cut -d ' ' -f 1,2 | xargs"))
}

/// Sends one TCP GSO frame, and returns the lengths of the frames that arrive.
fn segmentation_offload(pair: &Pair) -> String {
    let (sender, receiver) = (pair.a.packet_socket(), pair.b.packet_socket());
    sender.expect_vnet_headers();
    let uncut = Uncut { tags: &[], is_ipv6: false, is_udp: false, segment_bytes: 1460 };
    let frame = uncut.frame(pair.b.mac(), pair.a.mac(), &[&[7; 4000][..], LAST].concat());
    let lengths = || {
        sender.send(&frame).unwrap();
        receiver.drain_until(LAST).iter().map(Vec::len).collect::<Vec<_>>()
    };
    let with_offload = lengths();
    pair.a.sh("ethtool -K $IF tso off");
    format!("{with_offload:?}, and without it {:?}", lengths())
}

/// Checks whether a program that reads raw frames sees them as they would appear on a physical cable.
fn tcp_without_offloads(pair: &Pair) -> String {
    const BYTES: usize = 200_000;
    pair.add_addresses();
    pair.sh("ethtool -K $IF tx off");
    let capture = pair.b.packet_socket();
    let listener = inside(&pair.b.netns, || TcpListener::bind((pair.b.address, 0))).unwrap();
    let to = listener.local_addr().unwrap();
    let mut client = inside(&pair.a.netns, || TcpStream::connect(to)).unwrap();
    let sending = thread::spawn(move || client.write_all(&vec![7; BYTES]).unwrap());
    let (mut server, _) = listener.accept().unwrap();
    server.set_read_timeout(Some(DEADLINE)).unwrap();
    server.read_exact(&mut vec![0; BYTES]).unwrap();
    sending.join().unwrap();
    let mut segments = capture.drain();
    segments.retain(|frame| frame[12..14] == [8, 0] && frame[23] == 6);
    let is_intact = |frame: &Vec<u8>| {
        Sum::pseudo_header(&frame[26..34], 6, frame.len() - 34).bytes(&frame[34..]).is_intact()
    };
    let longest = segments.iter().map(Vec::len).max();
    format!("longest frame {longest:?}, checksums are complete: {}", segments.iter().all(is_intact))
}

fn xdp_filter(pair: &Pair, mode: Mode, action: Action) -> String {
    xdp::attach(&pair.b.netns, &pair.b.name, mode, action).unwrap();
    let source = pair.a.mac();
    let destinations = [pair.b.mac(), STRANGER, MacAddr::BROADCAST, MULTICAST];
    let (_, arrived) = pair.exchange(&destinations.map(|to| frame(to, source, ETHERTYPE, b"")));
    let seen = arrived.iter().filter(|frame| xdp::is_stamped(frame)).count();
    format!("{} arrive, of which the program saw {seen}", arrived.len())
}

fn xdp_transmit(pair: &Pair, mode: Mode) -> String {
    // A veth interface only receives XDP_TX frames from its peer if it has a native XDP program itself.
    xdp::attach(&pair.a.netns, &pair.a.name, Mode::Native, Action::Pass).unwrap();
    xdp::attach(&pair.b.netns, &pair.b.name, mode, Action::Transmit).unwrap();
    let returned = pair.a.packet_socket();
    pair.exchange(&[to_b(pair)]);
    pair.b.packet_socket().send(&frame(STRANGER, STRANGER, ETHERTYPE + 1, b"<after it>")).unwrap();
    let frames = returned.drain_until(b"<after it>");
    format!("comes back: {}", frames.iter().any(|frame| xdp::is_stamped(frame) && holds(frame, b"<probe>")))
}
