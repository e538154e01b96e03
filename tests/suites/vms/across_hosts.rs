//! Two real guests on different hosts, which run with nothing but the options that `vm options` prints.

use std::os::unix::net::UnixStream;

use vswitch_proto::api::SocketStatus;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::guest::{self, Guest};
use vswitch_tests::process::Process;
use vswitch_tests::{Cluster, Lab};

use super::{socket, wait_for_status, words};

/// The networks of the cards `eth0`, `eth1` and `eth2`. The last card has a stream socket.
const NETWORKS: [&str; 3] = ["cable", "secret", "plain"];

/// Returns the address of the guest on host `side` in one of its networks.
fn address(labs: &[Lab], side: usize, network: &str) -> String {
    match network {
        "cable" => format!("192.0.2.{}", side + 1),
        "small" => format!("198.51.100.{}", side + 1),
        "secret" => labs[side].address(&format!("fast{side}"), network),
        _ => labs[side].address(&format!("slow{side}"), network),
    }
}

/// Returns the options for the card `eth3`, which does not pass its MTU to the guest. On the first host it has segmentation offload.
/// On the second, it sends single packets through a stream socket, as an e1000 card does.
fn card_without_mtu(lab: &Lab, side: usize) -> String {
    let flags = ["", " --stream --connect"][side];
    lab.ok(&words(&format!("vm add --name old{side} --net small{flags}")));
    let options = lab.ok(&words(&format!("vm options old{side}")));
    let (_, card) = options.split_once("memory-backend=vswitch-memory").unwrap();
    card.replace("vswitch0", "old").replace(",host_mtu=1442", "")
}

/// Boots the guest on host `side`, gives it static addresses, and lets it serve a large file. The second guest has no receive
/// offloads.
fn boot(labs: &[Lab], side: usize) -> Guest {
    let lab = &labs[side];
    lab.ok(&words(&format!("vm add --name fast{side} --net cable --net secret")));
    lab.ok(&words(&format!("vm add --name slow{side} --net plain --stream --connect")));
    let flags = ["", " --no-rx-offload"][side];
    let options = lab.ok(&words(&format!("vm options fast{side} slow{side} --memory 192m{flags}")));
    guest::add_xdp_and_bonding(lab);
    let mut guest = Guest::boot(lab, &[], &format!("{} {}", options.trim(), card_without_mtu(lab, side)));
    for (number, network) in NETWORKS.into_iter().enumerate() {
        let mtu = lab.inspect_network(network).mtu.unwrap();
        assert!(mtu < 1500);
        assert_eq!(guest.sh(&format!("cat /sys/class/net/eth{number}/mtu")), mtu.to_string());
        guest.sh(&format!("ip address add {}/24 dev eth{number}", address(labs, side, network)));
    }
    guest.sh("seq 30000 >/tmp/large; httpd -h /tmp");
    guest
}

/// Checks that each guest can download the other's file through a network.
fn exchange_tcp(labs: &[Lab], guests: &mut [Guest; 2], network: &str) {
    for (side, guest) in guests.iter_mut().enumerate() {
        let other = address(labs, 1 - side, network);
        guest.eventually(&format!("ping -c 1 -W 1 {other}"));
        guest.sh(&format!("wget -qO- http://{other}/large | cmp - /tmp/large"));
    }
}

/// Checks that the switch splits the TCP segments of guests that keep an MTU of 1500.
fn use_cards_without_mtu(labs: &[Lab], guests: &mut [Guest; 2]) {
    let warning = labs[1].ctl(&words("vm options old1 --model e1000")).stderr;
    assert_says(&warning, &["the MTU of eth0 is 1442, but e1000 cards cannot"]);
    for (side, guest) in guests.iter_mut().enumerate() {
        assert_eq!(guest.sh("cat /sys/class/net/eth3/mtu"), "1500");
        guest.sh(&format!("ip address add {}/24 dev eth3", address(labs, side, "small")));
    }
    exchange_tcp(labs, guests, "small");
}

