//! Wires and networks without addresses, on one host and across two. Whatever enters one end must leave the other unchanged.

use std::io::ErrorKind;

use anyhow::ensure;
use vswitch_proto::api::Interfaces;
use vswitch_proto::id::MacAddr;
use vswitch_sys::netns::NetNs;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::frr;
use vswitch_tests::ovs::Ovs;
use vswitch_tests::packet::{Packet, Uncut, frame, holds};
use vswitch_tests::wait::{eventually, wait_until};
use vswitch_tests::{Cluster, Lab, rootless};

with_each_interface!(
    every_frame_passes_a_wire,
    every_frame_passes_a_wire_between_hosts,
    tagged_frames_that_are_too_long_between_hosts_are_counted,
    both_ends_lose_their_carrier,
    settings_that_a_container_has_made_outlast_the_daemon,
    a_ring_of_routers_goes_around_a_failed_link,
);

with_rootless_wires!(
    every_frame_passes_a_wire,
    both_ends_lose_their_carrier,
    a_ring_of_routers_goes_around_a_failed_link,
);

/// Marker that distinguishes test frames from the frames that the containers send on their own.
const MARK: &[u8] = b"<a frame of the test>";
const LAST: &[u8] = b"<a frame of the test><the last one>";

/// VLAN tags: VLAN 5, and VLAN 7 inside VLAN 6 (QinQ).
const TAGS: [&[u8]; 2] = [&[0x81, 0, 0, 5], &[0x88, 0xa8, 0, 6, 0x81, 0, 0, 7]];

/// Builds frames that a bridge would drop or deliver to the wrong end. The last frame ends with [`LAST`].
fn frames(source: MacAddr, mtu: usize) -> Vec<Vec<u8>> {
    let link_local = |last| MacAddr([0x01, 0x80, 0xc2, 0, 0, last]);
    let marked = |destination, source, ethertype| frame(destination, source, ethertype, MARK);
    let tagged = |tags: &[u8], payload: &[u8]| {
        let addresses = [&[0x02, 0, 0, 0, 0, 9][..], &source.0].concat();
        [&addresses, tags, &[0x88, 0xb5], payload].concat()
    };
    // A virtual router has the same address at both ends (RFC 5798 section 7.3).
    let vrrp = MacAddr([0, 0, 0x5e, 0, 1, 7]);
    let mut full = [MARK, &vec![7; mtu]].concat();
    full.truncate(mtu);
    vec![
        marked(link_local(0), source, 0x0027),
        marked(link_local(2), source, 0x8809),
        marked(link_local(3), source, 0x888e),
        marked(link_local(14), source, 0x88cc),
        marked(vrrp, vrrp, 0x88b5),
        marked(source, source, 0x88b5),
        marked(MacAddr::BROADCAST, source, 0x88b5),
        tagged(&[0x81, 0, 0x20, 5], &[MARK, &[0; 40]].concat()),
        tagged(TAGS[1], &[MARK, &[0; 40]].concat()),
        tagged(TAGS[0], &full),
        frame(vrrp, source, 0x88b5, &full),
        frame(vrrp, source, 0x88b5, LAST),
    ]
}

/// Sends all frames from one end to the other, and compares them with what arrives.
fn compare((from, sender): (&Lab, &str), (to, receiver): (&Lab, &str), mtu: usize) {
    let sent = frames(from.mac(sender, "r1-r2"), mtu);
    let out = Packet::open(&from.netns(sender), "eth1");
    let into = Packet::open(&to.netns(receiver), "eth1");
    into.keep_tags();
    sent.iter().for_each(|frame| out.send(frame).expect("it is sent"));
    let mut arrived = into.drain_until(LAST);
    arrived.retain(|frame| holds(frame, MARK));
    assert_eq!(arrived, sent, "from {sender} to {receiver}");
}

