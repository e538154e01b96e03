//! The LAN of one host: reachability, VLANs, wires and faults of the parent.

vswitch_needs::needs!(Root);

use std::net::{IpAddr, Ipv4Addr};

use serde_json::{Value, json};
use vswitch_proto::id::MacAddr;
use vswitch_tests::cluster::{self, address};
use vswitch_tests::cni::Pod;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::endpoint::Endpoint;
use vswitch_tests::lan::{Lan, ROUTER, assert_multicast_arrives_once, exchange, mac_of, netns};
use vswitch_tests::packet::{ETHERTYPE, Packet, frame, holds, with_partial_checksum};
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Host, Lab};

mod af_xdp;
mod dhcp;
mod engines;
mod guests;
mod hosts;
mod lease_settings;
mod names;
mod power_cut;
pub mod security;
mod servers;
mod static_guests;

const RANGE: [&str; 2] = ["--subnet=10.8.0.0/24", "--ip-range=10.8.0.192/28"];

fn create(lab: &Lab, arguments: &[&str]) {
    lab.ok(&[&["network", "create", "-d", "macvlan"], arguments].concat());
}

/// Creates a pod whose CNI configuration describes the network `lan`, with DHCP on `u0`.
fn pod(host: &Host, id: &str) -> Pod {
    let pod = Pod::new(host, id).with("subnet", Value::Null).with("driver", json!("macvlan"));
    pod.with("name", json!("lan")).with("options", json!({ "parent": "u0" }))
}

/// Runs a command that must fail with one line that contains `text`.
fn refuses(lab: &Lab, command: &str, text: &str) {
    let output = lab.ctl(&command.split(' ').collect::<Vec<_>>());
    assert!(
        output.code != 0 && output.stderr.lines().count() == 1 && output.stderr.contains(text),
        "{command}: {output:?}"
    );
}

/// Waits until `doctor` reports all of these texts, or none of them.
fn wait_for_doctor(lab: &Lab, texts: &[&str], is_expected: bool) {
    let words = || lab.ctl(&["doctor"]).stdout.split_whitespace().collect::<Vec<_>>().join(" ");
    wait_until(&format!("doctor says {texts:?}: {is_expected}"), words, |shown| {
        texts.iter().all(|text| shown.contains(text) == is_expected)
    });
}

