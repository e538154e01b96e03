//! A virtual machine in an encrypted network, on a node that is removed from its cluster or leaves it. Like a guest whose card has lost its
//! link, the first test sends the network's traffic through the other cards.

vswitch_needs::needs!(Root);

use std::net::{SocketAddr, SocketAddrV4};

use vswitch_tests::endpoint::Endpoint;
use vswitch_tests::guest::{self, Guest};
use vswitch_tests::lan::mac_of;

use super::*;
use crate::encryption::MARKER;
use crate::leaving::{DISTANT, damage, join, remove, two_nodes, uplink};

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

    assert_secret(lab);
    let path = lab.path(socket(lab, "vm", "blue").path);
    remove(voter, lab);
    wait_until("the card loses its link", || path.exists(), |exists| !exists);
    assert_secret(lab);
    lab.kill9();
    lab.start();
    assert_secret(lab);

    damage(lab);
    assert_secret(lab);
    lab.ok(&words("cluster leave --force"));
    assert_secret(lab);

    // A card that is added later is covered too.
    lab.ok(&words("network disconnect lan vm"));
    lab.ok(&words("network connect lan vm"));
    assert_secret(lab);
    lab.kill9();
    lab.start();
    assert_secret(lab);

    join(voter, lab);
    // One of the crashes may have left the socket's file behind, so the file proves nothing.
    let card = wait_until("the socket is back", || UnixStream::connect(&path), Result::is_ok).unwrap();
    wait_for_status(lab, "vm", "blue", SocketStatus::Running);
    receiver.set_nonblocking(true).unwrap();
    let is_heard = || {
        send_datagram(lab, &card, "blue", voter.mac("receiver", "blue"), target, MARKER);
        receiver.recv(&mut [0; 100]).is_ok()
    };
    wait_until("the guest is heard again", is_heard, |is_heard| *is_heard);
    assert!(!uplink.drain().iter().any(|frame| holds(frame, MARKER)));
}

#[test]
fn a_real_guest_sends_nothing_unencrypted() {
    const SECRET: &str = "secret-of-the-guest";
    if !guest::is_available() {
        return;
    }

    let cluster = two_nodes(&[]);
    let uplink = uplink(&cluster);
    let [voter, lab] = &cluster.labs[..] else { panic!("there are two") };
    lab.ok_again(&words("vm add --name vm --net=bridge --net=blue"));
    let mut guest = Guest::boot(lab, &[], lab.ok(&words("vm options vm --memory 192m")).trim());
    guest.eventually("udhcpc -nq -O mtu -s /dhcp -i eth0");

    let receiver = Endpoint::new(voter, "receiver", "blue").udp(false);
    receiver.set_nonblocking(true).unwrap();
    let target = receiver.local_addr().unwrap();

    // A TFTP request is a datagram that contains the name of a file.
    let send = |guest: &mut Guest, text: &str, to: SocketAddr| {
        guest.sh(&format!(
            "tftp -g -r {text} -l /dev/null {} {} & usleep 200000; kill $! || true",
            to.ip(),
            to.port()
        ));
        uplink.drain().iter().any(|frame| holds(frame, text.as_bytes()))
    };
    let send_secret = |guest: &mut Guest| assert!(!send(guest, SECRET, target), "the datagram is readable");
    let assert_delivered = |guest: &mut Guest| {
        guest.eventually("udhcpc -nq -O mtu -s /dhcp -i eth1");
        while receiver.recv(&mut [0; 100]).is_ok() {}
        let is_heard = || {
            send_secret(guest);
            receiver.recv(&mut [0; 100]).is_ok()
        };
        wait_until("the guest is heard", is_heard, |is_heard| *is_heard);
    };
    let assert_dropped = |guest: &mut Guest| {
        let before = lab.dropped("egress_isolated");
        let dropped = || {
            send_secret(guest);
            lab.dropped("egress_isolated")
        };
        wait_until("the datagrams are dropped", dropped, |now| *now > before + 1);
    };

    let is_readable = || send(&mut guest, "public", (DISTANT, 9).into());
    wait_until("the guest reaches the uplink", is_readable, |is_readable| *is_readable);
    assert_delivered(&mut guest);

    // A network manager removes the address of a card that has lost its link.
    remove(voter, lab);
    guest.eventually("grep 0 /sys/class/net/eth1/carrier; ip address flush eth1");
    assert_dropped(&mut guest);
    lab.ok(&words("cluster leave --force"));
    assert_dropped(&mut guest);

    join(voter, lab);
    assert_delivered(&mut guest);
}