/// Sends tagged TCP and UDP GSO frames whose segments fill the MTU, and checks that the whole payload arrives.
fn compare_uncut((from, sender): (&Lab, &str), (to, receiver): (&Lab, &str), mtu: u16) {
    const SEVENS: usize = 50_000;
    let payload = [&[7; SEVENS][..], LAST].concat();
    let addresses = (to.mac(receiver, "r1-r2"), from.mac(sender, "r1-r2"));
    let out = Packet::open(&from.netns(sender), "eth1");
    out.expect_vnet_headers();
    let into = Packet::open(&to.netns(receiver), "eth1");
    into.keep_tags();
    for (tags, is_udp, is_ipv6) in [&[][..], TAGS[0], TAGS[1]]
        .into_iter()
        .flat_map(|tags| [(tags, false, false), (tags, false, true), (tags, true, false), (tags, true, true)])
    {
        let (ip_bytes, transport_bytes) = (if is_ipv6 { 40 } else { 20 }, if is_udp { 8 } else { 20 });
        let uncut = Uncut { tags, is_ipv6, is_udp, segment_bytes: mtu - ip_bytes - transport_bytes };
        match out.send(&uncut.frame(addresses.0, addresses.1, &payload)) {
            // Packet sockets do not support UDP GSO before Linux 6.2.
            Err(error) if is_udp && error.kind() == ErrorKind::InvalidInput => continue,
            sent => sent.expect("it is sent"),
        }
        let mut arrived = into.drain_until(LAST);
        arrived.retain(|frame| holds(frame, &[7; 100]) || holds(frame, LAST));
        assert!(arrived.iter().all(|frame| frame[12..].starts_with(tags)), "{uncut:?}");
        let sevens = arrived.iter().flatten().filter(|&&byte| byte == 7).count();
        assert!(sevens >= SEVENS, "{sevens} bytes in {} frames of {uncut:?}", arrived.len());
    }
}

/// In a switched network, the last frame would overtake the others, which wait in the TAP's queue while the daemon is paused.
#[test]
fn a_busy_wire_keeps_the_frames_of_all_flows_in_order() {
    // Only root can give the receiver a buffer for all frames.
    vswitch_needs::Need::Root.require();
    let lab = Lab::with_ports("tap");
    lab.ok(&["network", "create", "--wire", "r1-r2"]);
    let [out, into] = ["r1", "r2"].map(|name| {
        lab.run_idle(name, &["--net=r1-r2"]);
        Packet::open(&lab.netns(name), "eth0")
    });
    let source = lab.mac("r1", "r1-r2");
    let numbered = |number: u32| frame(source, source, 0x88b5, &[MARK, &number.to_be_bytes()].concat());
    let sent: Vec<_> =
        (0..2000).map(numbered).chain([frame(MacAddr::BROADCAST, source, 0x88cc, LAST)]).collect();
    lab.pause();
    sent.iter().for_each(|frame| out.send(frame).expect("it is sent"));
    lab.resume();
    let mut arrived = into.drain_until(LAST);
    arrived.retain(|frame| holds(frame, MARK));
    assert_eq!(arrived.iter().position(|frame| holds(frame, LAST)), Some(sent.len() - 1));
    assert!(arrived == sent);
}

/// Waits until a wire between two hosts is known to both.
fn wait_for_wire((from, sender): (&Lab, &str), (to, receiver): (&Lab, &str)) {
    let probe = frame(MacAddr::BROADCAST, from.mac(sender, "r1-r2"), 0x88b5, b"<is it there?>");
    let (out, into) = (Packet::open(&from.netns(sender), "eth1"), Packet::open(&to.netns(receiver), "eth1"));
    eventually("both hosts know the wire", || {
        out.send(&probe)?;
        ensure!(into.drain().contains(&probe));
        Ok(())
    });
}

