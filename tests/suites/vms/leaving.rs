//! A virtual machine in an encrypted network, on a node that is removed from its cluster or leaves it. Like a guest whose card has lost its
//! link, the test sends the network's traffic through the other cards.

vswitch_needs::needs!(Root);

use std::net::{SocketAddr, SocketAddrV4};

use vswitch_tests::endpoint::Endpoint;
use vswitch_tests::lan::mac_of;

use super::*;
use crate::encryption::MARKER;
use crate::leaving::{DISTANT, join, remove, two_nodes, uplink};

/// Sends a UDP datagram from the card of `vm` in a network.
fn send_datagram(
    lab: &Lab,
    card: &UnixStream,
    network: &str,
    next_hop: MacAddr,
    to: SocketAddrV4,
    payload: &[u8],
) {
    let source: Ipv4Addr = lab.address("vm", network).parse().unwrap();
    let builder = PacketBuilder::ethernet2(lab.mac("vm", network).0, next_hop.0)
        .ipv4(source.octets(), to.ip().octets(), 64)
        .udp(4000, to.port());

    let mut frame = Vec::new();
    builder.write(&mut frame, payload).unwrap();
    send_frame(card, &frame);
}

#[test]
fn a_guest_sends_nothing_unencrypted() {
    let mut cluster = two_nodes(&["--ports=veth"]);
    let uplink = uplink(&cluster);
    let [voter, lab] = &mut cluster.labs[..] else { panic!("there are two") };
    lab.ok(&words(
        "network create -d macvlan -o parent=u0 --subnet=10.8.0.0/24 --ip-range=10.8.0.192/28 lan",
    ));
    lab.ok(&words("vm add --name vm --stream --net=blue --net=bridge --net=lan"));

    let receiver = Endpoint::new(voter, "receiver", "blue").udp(false);
    let SocketAddr::V4(target) = receiver.local_addr().unwrap() else { panic!("it is IPv4") };
    let gateway: Ipv4Addr = lab.endpoint("vm", "bridge").gateway.parse().unwrap();
    let next_hops = [("bridge", MacAddr::from_ipv4(gateway)), ("lan", mac_of(voter, "u0"))];

    let assert_secret = |lab: &Lab| {
        for (network, next_hop) in next_hops {
            let card = plug(lab, "vm", network);
            let before = lab.dropped("egress_isolated");
            send_datagram(lab, &card, network, next_hop, target, MARKER);
            wait_until("the datagram is dropped", || lab.dropped("egress_isolated"), |now| *now > before);

            send_datagram(lab, &card, network, next_hop, SocketAddrV4::new(DISTANT, 9), b"<public>");
            assert!(!uplink.drain_until(b"<public>").iter().any(|frame| holds(frame, MARKER)), "{network}");
        }
    };
    let assert_cannot_leave = |lab: &Lab| {
        let refusal = lab.fails(&words("cluster leave --force"), 4);
        assert_says(&refusal, &["unencrypted through another network: vm:", "disconnect them"]);
    };

    assert_secret(lab);
    assert_cannot_leave(lab);
    let path = lab.path(socket(lab, "vm", "blue").path);
    remove(voter, lab);
    wait_until("the card loses its link", || path.exists(), |exists| !exists);
    assert_secret(lab);
    lab.kill9();
    lab.start();
    assert_secret(lab);

    assert_cannot_leave(lab);
    assert_says(&lab.fails(&words("cluster leave"), 4), &["virtual machines"]);
    for (network, _) in next_hops {
        lab.ok(&["network", "disconnect", network, "vm"]);
    }
    lab.ok(&words("cluster leave --force"));
    let refusal = lab.fails(&words("network connect bridge vm"), 4);
    assert_says(&refusal, &["former cluster", "`vswitchctl network disconnect blue vm`"]);

    join(voter, lab);
    wait_until("the socket is back", || path.exists(), |exists| *exists);
    let card = plug(lab, "vm", "blue");
    receiver.set_nonblocking(true).unwrap();
    let is_heard = || {
        send_datagram(lab, &card, "blue", voter.mac("receiver", "blue"), target, MARKER);
        receiver.recv(&mut [0; 100]).is_ok()
    };
    wait_until("the guest is heard again", is_heard, |is_heard| *is_heard);
    assert!(!uplink.drain().iter().any(|frame| holds(frame, MARKER)));

    lab.ok(&words("cluster leave --force"));
    lab.ok(&words("network disconnect blue vm"));
    lab.ok(&words("network connect bridge vm"));
}