/// Returns a machine's addresses and routes, except for the IPv6 addresses and routes that router advertisements add.
fn addresses(host: &Host) -> String {
    host.sh("ip -oneline address show permanent | awk '!/vswitch[0-9]/ { print $2, $4 }'
         ip -4 route; ip -6 route show proto kernel | grep ^fe80")
}

/// Returns everything about a machine's interfaces that a network must restore.
fn interfaces(host: &Host, parent: &str) -> String {
    let shown = host.sh(&format!(
        "ip -brief link | grep -v '^vswitch[0-9]'; ip -4 -brief address; ip -4 route
         for hook in ingress egress; do tc filter show dev {parent} $hook | grep 'vswitch_\\(lan\\|host\\)' || true; done"
    ));
    // Omit the operational state, which the kernel updates up to a second after the carrier. The flags UP and LOWER_UP remain.
    let shown = shown.replace("NO-CARRIER,", "");
    let is_lasting = |word: &&str| !["UP", "DOWN", "LOWERLAYERDOWN", "UNKNOWN", "linkdown"].contains(word);
    shown.split_whitespace().filter(is_lasting).collect::<Vec<_>>().join(" ")
}

/// Builds a UDP packet over IPv4 for the router. Its checksums are not valid, which port security does not check.
fn packet(mac: MacAddr, source: Ipv4Addr, port: u16, marker: &[u8]) -> Vec<u8> {
    let ip = [&[0x45, 0, 0, 46, 0, 0, 0, 0, 64, 17, 0, 0][..], &source.octets(), &ROUTER.octets()].concat();
    let udp = [[0, 67], port.to_be_bytes(), [0, 26], [0, 0]].concat();
    frame(MacAddr([2, 0, 0, 0, 0, 0xfe]), mac, 0x0800, &[&ip, &udp, marker].concat())
}

fn tagged(mut frame: Vec<u8>, vlan: u8) -> Vec<u8> {
    frame.splice(12..12, [0x81, 0, 0, vlan]);
    frame
}

/// Checks `port ls`, `host-gateway` and the DNS servers for the network `lan`, an internal network and a wire.
fn assert_no_gateway_is_assumed(lab: &Lab) {
    lab.ok(&["network", "create", "--internal", "closed"]);
    lab.ok(&["network", "create", "--wire", "cable"]);
    lab.run_idle("d", &["--net=closed", "--net=cable"]);
    let gateways = lab.ok(&["port", "ls", "--format", "{{.network}} {{.gateway}} <{{.gateway_reason}}>"]);
    assert_says(&gateways, &["lan none <>", "closed none <>", "cable none <>"]);
    assert!(!gateways.contains("bridge none"), "{gateways}");
    let file = |networks: [&str; 2], flag: &str, path: &str| {
        lab.ctl(&["run", "--rm", "--user=nobody", networks[0], networks[1], flag, "--", "cat", path])
    };
    let add_host = "--add-host=x:host-gateway";
    for other in ["--net=closed", "--net=cable"] {
        let hosts = file([other, "--net=lan"], add_host, "/etc/hosts");
        let entries: Vec<&str> = hosts.stdout.lines().filter(|line| line.ends_with("\tx")).collect();
        assert_eq!((entries, hosts.stderr.as_str()), (vec![format!("{}\tx", address(0)).as_str()], ""));
    }
    let unreachable = file(["--net=closed", "--net=cable"], add_host, "/etc/hosts");
    assert_says(&unreachable.stderr, &["x:host-gateway does not work"]);
    // A wire has no DNS server, and the router is not a gateway of vswitch.
    for (other, flag) in [("--net=cable", add_host), ("--net=closed", "--dns=10.8.0.254")] {
        assert_says(&file([other, "--net=lan"], flag, "/etc/resolv.conf").stdout, &["nameserver 10.8.0.254"]);
    }
}

#[test]
fn the_host_its_containers_and_the_lan_reach_each_other() {
    // The parent is a bridge, because a veth delivers all frames even without promiscuous mode.
    let mut lan = Lan::new();
    let host = lan.plug(0);
    host.sh(&format!(
        "ip address flush dev u0; ip link add br0 type bridge forward_delay 0; ip link set u0 master br0; ip link set br0 up
         ip address add {}/24 dev br0; ip route add default via {ROUTER}; echo nameserver 127.0.0.53 >/tmp/resolv.conf
         mount --bind /tmp/resolv.conf /etc/resolv.conf",
        address(0)
    ));
    lan.cluster.labs.push(cluster::daemon(host, 0, &[]));
    let lab = lan.host(0);
    let (before, addresses_before) = (interfaces(lab, "br0"), addresses(lab));
    refuses(lab, "network create -d macvlan -o parent=u0 lan", "use -o parent=br0");
    create(lab, &["-o", "parent=br0", "lan"]);
    let [a, b] = ["a", "b"].map(|name| Endpoint::run(lab, name, "lan"));
    let c = Endpoint::run(lab, "c", "bridge");
    lan.wait_for_lease(&["a", &lab.address("a", "lan"), &lab.mac("a", "lan").to_string()], true);
    let network = lab.inspect_network("lan");
    assert_eq!((network.driver.as_str(), network.ipam.driver.as_str()), ("macvlan", "dhcp"));
    assert_says(&lab.exec_ok("a", &["cat", "/etc/resolv.conf"]), &["nameserver 10.8.0.254"]);
    lab.assert_reaches("a", "b");
    assert_no_gateway_is_assumed(lab);

    let (router, own) = (netns(lan.router()), netns(lab));
    for offloads in ["on", "off"] {
        lab.sh(&format!("for name in u0 br0; do ethtool -K $name tx {offloads}; done >/dev/null"));
        for other in [&router, &own, &b.netns(), &c.netns()] {
            exchange(other, &a.netns(), a.ip(false));
        }
        exchange(&a.netns(), &router, ROUTER.into());
        exchange(&a.netns(), &own, address(0).into());
        exchange(&c.netns(), &router, ROUTER.into());
    }
    let trace = lab.ok(&["trace", "a", &ROUTER.to_string()]);
    assert_says(&trace, &["delivered to the LAN on br0", "fast"]);
    assert_multicast_arrives_once(&[
        (a.netns(), a.ip(false)),
        (b.netns(), b.ip(false)),
        (own.clone(), address(0).into()),
        (router.clone(), ROUTER.into()),
    ]);
    exchange(&a.netns(), &router, "fd08::fe".parse().unwrap());
    assert_says(&lab.exec_ok("a", &["ip", "-6", "address"]), &["inet6 fd08:"]);
    assert_eq!(lab.exec_ok("a", &["cat", "/proc/sys/net/ipv6/conf/eth0/accept_ra_rt_info_max_plen"]), "64\n");

    // An impaired container is on the slow path, and frames for it must not go to the LAN.
    lab.ok(&["impair", "set", "b:eth0", "--delay=1ms"]);
    exchange(&a.netns(), &b.netns(), b.ip(false));
    exchange(&router, &b.netns(), b.ip(false));
    lab.ok(&["verify"]);
    wait_for_doctor(lab, &["overlaps", "LAN"], false);
    assert_says(&lab.ok(&["graph", "--format=mermaid"]), &["10.8.0.0/24 macvlan on br0"]);
    assert_eq!(addresses(lab), addresses_before);

    lab.sh("nft 'add table ip test; add chain ip test in { type filter hook input priority 0; }'");
    lab.assert_reaches("a", &address(0).to_string());
    lab.sh("nft add rule ip test in iifname br0 drop");
    lab.assert_cannot_reach("a", &address(0).to_string());
    lab.sh("nft delete table ip test");

    lab.ok(&["rm", "-f", "a", "b", "c", "d"]);
    lab.ok(&["network", "rm", "lan"]);
    lan.wait_for_lease(&["a"], false);
    lab.sh("for name in u0 br0; do ethtool -K $name tx on; done >/dev/null");
    assert_eq!(interfaces(lab, "br0"), before);
}

#[test]
fn each_vlan_is_a_network_of_its_own() {
    let mut lan = Lan::new();
    (0..2).for_each(|_| lan.add_host(&[]));
    let lab = lan.host(0);
    let before = interfaces(lab, "u0");
    create(lab, &[RANGE[0], RANGE[1], "-o", "parent=u0", "lan"]);
    for (index, range) in ["--ip-range=10.42.0.16/28", "--ip-range=10.42.0.32/28"].into_iter().enumerate() {
        create(
            lan.host(index),
            &["--subnet=10.42.0.0/24", range, "-o", "parent=u0.42", "-o", "macvlan_mode=bridge", "iot"],
        );
    }
    let (a, b, plain) = (
        Endpoint::run(lab, "a", "iot"),
        Endpoint::run(lan.host(1), "b", "iot"),
        Endpoint::run(lab, "plain", "lan"),
    );
    exchange(&a.netns(), &b.netns(), b.ip(false));

    let [in_a, in_plain] = [a, plain].map(|end| Packet::open(&end.netns(), "eth0"));
    let cable = Packet::open(&netns(lan.router()), "port0");
    cable.keep_tags();
    let source = MacAddr([2, 0, 0, 0, 0, 0xfe]);
    for destination in [MacAddr::BROADCAST, lab.mac("a", "iot"), lab.mac("plain", "lan")] {
        cable.send(&tagged(frame(destination, source, ETHERTYPE, b"<43>"), 43)).unwrap();
        cable.send(&tagged(frame(destination, source, ETHERTYPE, b"<42>"), 42)).unwrap();
        cable.send(&frame(destination, source, ETHERTYPE, b"<untagged>")).unwrap();
    }
    let last = frame(MacAddr::BROADCAST, source, ETHERTYPE, b"<last>");
    [tagged(last.clone(), 42), last].iter().for_each(|frame| cable.send(frame).unwrap());
    let counts = |socket: &Packet| {
        let frames = socket.drain_until(b"<last>");
        [&b"<untagged>"[..], b"<42>", b"<43>"]
            .map(|marker| frames.iter().filter(|frame| holds(frame, marker)).count())
    };
    assert_eq!([counts(&in_a), counts(&in_plain)], [[0, 2, 0], [2, 0, 0]]);
    let sent = frame(MacAddr::BROADCAST, lab.mac("a", "iot"), ETHERTYPE, b"<out>");
    in_a.send(&sent).unwrap();
    assert!(cable.drain_until(b"<out>").contains(&tagged(sent, 42)));

    // The parent stays promiscuous until its last network is removed.
    lab.ok(&["rm", "-f", "a", "plain"]);
    lab.ok(&["network", "rm", "lan"]);
    assert_says(&lab.sh("ip link show u0"), &["PROMISC"]);
    lab.ok(&["network", "prune", "-f"]);
    wait_until("the parent is restored", || interfaces(lab, "u0"), |now| *now == before);
}

#[test]
fn a_vlan_interface_of_the_kernel_is_used_whatever_its_name() {
    let mut lan = Lan::new();
    lan.add_host(&[]);
    let lab = lan.host(0);
    if lab.run(&["ip", "link", "add", "link", "u0", "name", "things", "up", "type", "vlan", "id", "42"]).code
        != 0
    {
        vswitch_needs::Need::Missing("VLAN interfaces").check();
        return;
    }
    lab.sh("ip address add 10.42.0.2/24 dev things");
    lan.router().sh(
        "ip link add link bridge0 name things up type vlan id 42; ip address add 10.42.0.1/24 dev things",
    );
    create(lab, &["--subnet=10.42.0.0/24", "--ip-range=10.42.0.16/28", "-o", "parent=u0.42", "iot"]);
    refuses(lab, "network create -d macvlan -o parent=things second", "network iot already uses");
    let a = Endpoint::run(lab, "a", "iot");
    for other in [netns(lab), netns(lan.router())] {
        exchange(&other, &a.netns(), a.ip(false));
    }
}

#[test]
fn the_settings_of_other_programs_on_the_parent_are_kept() {
    let mut lan = Lan::new();
    lan.add_host(&[]);
    let lab = lan.host(0);
    // The flag, the filter and the macvlan interface belong to other programs.
    lab.sh("ip link set u0 promisc on; tc qdisc replace dev u0 clsact
         tc filter add dev u0 ingress pref 65535 u32 match u32 0 0");
    lab.sh("ip netns add other; ip link add link u0 name eth0 netns other type macvlan mode bridge
         ip -n other address add 10.8.0.50/24 dev eth0; ip -n other link set eth0 up");
    let state = || interfaces(lab, "u0") + &lab.sh("tc filter show dev u0 ingress | grep -c u32");
    let before = state();
    create(lab, &[RANGE[0], RANGE[1], "-o", "parent=u0", "lan"]);
    lab.run_idle("a", &["--net=lan"]);
    lab.assert_reaches("a", &ROUTER.to_string());
    exchange(&netns(lan.router()), &lab.path("/run/netns/other"), [10, 8, 0, 50].into());
    lab.ok(&["rm", "-f", "a"]);
    lab.ok(&["network", "rm", "lan"]);
    assert_eq!(state(), before);
}

#[test]
fn a_parent_is_followed_by_its_name() {
    let mut lan = Lan::new();
    lan.add_host(&[]);
    let lab = lan.host(0);
    create(lab, &[RANGE[0], RANGE[1], "-o", "parent=u0", "lan"]);
    let a = Endpoint::run(lab, "a", "lan");
    lab.sh("ip link set u0 down");
    wait_for_doctor(lab, &["network lan is not connected", "ip link set u0 up"], true);
    lab.sh("ip link delete u0");
    wait_for_doctor(lab, &["this host has no interface u0"], true);
    assert_says(&lab.ctl(&["info"]).stderr, &["no interface u0"]);
    lab.run_idle("b", &["--net=lan", "--dns=10.8.0.53"]);
    lab.assert_reaches("b", "a");
    wait_for_doctor(lab, &["DNS server 10.8.0.53, used by b, does not answer"], true);

    lan.cluster.connect(0, lab);
    exchange(&netns(lan.router()), &a.netns(), a.ip(false));
    lab.sh("ip link set u0 address 02:00:00:00:07:07");
    exchange(&netns(lab), &a.netns(), a.ip(false));
    // Other programs remove the filters and the veth pair.
    for damage in ["tc qdisc delete dev u0 clsact", "ip link delete vswitch-lan0"] {
        lab.sh(damage);
        exchange(&netns(lan.router()), &a.netns(), a.ip(false));
    }
    wait_for_doctor(lab, &["network lan"], false);
}

/// Checks that a macvlan network takes exactly the options that the manual lists for all drivers.
fn assert_takes_the_documented_options(lab: &Lab) {
    let create = "network create -d macvlan --subnet=10.1.0.0/24 -o parent=u0";
    let lines = include_str!("../../../docs/options.md").lines();
    let mut accepted = Vec::new();
    for cells in lines.map(|line| line.split(" | ").collect::<Vec<_>>()) {
        let &[name, values, _, drivers, _, _] = cells.as_slice() else { continue };
        let (Some(name), Some(value)) = (name.split('`').nth(1), values.split('`').nth(1)) else { continue };
        match drivers {
            _ if name == "parent" => {}
            "all" | "all but overlay" => accepted.push(format!("-o {name}={value}")),
            _ => refuses(lab, &format!("{create} -o {name}={value} lan"), name),
        }
    }
    assert!(accepted.len() > 5, "{accepted:?}");
    lab.ok(&format!("{create} {} lan", accepted.join(" ")).split(' ').collect::<Vec<_>>());
    lab.ok(&["network", "rm", "lan"]);
}

#[test]
fn mistakes_are_refused_by_name() {
    let mut lan = Lan::new();
    lan.add_host(&[]);
    let lab = lan.host(0);
    lab.sh("ip link add old type veth peer name other; tc qdisc add dev old ingress");
    lab.sh("ip link add link other name stacked type macvlan");
    // The kernel identifies a Wi-Fi interface by this directory.
    lab.sh("ip link add wlan0 type veth peer name air; mount -t tmpfs none /sys/class/net/wlan0/");
    lab.sh("mkdir /sys/class/net/wlan0/phy80211");
    lab.ok(&["network", "create", "blue"]);
    lab.ok(&["network", "connect", "blue", "host"]);
    for (arguments, text) in [
        ("-d macvlan", "add -o parent="),
        ("-d macvlan -o parent=eth9", "no interface eth9"),
        ("-d macvlan -o parent=u0.4095", "no interface u0.4095"),
        ("-d macvlan -o parent=lo", "not an Ethernet interface"),
        ("-d macvlan -o parent=vsw-blue", "would create a loop"),
        ("-d macvlan -o parent=wlan0", "access points drop"),
        ("-d macvlan -o parent=u0 -o vswitch.parent.node=other", "only an overlay network"),
        ("-d macvlan -o parent=old", "ingress qdisc"),
        ("-d macvlan -o parent=u0.7", "give --subnet"),
        ("-d macvlan -o parent=u0 -o macvlan_mode=vepa", "bridge"),
        ("-d macvlan -o parent=u0 -o vswitch.egress=off", "omit the option"),
        ("-d macvlan -o parent=u0 -o com.docker.network.driver.mtu=9000", "at most 1500"),
        ("-d macvlan -o parent=u0 --internal", "omit --internal"),
        ("-d overlay -o parent=u0", "--scope swarm"),
        ("--wire -o parent=u0", "10.8.0.1/24"),
        ("--wire -o parent=other", "would cut off stacked"),
        ("-o encrypted", "it needs -d overlay"),
    ] {
        refuses(lab, &format!("network create {arguments} lan"), text);
    }
    assert_takes_the_documented_options(lab);
    create(lab, &[RANGE[0], RANGE[1], "-o", "parent=u0", "lan"]);
    refuses(lab, "network create -d macvlan -o parent=u0 second", "network lan already uses u0");
    refuses(lab, "run -d --net lan -p 8080:80 sleep 1000", "its own address on the LAN");
    lab.run_idle("a", &["--net=lan"]);
    refuses(lab, "port add a 8080:80", "its own address on the LAN");
    lab.ok(&["stop", "-t0", "a"]);
    refuses(lab, "port add a 8080:80", "its own address on the LAN");
    lab.ok(&["network", "connect", "bridge", "a"]);
    lab.ok(&["port", "add", "a", "8080:80"]);
    lab.ok(&["vm", "add", "--net=lan", "--name=guest", "--stream"]);
    let trace = lab.ctl(&["trace", "guest", &ROUTER.to_string()]).stdout;
    assert!(trace.contains("no guest is connected") && !trace.contains("no_neighbor"), "{trace}");
    refuses(lab, "network connect lan host", "parent interface");
}

#[test]
fn an_interface_is_one_end_of_a_wire() {
    let lab = Lab::new();
    lab.sh(
        "ip netns add dut; ip link add eth1 up type veth peer name far netns dut; ip -n dut link set far up",
    );
    let before = interfaces(&lab, "eth1");
    lab.ok(&["network", "create", "--wire", "-o", "parent=eth1", "dut"]);
    let a = Endpoint::run(&lab, "a", "dut");
    refuses(&lab, "run -d --net dut sleep 1000", "wire");
    refuses(
        &lab,
        "network create -d macvlan --subnet 10.42.0.0/24 -o parent=eth1.42 iot",
        "network dut already uses eth1",
    );
    let device = lab.path("/run/netns/dut");
    let [near, far, host] = [(a.netns(), "eth0"), (device.clone(), "far"), (netns(&lab), "eth1")]
        .map(|(ns, name)| Packet::open(&ns, name));
    // The kernel reports that the host's frame was dropped.
    _ = host.send(&frame(MacAddr::BROADCAST, mac_of(&lab, "eth1"), ETHERTYPE, b"<wire><host>"));
    let (lldp, source) = (MacAddr([0x01, 0x80, 0xc2, 0, 0, 14]), MacAddr([2, 0, 0, 0, 0, 9]));
    let sent = [
        frame(lldp, source, 0x88cc, b"<wire>"),
        tagged(frame(source, source, ETHERTYPE, &[&b"<wire>"[..], &[7; 1494]].concat()), 5),
        frame(mac_of(&lab, "eth1"), mac_of(&lab, "eth1"), ETHERTYPE, b"<wire><last>"),
    ];
    for (from, to) in [(&near, &far), (&far, &near)] {
        to.keep_tags();
        sent.iter().for_each(|frame| from.send(frame).unwrap());
        let mut arrived = to.drain_until(b"<last>");
        arrived.retain(|frame| holds(frame, b"<wire>"));
        assert_eq!(arrived, sent);
    }
    // A frame with a partial checksum waits for a worker, which checks the checksum's position.
    lab.pause();
    near.expect_vnet_headers();
    near.send(&with_partial_checksum(34, 6, &packet(source, ROUTER, 9, b"<partial>"))).unwrap();
    near.send(&[&[0; 10][..], &packet(source, ROUTER, 9, b"<complete>")].concat()).unwrap();
    assert!(!far.drain_until(b"<complete>").iter().any(|frame| holds(frame, b"<partial>")));
    lab.resume();
    far.drain_until(b"<partial>");
    lab.sh("ip -n dut address add 10.1.0.1/24 dev far");
    lab.exec_ok("a", &["ip", "address", "add", "10.1.0.2/24", "dev", "eth0"]);
    for (state, carrier) in [("down", "0\n"), ("up", "1\n")] {
        lab.sh(&format!("ip -n dut link set far {state}"));
        wait_until(
            "the carrier follows",
            || lab.exec_ok("a", &["cat", "/sys/class/net/eth0/carrier"]),
            |shown| shown == carrier,
        );
    }
    exchange(&a.netns(), &device, IpAddr::from([10, 1, 0, 1]));
    lab.ok(&["rm", "-f", "a"]);
    lab.ok(&["network", "rm", "dut"]);
    assert_eq!(interfaces(&lab, "eth1"), before);
}

#[test]
fn containers_follow_the_mtu_of_the_parent() {
    let mut lan = Lan::new();
    lan.add_host(&[]);
    create(lan.host(0), &[RANGE[0], RANGE[1], "-o", "parent=u0", "lan"]);
    lan.host(0).run_idle("running", &["--net=lan"]);
    lan.host(0).run_idle("restarted", &["--net=lan"]);
    for (parent, expected) in [(1400, "1400\n"), (9000, "1500\n")] {
        let lab = lan.host(0);
        lab.sh(&format!("ip link set u0 mtu {parent}"));
        wait_for_doctor(lab, &["u0 has only 1400"], parent == 1400);
        lab.ok(&["restart", "-t", "0", "restarted"]);
        let mtu = |container| lab.exec_ok(container, &["cat", "/sys/class/net/eth0/mtu"]);
        assert_eq!(mtu("restarted"), expected);
        wait_until("the running container follows", || mtu("running"), |mtu| *mtu == expected);
        exchange(&lab.netns("running"), &netns(lan.router()), ROUTER.into());
        lan.cluster.labs[0].kill9();
        lan.cluster.labs[0].start();
        exchange(&lan.host(0).netns("restarted"), &netns(lan.router()), ROUTER.into());
    }
    lan.host(0).ok(&["verify"]);
}