pub fn every_frame_passes_a_wire(ports: &str) {
    const MTU: usize = 9500;
    let mut lab = Lab::with_ports(ports);
    lab.ok(&["network", "create", "--wire", "-o", "com.docker.network.driver.mtu=9500", "r1-r2"]);
    lab.run_idle("r1", &["--net=name=r1-r2,interface=eth1"]);
    lab.run_idle("r2", &[]);
    lab.ok(&["network", "connect", "--interface=eth1", "r1-r2", "r2"]);
    for _ in 0..2 {
        compare((&lab, "r1"), (&lab, "r2"), MTU);
        compare((&lab, "r2"), (&lab, "r1"), MTU);
        assert_eq!(lab.http("GET", "/v1/fdb?network=r1-r2", "").body.matches("learned").count(), 0);
        lab.kill9();
        lab.start();
    }
    if ports != "tap" {
        assert_eq!(lab.port("r1").path, "fast");
        lab.ok(&["impair", "set", "r1:eth1", "--delay=1ms"]);
        compare((&lab, "r1"), (&lab, "r2"), MTU);
        compare((&lab, "r2"), (&lab, "r1"), MTU);
        lab.ok(&["impair", "rm", "r1:eth1"]);
    }
    // Both kernels have assigned themselves an IPv6 link-local address, as they would on a cable.
    let link_local =
        lab.exec_ok("r2", &["ip", "-6", "-br", "address", "show", "dev", "eth1", "scope", "link"]);
    let address = link_local.split_whitespace().find_map(|word| word.split_once("/64")).expect("it has one");
    let ping = || lab.exec("r1", &["busybox", "ping6", "-c", "1", "-W", "1", &format!("{}%eth1", address.0)]);
    wait_until("it answers", ping, |ping| ping.code == 0);
}

fn every_frame_passes_a_wire_between_hosts(ports: &str) {
    let cluster = Cluster::with(2, &["--ports", ports]);
    cluster.join_all();
    let [one, two] = &cluster.labs[..] else { panic!("there are two") };
    one.ok(&["network", "create", "--wire", "-d", "overlay", "r1-r2"]);
    cluster.wait_until_equal();
    one.run_idle("r1", &["--net=name=r1-r2,interface=eth1"]);
    two.run_idle("r2", &["--net=name=r1-r2,interface=eth1"]);
    cluster.wait_until_equal();
    wait_for_wire((one, "r1"), (two, "r2"));
    // Each end has the MTU that the network was created with, which leaves space for two VLAN tags.
    for (lab, name) in [(one, "r1"), (two, "r2")] {
        assert_eq!(lab.exec_ok(name, &["cat", "/sys/class/net/eth1/mtu"]), "1442\n");
    }
    compare((one, "r1"), (two, "r2"), 1442);
    compare((two, "r2"), (one, "r1"), 1442);
    compare_uncut((one, "r1"), (two, "r2"), 1442);
    assert_eq!(one.dropped("tunnel_too_big"), 0);
    assert_eq!(one.port("r1").path, if ports == "tap" { "tap" } else { "fast" });

    one.run_idle("r3", &[]);
    let refused = one.fails(&["network", "connect", "r1-r2", "r3"], 4);
    assert_says(
        &refused,
        &["r1-r2 is a wire, and both of its ends are in use (r1 on node host0, r2 on node host1)"],
    );
    one.ok(&["link", "down", "r1:eth1"]);
    wait_for_carrier(two, "r2", "eth1", false);
    one.ok(&["link", "up", "r1:eth1"]);
    wait_for_carrier(two, "r2", "eth1", true);
    compare((two, "r2"), (one, "r1"), 1442);
}