/// Adds a vhost-user card to a running guest, and checks that QEMU refuses to save a guest with such cards.
fn plug_virtio_card(lab: &Lab, guest: &mut Guest) {
    lab.ok(&words("network connect bridge fast0"));
    let options = lab.ok(&words("vm options fast0")).trim().replace("vswitch2", "third");
    guest.plug(words(&options).last_chunk::<6>().unwrap());
    guest.eventually("ip link set eth4 up; udhcpc -nq -O mtu -s /dhcp -i eth4");
    assert_says(&guest.monitor("migrate exec:true"), &["vhost-user"]);
}

/// Checks that a card with receive offloads refuses an XDP program, and that TCP works with one on the other cards.
fn attach_xdp(labs: &[Lab], guests: &mut [Guest; 2]) {
    assert_says(&guests[0].run("xdp eth1").1, &["Operation not supported"]);
    guests[1].sh("xdp eth1; xdp eth2");
    exchange_tcp(labs, guests, "secret");
    exchange_tcp(labs, guests, "plain");
}

/// Puts both ends of the wire into an 802.3ad bond, and waits until each bond collects and distributes frames.
fn bond_wire(labs: &[Lab], guests: &mut [Guest; 2]) {
    for (side, guest) in guests.iter_mut().enumerate() {
        guest.sh("insmod /bonding/tls.ko; insmod /bonding/bonding.ko mode=802.3ad lacp_rate=fast miimon=100");
        guest.sh("ip address flush eth0; ip link set eth0 down; ip link set bond0 mtu 1442 up");
        guest.sh("echo +eth0 >/sys/class/net/bond0/bonding/slaves");
        guest.sh(&format!("ip address add {}/24 dev bond0", address(labs, side, "cable")));
    }
    for guest in guests.iter_mut() {
        guest.eventually(
            "usleep 200000; grep -x 63 /sys/class/net/eth0/bonding_slave/ad_partner_oper_port_state",
        );
    }
    exchange_tcp(labs, guests, "cable");
}

/// Checks that guests stay connected while a tracer stops the daemon at every system call.
fn trace_daemon(labs: &[Lab], guests: &mut [Guest; 2]) {
    let mut strace =
        Process::spawn(&labs[0], &["sh", "-c", "exec strace -f -o /dev/null -p $(pidof vswitchd)"]);
    strace.wait_for("attached");
    exchange_tcp(labs, guests, "secret");
    strace.signal("TERM");
    strace.wait();
    assert_eq!(socket(&labs[0], "fast0", "secret").violations, 0);
}

/// Checks that QEMU stays quiet while a link is down, and that the next QEMU is served although the link is still down.
fn take_link_down(lab: &Lab, mut guest: Guest) {
    lab.ok(&words("link down fast0:eth1"));
    guest.eventually("grep 0 /sys/class/net/eth1/carrier");
    let before = guest.messages();
    // QEMU tries to reconnect at least once a second.
    guest.sh("sleep 2; grep 0 /sys/class/net/eth1/carrier");
    assert_eq!(guest.messages(), before);
    drop(guest);
    let _next = UnixStream::connect(lab.path(socket(lab, "fast0", "secret").path)).unwrap();
    wait_for_status(lab, "fast0", "secret", SocketStatus::Connected);
}

#[test]
fn guests_with_static_addresses_exchange_full_size_packets() {
    if !guest::is_available() {
        return;
    }
    let cluster = Cluster::joined(2);
    let labs = &cluster.labs[..];
    labs[0].ok(&words("network create -d overlay --wire cable"));
    labs[0].ok(&words("network create -d overlay -o encrypted secret"));
    labs[0].ok(&words("network create -d overlay plain"));
    labs[0].ok(&words("network create -d overlay --wire small"));
    let mut guests = [0, 1].map(|side| boot(labs, side));
    for network in NETWORKS {
        exchange_tcp(labs, &mut guests, network);
        guests[0].eventually(&format!("ping -c 1 -W 1 -s 3000 {}", address(labs, 1, network)));
    }
    trace_daemon(labs, &mut guests);
    attach_xdp(labs, &mut guests);
    use_cards_without_mtu(labs, &mut guests);
    bond_wire(labs, &mut guests);
    plug_virtio_card(&labs[0], &mut guests[0]);
    for lab in labs {
        assert_eq!((lab.dropped("oversized"), lab.dropped("tunnel_too_big")), (0, 0));
    }
    let [first, _] = guests;
    take_link_down(&labs[0], first);
}
