//! Offloads that are disabled individually, by an option of the daemon or by a missing kernel feature:
//! traffic still works, and the others remain active.

use nix::sys::socket::{setsockopt, sockopt::UdpGsoSegment};
use vswitch_tests::cluster::daemon_without;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::{Cluster, Endpoint, Host, Lab};

/// Size of a transfer in bytes.
const TRANSFER: usize = 16 << 20;

/// Payload size in bytes of a TCP segment over Ethernet without offloads.
const SEGMENT: usize = 1448;

/// Option that makes the workers forward all frames.
const TAP: &str = "--ports=tap";

/// A node of a cluster, and the offloads that its tunnel uses.
#[derive(Debug, Clone, Copy)]
struct Node {
    /// Features that the node's kernel lacks. See [`Lab::on_kernel_without`].
    missing: &'static str,
    /// Options for the node's daemon.
    options: &'static [&'static str],
    segments: bool,
    /// Whether frames are merged from several segments. `None` if that depends on how many datagrams arrive at once.
    coalesces: Option<bool>,
}

/// A node with all offloads.
const WHOLE: Node = Node { missing: "", options: &[], segments: true, coalesces: Some(true) };

const PAIRS: [[Node; 2]; 4] = [
    [WHOLE, Node { options: &["--no-udp-gso"], segments: false, ..WHOLE }],
    [
        Node { options: &["--no-udp-gro"], coalesces: Some(false), ..WHOLE },
        Node { options: &["--no-coalesce"], coalesces: Some(false), ..WHOLE },
    ],
    [
        Node { missing: "udp_segment", segments: false, ..WHOLE },
        Node { missing: "udp_gro", coalesces: None, ..WHOLE },
    ],
    [WHOLE, Node { missing: "udp_segment,udp_gro,uso", segments: false, coalesces: None, ..WHOLE }],
];

#[test]
fn offloads_of_tunnels_are_switched_off_apart() {
    for nodes in PAIRS {
        let mut cluster = Cluster::without_daemons();
        for (index, node) in nodes.iter().enumerate() {
            let host = cluster.plug(index);
            cluster.labs.push(daemon_without(node.missing, host, index, &[&[TAP], node.options].concat()));
        }
        cluster.join_all();
        let [one, two] = &cluster.labs[..] else { panic!("there are two") };
        one.ok(&["network", "create", "-d", "overlay", "--subnet=10.9.0.0/24", "net"]);
        let (a, b) = (Endpoint::run(one, "a", "net"), Endpoint::run(two, "b", "net"));
        one.assert_reaches("a", &b.ip(false).to_string());
        // Most frames go into the tunnel, so the GSO size is limited to what fits into one send.
        assert_says(
            &one.exec_ok("a", &["ip", "-details", "link", "show", "dev", "eth0"]),
            &[" gso_max_size 61833 "],
        );
        a.transfer(b, false, TRANSFER);
        b.transfer(a, false, TRANSFER);
        cluster.labs.iter().zip(nodes).for_each(|(lab, node)| check_tunnel(lab, node));
    }
}

fn check_tunnel(lab: &Lab, node: Node) {
    let tunnel = lab.stats().tunnel;
    assert_eq!(tunnel.segmented_sends > 0, node.segments, "{node:?}: {tunnel:?}");
    let coalesces = tunnel.coalesced_frames > 0;
    assert!(
        tunnel.rx_datagrams > 0 && node.coalesces.is_none_or(|it| it == coalesces),
        "{node:?}: {tunnel:?}"
    );
    assert!(node.segments || tunnel.refused_sends == 0, "{node:?}: {tunnel:?}");
    for feature in ["udp_segment", "udp_gro"] {
        let name = feature.to_uppercase();
        if node.missing.contains(feature) {
            lab.wait_for_log(&name);
        } else {
            assert!(!lab.log().contains(&name), "{node:?}: {}", lab.log());
        }
    }
}

/// Protocols for which a container's interface accepts GSO frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct TakesWhole {
    tcp: bool,
    udp: bool,
}

/// Checks traffic between the containers a and b on one host over both protocols. The offloads that the
/// kernel reports for their interfaces determine the expected number of frames.
fn check_interfaces(missing: &str, arguments: &[&str]) -> TakesWhole {
    let lab = Lab::on_kernel_without(missing, Host::new(), &[&[TAP], arguments].concat());
    lab.ok(&["network", "create", "--subnet=10.3.0.0/24", "net"]);
    let [a, b] = ["a", "b"].map(|name| Endpoint::run(&lab, name, "net"));
    let features = lab.exec_ok("a", &["ethtool", "-k", "eth0"]);
    let is_on = |feature: &str| features.contains(&format!("{feature}: on"));
    let whole = TakesWhole { tcp: is_on("tx-tcp-segmentation"), udp: is_on("tx-udp-segmentation") };
    let before = lab.stats().traffic.rx_frames;
    a.transfer(b, false, TRANSFER);
    let frames = lab.stats().traffic.rx_frames - before;
    let segments = (TRANSFER / SEGMENT) as u64;
    // The count includes acknowledgments.
    assert!(if whole.tcp { frames < segments / 2 } else { frames >= segments }, "{whole:?}: {frames} frames");
    let frames = frames_of_segments(a, b);
    assert!(
        if whole.udp { frames < DATAGRAMS as u64 } else { frames >= DATAGRAMS as u64 },
        "{frames} frames"
    );
    whole
}

/// Datagrams per send.
const DATAGRAMS: usize = 40;
const DATAGRAM_BYTES: usize = 1000;

/// Number of frames that the switch reads for datagrams that are sent with one call.
fn frames_of_segments(from: Endpoint<'_>, to: Endpoint<'_>) -> u64 {
    let (sender, receiver) = (from.udp(false), to.udp(false));
    let target = receiver.local_addr().expect("it is bound");
    setsockopt(&sender, UdpGsoSegment, &(DATAGRAM_BYTES as i32)).expect("the kernel has UDP_SEGMENT");
    let payload: Vec<u8> = (0..DATAGRAMS * DATAGRAM_BYTES).map(|at| (at * 7 + at / 256) as u8).collect();
    let mut buffer = [0; 2 * DATAGRAM_BYTES];
    let before = from.lab.stats().traffic.rx_frames;
    sender.send_to(&payload, target).expect("the kernel accepts it");
    for (n, expected) in payload.chunks(DATAGRAM_BYTES).enumerate() {
        let bytes = receiver.recv(&mut buffer).unwrap_or_else(|e| panic!("datagram {n}: {e}"));
        assert!(buffer[..bytes] == *expected, "datagram {n} is not what was sent");
    }
    from.lab.stats().traffic.rx_frames - before
}

#[test]
fn segmentation_of_tcp_and_udp_is_switched_off_apart() {
    let all = check_interfaces("", &[]);
    assert!(all.tcp, "{all:?}");
    assert_eq!(check_interfaces("", &["--no-tso"]), TakesWhole { tcp: false, ..all });
    assert_eq!(check_interfaces("", &["--no-uso"]), TakesWhole { udp: false, ..all });
    assert_eq!(check_interfaces("uso", &[]), TakesWhole { udp: false, ..all });
}