fn tagged_frames_that_are_too_long_between_hosts_are_counted(ports: &str) {
    const SEGMENTS: u64 = 30;
    let cluster = Cluster::with(2, &["--ports", ports]);
    cluster.join_all();
    let [one, two] = &cluster.labs[..] else { panic!("there are two") };
    let mtu = "com.docker.network.driver.mtu=1450";
    one.ok(&["network", "create", "--wire", "-d", "overlay", "-o", mtu, "r1-r2"]);
    cluster.wait_until_equal();
    one.run_idle("r1", &["--net=name=r1-r2,interface=eth1"]);
    two.run_idle("r2", &["--net=name=r1-r2,interface=eth1"]);
    cluster.wait_until_equal();
    wait_for_wire((one, "r1"), (two, "r2"));
    let (out, source) = (Packet::open(&one.netns("r1"), "eth1"), one.mac("r1", "r1-r2"));
    let tagged = [&MacAddr::BROADCAST.0[..], &source.0, TAGS[0], &[0x88, 0xb5], &[0; 1450]].concat();
    out.send(&tagged).expect("a tag does not count here");
    wait_until("one is counted", || one.dropped("tunnel_too_big"), |dropped| *dropped == 1);
    out.expect_vnet_headers();
    let uncut = Uncut { tags: TAGS[0], is_ipv6: false, is_udp: false, segment_bytes: 1450 - 40 };
    let payload = vec![0; SEGMENTS as usize * usize::from(uncut.segment_bytes)];
    out.send(&uncut.frame(MacAddr::BROADCAST, source, &payload)).expect("it is sent");
    wait_until("each is counted", || one.dropped("tunnel_too_big"), |dropped| *dropped == 1 + SEGMENTS);
}

#[test]
fn a_bridge_without_addresses_spans_hosts() {
    let cluster = Cluster::joined(2);
    cluster.labs[0].ok(&["network", "create", "-d", "overlay", "--ipam-driver=null", "lan"]);
    cluster.wait_until_equal();
    for (n, lab) in (1..).zip(&cluster.labs) {
        lab.run_idle("c", &["--net=lan"]);
        lab.exec_ok("c", &["ip", "address", "add", &format!("192.0.2.{n}/24"), "dev", "eth0"]);
    }
    cluster.labs[0].wait_until_reaches("c", "192.0.2.2");
}

/// Waits until the carrier of a container's interface matches `has_carrier`.
fn wait_for_carrier(lab: &Lab, container: &str, interface: &str, has_carrier: bool) {
    let shown = || lab.exec_ok(container, &["ip", "-o", "link", "show", "dev", interface]);
    wait_until(&format!("the carrier of {container} is {has_carrier}"), shown, |link| {
        link.contains("NO-CARRIER") != has_carrier
    });
}

fn both_ends_lose_their_carrier(ports: &str) {
    let mut lab = Lab::with_ports(ports);
    lab.ok(&["network", "create", "--wire", "r1-r2"]);
    for name in ["r1", "r2"] {
        lab.run_idle(name, &["--net=r1-r2"]);
    }
    lab.ok(&["link", "down", "r1:eth0"]);
    for round in 0..3 {
        for name in ["r1", "r2"] {
            wait_for_carrier(&lab, name, "eth0", false);
        }
        match round {
            0 => {
                lab.kill9();
                lab.start();
            }
            1 => drop(lab.ok(&["restart", "-t=0", "r2"])),
            _ => {}
        }
    }
    assert_eq!(lab.ok(&["impair", "ls", "-q"]), "r1:eth0\n", "the end whose link was set down");
    lab.ok(&["link", "up", "r1:eth0"]);
    for name in ["r1", "r2"] {
        wait_for_carrier(&lab, name, "eth0", true);
    }
}

fn settings_that_a_container_has_made_outlast_the_daemon(ports: &str) {
    let mut lab = Lab::with_ports(ports);
    lab.ok(&["network", "create", "--ipam-driver=null", "lan"]);
    for name in ["r1", "r2"] {
        lab.run_idle(name, &["--net=lan"]);
    }
    lab.exec_ok("r1", &["ip", "link", "set", "eth0", "address", "02:00:00:00:00:07", "mtu", "1400"]);
    // A rootless daemon cannot connect the host.
    let has_host = !rootless::is_mode();
    if has_host {
        lab.ok(&["network", "connect", "--interface=up0", "lan", "host"]);
        lab.sh("ip link set up0 address 02:00:00:00:00:08 mtu 1300");
    }
    wait_until("nothing differs", || lab.ctl(&["verify"]), |verified| verified.code == 0);
    lab.exec_ok("r2", &["ip", "link", "set", "eth0", "down"]);
    let settings = |lab: &Lab| {
        let show = |interface| format!("cd /sys/class/net/{interface} && cat address mtu flags");
        let inside = |name| lab.exec_ok(name, &["sh", "-c", &show("eth0")]);
        (inside("r1"), inside("r2"), has_host.then(|| lab.sh(&show("up0"))))
    };
    let before = settings(&lab);
    lab.kill9();
    lab.start();
    assert_eq!(settings(&lab), before);
}

/// Starts FRR as router `n` of three. Its interface `ethN` leads to router N. Silent OSPF neighbors do not time out, so only a
/// lost carrier can signal a link failure.
fn run_router(lab: &Lab, n: usize) {
    let mut config = format!("interface lo\n ip address 10.255.0.{n}/32\n ip ospf area 0\n");
    let mut options = vec![format!("--name=r{n}"), "--sysctl=net.ipv4.ip_forward=1".into()];
    for other in [1, 2, 3].into_iter().filter(|other| *other != n) {
        let (low, high) = (n.min(other), n.max(other));
        options.push(format!("--net=name=r{low}-r{high},interface=eth{other}"));
        config += &format!(
            "interface eth{other}\n ip address 10.{low}.{high}.{n}/24\n ip ospf area 0\n ip ospf network point-to-point\n \
             ip ospf hello-interval 1\n ip ospf dead-interval 60000\n"
        );
    }
    config += &format!("router ospf\n ospf router-id 10.255.0.{n}\n");
    let script = format!("printf '%s' '{config}' >/tmp/frr.conf\n{}", frr::script("ospfd"));
    let options: Vec<&str> = options.iter().map(String::as_str).collect();
    lab.ok(&[&["run", "-d"], &options[..], &["--", "sh", "-c", &script]].concat());
}

fn a_ring_of_routers_goes_around_a_failed_link(ports: &str) {
    let lab = Lab::with_ports(ports);
    for wire in ["r1-r2", "r1-r3", "r2-r3"] {
        lab.ok(&["network", "create", "--wire", wire]);
    }
    (1..=3).for_each(|n| run_router(&lab, n));
    let wait_for_way = |from: &str, to: &str, interface: &str| {
        let way = || lab.exec(from, &["ip", "route", "get", to]).stdout;
        wait_until(&format!("{from} reaches {to} by {interface}"), way, |way| {
            way.contains(&format!("dev {interface} "))
        });
    };
    wait_for_way("r1", "10.255.0.3", "eth3");
    wait_for_way("r3", "10.255.0.1", "eth1");
    lab.wait_until_reaches("r1", "10.255.0.3");
    lab.ok(&["link", "down", "r1:eth3"]);
    wait_for_way("r1", "10.255.0.3", "eth2");
    wait_for_way("r3", "10.255.0.1", "eth2");
    lab.wait_until_reaches("r1", "10.255.0.3");
    lab.ok(&["link", "up", "r1:eth3"]);
    wait_for_way("r1", "10.255.0.3", "eth3");
}

/// Starts one of two routers on a wire. They share two VRRP virtual routers, and each is the preferred master of one.
fn run_virtual_routers(lab: &Lab, n: usize) {
    let mut config = format!("interface eth1\n ip address 192.0.2.{n}/24\n");
    let mut script = String::new();
    for id in [1, 2] {
        let priority = if id == n { 200 } else { 100 };
        config += &format!(
            " vrrp {id} version 3\n vrrp {id} priority {priority}\n vrrp {id} advertisement-interval 200\n \
             vrrp {id} ip 192.0.2.10{id}\n"
        );
        script += &format!(
            "ip link add vrrp{id} link eth1 address 00:00:5e:00:01:0{id} type macvlan mode bridge
             ip address add 192.0.2.10{id}/32 dev vrrp{id}; ip link set vrrp{id} up\n"
        );
    }
    script += &format!("printf '%s' '{config}' >/tmp/frr.conf\n{}", frr::script("vrrpd"));
    let name = format!("--name=r{n}");
    lab.ok(&["run", "-d", &name, "--net=name=r1-r2,interface=eth1", "--", "sh", "-c", &script]);
}

#[test]
fn routers_take_over_from_each_other_by_vrrp() {
    let lab = Lab::new();
    lab.ok(&["network", "create", "--wire", "r1-r2"]);
    (1..=2).for_each(|n| run_virtual_routers(&lab, n));
    // The virtual router's interface is down on the backup router.
    let wait_for = |router: &str, id: usize, is_master: bool| {
        let path = format!("/sys/class/net/vrrp{id}/proto_down");
        let look = || lab.exec(router, &["cat", &path]).stdout;
        let wanted = if is_master { "0\n" } else { "1\n" };
        wait_until(&format!("{router} is the master of {id}: {is_master}"), look, |down| down == wanted);
    };
    for (id, master, backup) in [(1, "r1:eth1", "r2"), (2, "r2:eth1", "r1")] {
        wait_for(backup, id, false);
        // The link stays up, but the master's advertisements are lost.
        lab.ok(&["impair", "set", master, "--loss=100%"]);
        wait_for(backup, id, true);
        lab.ok(&["impair", "rm", master]);
        wait_for(backup, id, false);
    }
}

/// Starts Open vSwitch in a container, where it bonds two interfaces.
fn start_bond(lab: &Lab, container: &str) -> Ovs {
    let ovs = Ovs::start(&NetNs::open(&lab.netns(container)).unwrap());
    ovs.vsctl("add-br br0 -- set bridge br0 datapath_type=netdev fail-mode=standalone");
    ovs.vsctl("add-bond br0 bond0 eth1 eth2 lacp=active other_config:lacp-time=fast");
    ovs.vsctl("set interface eth1 lldp:enable=true -- set interface eth2 lldp:enable=true");
    ovs
}

#[test]
fn switches_bond_wires_by_lacp_and_see_each_other_by_lldp() {
    let lab = Lab::new();
    for wire in ["one", "two"] {
        lab.ok(&["network", "create", "--wire", wire]);
    }
    for switch in ["s1", "s2"] {
        lab.run_idle(switch, &["--net=name=one,interface=eth1", "--net=name=two,interface=eth2"]);
    }
    let switches = ["s1", "s2"].map(|switch| start_bond(&lab, switch));
    let wait_for_links = |count: usize| {
        for ovs in &switches {
            let links = || ovs.appctl("lacp/show bond0");
            let has_partners = |links: &String| links.matches(" current attached").count() == count;
            wait_until(&format!("{count} links have a partner"), links, has_partners);
        }
    };
    wait_for_links(2);
    lab.ok(&["link", "down", "s1:eth2"]);
    wait_for_links(1);
    lab.ok(&["link", "up", "s1:eth2"]);
    wait_for_links(2);
    for (ovs, neighbor) in switches.iter().zip(["s2", "s1"]) {
        let macs = ["one", "two"].map(|wire| lab.mac(neighbor, wire).to_string());
        let seen = || ovs.appctl("autoattach/status");
        wait_until(&format!("{neighbor} is seen"), seen, |seen| macs.iter().all(|mac| seen.contains(mac)));
    }
}

#[test]
fn interfaces_have_the_names_that_are_asked_for() {
    let lab = Lab::new();
    for network in ["a", "b", "c"] {
        lab.ok(&["network", "create", "--wire", network]);
    }
    let ifname = "--net=name=b,driver-opt=com.docker.network.endpoint.ifname=core0";
    lab.run_idle("r1", &["--net=a", "--interface=up0", ifname]);
    let links = lab.exec_ok("r1", &["ls", "/sys/class/net"]);
    assert_eq!(links, "core0\nlo\nup0\n");
    let refused = lab.fails(&["network", "connect", "--interface=up0", "c", "r1"], 4);
    assert_says(&refused, &["container r1 already has an interface up0"]);
    for bad in ["a/b", "", "sixteen-letters-"] {
        let refused = lab.ctl(&["network", "connect", "--interface", bad, "c", "r1"]);
        assert!(refused.code == 2 && refused.stderr.contains("--interface"), "{bad:?}: {refused:?}");
    }
    let refused = lab.fails(&["network", "connect", "c", "host"], 2);
    assert_says(&refused, &["no addresses", "--interface"]);
}

#[test]
fn an_adopted_namespace_gets_a_named_interface_beside_its_own() {
    let lab = Lab::new();
    lab.ok(&["network", "create", "--wire", "c"]);
    lab.sh("ip netns add outside; ip -n outside tuntap add eth1 mode tap");
    let adopt = ["adopt", "--netns=/run/netns/outside", "--name=outside", "--net=c", "--interface"];
    let refused = lab.fails(&[&adopt[..], &["eth1"]].concat(), 1);
    assert_says(&refused, &["the interface eth1 already exists in the network namespace"]);
    lab.ok(&[&adopt[..], &["eth2"]].concat());
    let found: Interfaces = lab.http("GET", "/v1/containers/outside/interfaces?check=true", "").parsed();
    assert_eq!(found.interfaces.len(), 1, "{found:?}");
    assert_eq!((found.interfaces[0].name.as_str(), found.interfaces[0].problems.len()), ("eth2", 0));
}

#[test]
fn networks_without_addresses_say_so() {
    let lab = Lab::new();
    lab.ok(&["network", "create", "--wire", "r1-r2"]);
    lab.ok(&["network", "create", "--ipam-driver=null", "lan"]);
    for (name, is_wire) in [("r1-r2", true), ("lan", false)] {
        let shown = lab.inspect_network(name);
        assert_eq!((shown.wire, shown.enable_ipv4, shown.internal), (is_wire, false, true));
        assert_eq!((shown.ipam.driver.as_str(), shown.ipam.config.len()), ("null", 0));
    }
    for name in ["r1", "r2"] {
        lab.run_idle(name, &["--net=r1-r2"]);
    }
    let refused = lab.fails(&["run", "-d", "--net=r1-r2", "--", "sleep", "1"], 4);
    assert_says(
        &refused,
        &["network r1-r2 is a wire, and both of its ends are in use (r1, r2): disconnect one of them first"],
    );
    let refused = lab.fails(&["fdb", "add", "r1-r2", "02:00:00:00:00:99", "r1"], 2);
    assert_says(&refused, &["r1-r2 is a wire"]);
    for (arguments, told) in [
        (&["--wire", "--subnet=10.1.0.0/24", "x"][..], "--subnet"),
        (&["--wire", "-d=host", "x"], "only one network with the driver host"),
        (&["--ipam-driver=null", "--subnet=10.1.0.0/24", "x"], "has no subnets"),
        (&["--wire", "-o=vswitch.egress=off", "x"], "the option vswitch.egress has no effect"),
    ] {
        let refused = lab.ctl(&[&["network", "create"], arguments].concat());
        assert!(refused.code != 0 && refused.stderr.contains(told), "{arguments:?}: {refused:?}");
    }

    // Connect three containers to a bridge network, and let them set their own addresses.
    for n in 1..=3 {
        lab.run_idle(&format!("c{n}"), &["--net=lan"]);
        lab.exec_ok(&format!("c{n}"), &["ip", "address", "add", &format!("192.0.2.{n}/24"), "dev", "eth0"]);
    }
    lab.assert_reaches("c1", "192.0.2.2");
    lab.assert_reaches("c3", "192.0.2.1");
    let row = lab.ok(&["ps", "--filter=name=c1", "--format={{.Networks}}"]);
    assert_eq!(row, "lan\n");
}
