//! A partition holds until it is healed, and the commands say where it does not.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6, UdpSocket};

use nix::net::if_::if_nametoindex;
use vswitch_proto::command::independent_seed;
use vswitch_tests::ctl::{assert_says, remedy};
use vswitch_tests::endpoint::Endpoint;
use vswitch_tests::ssh::Ssh;
use vswitch_tests::wait::{DEADLINE, wait_until};
use vswitch_tests::{Cluster, Lab, frr};

with_each_interface!(multicast_and_broadcast_follow_a_partition,);
with_rootless_wires!(multicast_and_broadcast_follow_a_partition,);

const GROUP: Ipv4Addr = Ipv4Addr::new(239, 1, 2, 3);
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const PORT: u16 = 4000;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Returns a socket that receives the broadcasts and multicasts of both IP versions.
fn listen(lab: &Lab, name: &str) -> UdpSocket {
    let endpoint = Endpoint::new(lab, name, "net");
    let IpAddr::V4(own) = endpoint.ip(false) else { unreachable!("it is an IPv4 address") };
    let socket = endpoint.socket(|| UdpSocket::bind((Ipv6Addr::UNSPECIFIED, PORT)));
    socket.join_multicast_v4(&GROUP, &own).unwrap();
    socket.set_read_timeout(Some(DEADLINE)).unwrap();
    socket
}

/// Sends from `a` to each kind of group, and checks which listeners receive it.
fn assert_floods(lab: &Lab, reached: &[&UdpSocket], cut_off: &[&UdpSocket]) {
    let a = Endpoint::new(lab, "a", "net");
    let scope = a.socket(|| Ok(if_nametoindex("eth0")?));
    let groups: [SocketAddr; 4] = [
        (GROUP, PORT).into(),
        (Ipv4Addr::BROADCAST, PORT).into(),
        ([10, 5, 0, 255], PORT).into(),
        SocketAddrV6::new(ALL_NODES, PORT, 0, scope).into(),
    ];

    for group in groups {
        let sender = a.udp(group.is_ipv6());
        sender.set_broadcast(true).unwrap();
        let text = group.to_string();
        sender.send_to(text.as_bytes(), group).unwrap();

        for socket in reached {
            let mut buffer = [0; 100];
            let length = socket.recv(&mut buffer).unwrap();
            assert_eq!(&buffer[..length], text.as_bytes());
        }
    }

    // A copy that comes even later fails the next round, in which it is not the expected datagram.
    for socket in cut_off {
        socket.set_nonblocking(true).unwrap();
        assert_eq!(socket.recv(&mut [0; 100]).map_err(|error| error.kind()), Err(ErrorKind::WouldBlock));
        socket.set_nonblocking(false).unwrap();
    }
}

fn multicast_and_broadcast_follow_a_partition(ports: &str) {
    let mut lab = Lab::with_ports(ports);
    lab.ok(&words("network create --ipv6 --subnet=10.5.0.0/24 net"));
    for name in ["a", "b", "c"] {
        lab.run_idle(name, &["--net=net"]);
    }
    let b = listen(&lab, "b");
    let c = listen(&lab, "c");
    assert_floods(&lab, &[&b, &c], &[]);

    lab.ok(&words("impair set a:eth0 --to b --loss 100%"));
    assert_floods(&lab, &[&c], &[&b]);
    for is_v6 in [false, true] {
        let address = Endpoint::new(&lab, "b", "net").ip(is_v6).to_string();
        lab.exec_ok("a", &words("ip neigh flush all"));
        Endpoint::new(&lab, "a", "net").udp(is_v6).send_to(b"lost", (address.as_str(), PORT)).unwrap();
        let entry = || lab.exec_ok("a", &["ip", "neigh", "show", &address]);
        wait_until("a resolves b", entry, |entry| entry.contains("lladdr"));
    }

    // The partition follows the name to a new container, and outlasts the daemon and a restart of the sender.
    drop(b);
    lab.ok(&words("rm -f b"));
    lab.run_idle("other", &["--net=net"]);
    lab.ok(&words("rename other b"));
    let b = listen(&lab, "b");
    assert_floods(&lab, &[&c], &[&b]);
    lab.kill9();
    lab.start();
    lab.ok(&words("restart -t0 a"));
    assert_floods(&lab, &[&c], &[&b]);

    // A prefix covers a container that comes later, and a more specific rule is an exemption.
    let subnet = lab.inspect_network("net").ipam.config[1].subnet.to_string();
    lab.ok(&words(&format!("impair set a:eth0 --to 10.5.0.0/25,{subnet} --loss 100%")));
    lab.ok(&words("impair set a:eth0 --to c --delay 1us"));
    lab.run_idle("d", &["--net=net"]);
    let d = listen(&lab, "d");
    assert_floods(&lab, &[&c], &[&b, &d]);
    assert!(!lab.ctl(&["verify"]).stdout.contains("outdated tables"));

    lab.ok(&words("impair rm a:eth0"));
    assert_floods(&lab, &[&b, &c, &d], &[]);

    // A schedule begins and ends a partition.
    for (schedule, is_cut) in [("1ms loss 100%", true), ("0s loss 100%\n1ms loss 0%", false)] {
        std::fs::write(lab.path("/tmp/schedule"), schedule).unwrap();
        lab.ok(&words("impair set a --to b --schedule /tmp/schedule"));
        let (reached, cut_off) = if is_cut { (vec![&c, &d], vec![&b]) } else { (vec![&b, &c, &d], vec![]) };
        assert_floods(&lab, &reached, &cut_off);
    }

    // The groups can be exempted from a rule for all addresses, but not from a partition by name.
    lab.ok(&words("impair set a --to 0.0.0.0/0,::/0 --loss 100%"));
    lab.ok(&words("impair set a --to 224.0.0.0/4,255.255.255.255,10.5.0.255,ff00::/8 --delay 1us"));
    lab.ok(&words("impair set a --to b --loss 100%"));
    assert_floods(&lab, &[&c, &d], &[&b]);
}

#[test]
fn multicast_and_broadcast_skip_only_the_partitioned_container_of_another_host() {
    let cluster = Cluster::joined(2);
    let [first, second] = &cluster.labs[..] else { panic!("there are two") };
    first.ok(&words("network create -d overlay --ipv6 --subnet=10.5.0.0/24 net"));
    second.ok_again(&words("network inspect net"));
    first.run_idle("a", &["--net=net"]);
    for name in ["b", "c"] {
        second.run_idle(name, &["--net=net"]);
        first.wait_until_reaches("a", name);
    }
    let b = listen(second, "b");
    let c = listen(second, "c");

    first.ok(&words("impair set a --to b --loss 100%"));
    assert_floods(first, &[&c], &[&b]);
    first.ok(&words("impair rm a --to b"));
    assert_floods(first, &[&b, &c], &[]);
}

#[test]
fn both_vrrp_routers_become_master_during_a_partition() {
    let lab = Lab::new();
    lab.ok(&words("network create --subnet=10.5.0.0/24 net"));
    for (name, priority) in [("first", 200), ("second", 100)] {
        let script = format!(
            "ip link add vrrp1 link eth0 address 00:00:5e:00:01:01 type macvlan mode bridge
             ip address add 10.5.0.200/32 dev vrrp1; ip link set vrrp1 up
             printf 'interface eth0\n vrrp 1 version 3\n vrrp 1 priority {priority}\n \
             vrrp 1 advertisement-interval 200\n vrrp 1 ip 10.5.0.200\n' >/tmp/frr.conf\n{}",
            frr::script("vrrpd")
        );
        lab.ok(&["run", "-d", "--name", name, "--net=net", "--", "sh", "-c", &script]);
    }

    // The virtual router's interface is down on a backup router.
    let wait_for_masters = |expected: &[&str]| {
        let is_master =
            |name: &&str| lab.exec(name, &["cat", "/sys/class/net/vrrp1/proto_down"]).stdout == "0\n";
        let masters = || ["first", "second"].into_iter().filter(is_master).collect::<Vec<_>>();
        wait_until(&format!("the masters are {expected:?}"), masters, |masters| masters == expected);
    };
    let is_backup = || lab.exec("second", &["cat", "/sys/class/net/vrrp1/proto_down"]).stdout;
    wait_until("the second router has started as a backup", is_backup, |down| down == "1\n");
    wait_for_masters(&["first"]);

    lab.ok(&words("impair set first --to second --both-ways --loss 100%"));
    wait_for_masters(&["first", "second"]);
    assert_says(&lab.ok(&["drops"]), &["impair_loss"]);

    lab.ok(&words("impair rm first --to second --both-ways"));
    wait_for_masters(&["first"]);
}

/// Starts a and b in the networks `front` and `back`, and c only in `back`.
fn two_networks() -> Lab {
    let lab = Lab::new();
    for network in ["front", "back"] {
        lab.ok(&["network", "create", network]);
    }
    for name in ["a", "b"] {
        lab.run_idle(name, &["--net=front", "--net=back"]);
    }
    lab.run_idle("c", &["--net=back"]);
    lab
}

fn rules(lab: &Lab) -> String {
    lab.ok(&["impair", "ls", "--format={{.container}}:{{.network}} {{.to}} {{.loss_ppm}}"])
}

#[test]
fn a_command_changes_all_interfaces_or_none() {
    let lab = two_networks();
    lab.run_idle("open", &["--net=host"]);
    lab.ok(&words("impair set a:front --loss 1%"));
    let before = rules(&lab);

    for (line, code, message) in [
        ("set a:front b:eth9 --loss 2%", 3, "no interface or network \"eth9\""),
        ("set a:front open:host --loss 2%", 4, "vswitch did not create the interface"),
        ("set a:front nobody:eth0 --to b --loss 2%", 3, "no such container"),
        ("rm b:front b:back", 3, "b:front is not impaired"),
        ("rm", 2, "specify the interfaces"),
    ] {
        assert_says(&lab.fails(&words(&format!("impair {line}")), code), &[message]);
        assert_eq!(rules(&lab), before, "{line}");
    }

    // An interface that is already clean does not keep a script from cleaning the others.
    let removed = lab.ctl(&words("impair rm b:front a:front a:front"));
    assert_eq!((removed.code, rules(&lab).as_str()), (0, ""));
    assert_says(&removed.stderr, &["warning: b:front is not impaired"]);

    // The list has a stopped container, an inbound impairment, and a link that is only down.
    lab.ok(&words("impair set b:back/in b:front --delay 1ms"));
    lab.ok(&words("stop -t0 b"));
    lab.ok(&words("link down c:eth0"));
    let listed = lab.ok(&words("impair ls -q"));
    let removed = lab.ctl(&[words("impair rm"), listed.lines().collect()].concat());
    assert_eq!((removed.code, removed.stdout), (0, listed));
    lab.ok(&words(remedy(&removed.stderr))[1..]);
    assert_eq!(rules(&lab), "");
    lab.ok(&words("impair rm"));
}

#[test]
fn a_missing_target_does_not_keep_the_others_impaired() {
    let lab = two_networks();

    for (missing, message) in
        [("gone:eth0", "no such container: gone"), ("b:eth9", "no interface or network")]
    {
        for to in ["", " --to a,b"] {
            lab.ok(&words(&format!("impair set a:front b:front --loss 100%{to}")));
            let removed = lab.ctl(&words(&format!("impair rm a:front {missing} a:back b:front{to}")));

            assert_eq!((removed.code, removed.stdout.as_str()), (3, "a:front\na:back\nb:front\n"));
            assert_says(&removed.stderr, &[message, "warning: a:back "]);
            assert_eq!(rules(&lab), "");
        }
    }

    // The route itself changes all targets or none.
    lab.ok(&words("impair set a:front --loss 100%"));
    let targets = r#"[{"container": "a", "interface": "front"}, {"container": "gone", "interface": "eth0"}]"#;
    assert_eq!(lab.http("POST", "/v1/impairments/remove", targets).status, 404);
    assert_eq!(rules(&lab), "a:front [] 1000000\n");
}

#[test]
fn repeated_targets_do_not_multiply_the_memory_of_a_request() {
    const REPEATS: usize = 3_000;
    let lab = two_networks();
    let prefixes: Vec<String> = (0..1000).map(|number| format!("2001:db8:{number}::/48")).collect();
    lab.ok(&["impair", "set", "a:front", "--to", &prefixes.join(","), "--delay=1ms"]);

    let peak_kib = || {
        let status = std::fs::read_to_string(lab.path(format!("/proc/{}/status", lab.daemon_pid()))).unwrap();
        let mut words = status.split_whitespace().skip_while(|word| *word != "VmHWM:");
        words.nth(1).unwrap().parse::<u64>().unwrap()
    };
    let before = peak_kib();

    // The last target stands for two links.
    let targets = r#"{"container": "a", "interface": "front"}, {"container": "a", "interface": "eth0/in"},
        {"container": "a", "to": ["b"]}"#;
    let targets = vec![targets; REPEATS].join(",");
    let request = format!(r#"{{"targets": [{targets}], "impairment": {{"loss_ppm": 1, "seed": 42}}}}"#);
    let answer = lab.http("POST", "/v1/impairments/set", &request);
    assert!(answer.status < 300, "{answer:?}");

    // Each setting has the seed of its last mention.
    let listed = lab.ok(&words("impair ls --format={{.network}},{{.inbound}},{{.to}},{{.seed}}"));
    for (index, row) in
        ["front,false,[]", "front,true,[]", "front,false,[b]", "back,false,[b]"].iter().enumerate()
    {
        assert_says(&listed, &[&format!("{row},{}\n", independent_seed(42, 4 * (REPEATS - 1) + index))]);
    }

    let answer = lab.http("POST", "/v1/impairments/remove", &format!("[{targets}]"));
    assert!(answer.status < 300, "{answer:?}");
    assert_eq!(rules(&lab), "");
    let growth = peak_kib() - before;
    assert!(growth < 100_000, "the requests took {growth} KiB");
}

/// Runs a command that must succeed, and returns its warnings.
fn warnings(lab: &Lab, line: &str) -> String {
    let output = lab.ctl(&words(line));
    assert_eq!(output.code, 0, "{line}: {output:?}");
    output.stderr
}

#[test]
fn a_rule_without_an_interface_covers_every_shared_network() {
    let lab = two_networks();
    assert_eq!(warnings(&lab, "impair set a --to b --delay 1ms"), "");
    assert_eq!(warnings(&lab, "impair set a --to b --loss 100%"), "");
    for network in ["front", "back"] {
        lab.assert_cannot_reach("a", &lab.address("b", network));
    }
    lab.assert_reaches("a", "c");
    lab.ok(&words("impair rm a --to b"));
    let delays = "a:front [b] 0\na:back [b] 0\n";
    assert_eq!(rules(&lab), delays);

    // A partition in one network is reported, and healing it leaves the delays in both.
    let warning = warnings(&lab, "impair set a:front --to b --loss 100%");
    assert_says(&warning, &["a still reaches b in network back"]);
    assert_eq!(remedy(&warning), "vswitchctl impair set a --to b --loss 100%");
    lab.ok(&words("impair rm a --to b"));
    assert_eq!(rules(&lab), delays);
    lab.ok(&words("impair set a --to b --delay 0ms"));
    assert_eq!(rules(&lab), "");

    for (line, parts) in [
        ("a:front a:back --to b", &[][..]),
        ("a:front --to c", &["c is not in network front", "`vswitchctl impair set a --to c --loss 100%`"]),
        ("a:front --to a", &["the rule has no effect"]),
        ("a b c --to a,b,c", &[]),
    ] {
        let warning = warnings(&lab, &format!("impair set {line} --loss 100%"));
        assert_eq!(warning.is_empty(), parts.is_empty(), "{line}: {warning}");
        assert_says(&warning, parts);
        lab.ok(&words(&format!("impair rm {line}")));
        assert_eq!(rules(&lab), "", "{line}");
    }

    // Only shared networks get a rule for a name, even if the containers are stopped.
    lab.ok(&words("stop -t0 c"));
    lab.ok(&words("impair set a c --to a,c --loss 100%"));
    assert_eq!(rules(&lab), "a:back [a c] 1000000\nc:back [a c] 1000000\n");
    lab.ok(&words("impair rm a c --to a,c"));

    lab.run_idle("far", &[]);
    for (line, code, message) in [
        ("set a --to b,far --loss 100%", 2, "a and far share no network"),
        ("set a far --to b --loss 100%", 2, "far and b share no network"),
        ("set a --to nobody --loss 100%", 3, "no container named nobody"),
        ("set a --to a --loss 100%", 2, "a has no interface that leads to a"),
        ("rm a --to b", 3, "a has no rule to b"),
        ("rm a", 2, "a needs an interface"),
    ] {
        assert_says(&lab.fails(&words(&format!("impair {line}")), code), &[message]);
        assert_eq!(rules(&lab), "", "{line}");
    }

    a_name_covers_the_wire_to_it(&lab);
}

fn a_name_covers_the_wire_to_it(lab: &Lab) {
    for (wire, peer) in [("w1", "b"), ("w2", "far")] {
        lab.ok(&["network", "create", "--wire", wire]);
        lab.ok(&["network", "connect", wire, "a"]);
        lab.ok(&["network", "connect", wire, peer]);
    }
    assert_eq!(warnings(lab, "impair set a --to far --delay 5ms"), "");
    assert_eq!(warnings(lab, "impair set a --to b --loss 100%"), "");
    assert_eq!(rules(lab), "a:front [b] 1000000\na:back [b] 1000000\na:w1 [b] 1000000\na:w2 [far] 0\n");
    assert_says(
        &lab.fails(&words("impair set a:w1 --to far --loss 100%"), 2),
        &["addresses of far on this link"],
    );

    // An address means something on every interface.
    lab.ok(&words("impair set b --to 192.0.2.1 --loss 100%"));
    assert_eq!(rules(lab).matches("[192.0.2.1]").count(), 3);
}

#[test]
fn both_ways_sets_one_rule_for_each_pair_and_direction() {
    let lab = two_networks();
    let sorted_rules = || {
        let mut rows: Vec<String> = rules(&lab).lines().map(|row| row.replace(" 1000000", " cut")).collect();
        rows.sort();
        rows.join(", ")
    };
    let delays = "a:back [c] 0, c:back [a] 0";

    let id = lab.inspect("c").id;
    lab.ok(&words(&format!("impair set {id} --to a --both-ways --delay 1ms")));
    assert_eq!(sorted_rules(), delays);
    assert_eq!(lab.ok(&words("impair set c --to a,b --both-ways --loss 100%")), "c\na\nb\n");
    for (from, to) in [("c", "a"), ("a", "c"), ("b", "c")] {
        lab.assert_cannot_reach(from, &lab.address(to, "back"));
    }
    lab.assert_reaches("a", "b");

    // A pair that is named twice is healed once, which leaves its delay.
    lab.ok(&words("impair rm a c --to a,c --both-ways"));
    lab.assert_reaches("c", "a");
    let rest = "a:back [c] 0, b:back [c] cut, c:back [a] 0, c:back [b] cut";
    assert_eq!(sorted_rules(), rest);

    lab.run_idle("far", &[]);
    for (line, code, message) in [
        ("a --to b,far", 2, "a and far share no network"),
        ("a --to b,nobody", 3, "nobody"),
        ("a --to b,10.0.0.1", 2, "not addresses such as 10.0.0.1; name the container"),
        ("a --to fd00::/64", 2, "not addresses"),
        ("a:front --to b", 2, "not interfaces such as a:front; leave out the interface"),
        ("a --to b:front", 2, "give a container's name"),
        ("a --to a", 2, "two different containers"),
        ("a:front", 2, "--to"),
    ] {
        assert_says(
            &lab.fails(&words(&format!("impair set {line} --both-ways --loss 100%")), code),
            &[message],
        );
        assert_eq!(sorted_rules(), rest, "{line}");
    }

    // The rule of the container that is left is removed, although the other one is gone.
    lab.run_idle("gone", &["--net=back"]);
    lab.ok(&words("impair set c --to gone --both-ways --loss 100%"));
    lab.ok(&words("rm -f gone"));
    assert_eq!(lab.ctl(&words("impair rm c --to b,gone --both-ways")).code, 3);
    assert_eq!(sorted_rules(), delays);
}

#[test]
fn both_ways_refuses_containers_on_other_hosts() {
    let cluster = Cluster::joined(2);
    let ssh = Ssh::new(&cluster);
    let [first, second] = &cluster.labs[..] else { panic!("there are two") };
    first.ok(&words("network create -d overlay wide"));
    second.ok_again(&words("network inspect wide"));
    let text = "{name: x, mgmt: {network: wide}, topology: {nodes: {a: {}, b: {host: host1}}}}";
    std::fs::write(first.path("/tmp/x.clab.yml"), text).unwrap();
    ssh.ok(&words("lab up /tmp/x.clab.yml"));
    first.wait_until_reaches("clab-x-a", "clab-x-b");

    for pair in ["a --to b", "b --to a", "a --to clab-x-b", "clab-x-b --to a"] {
        for command in ["set --loss 100%", "rm"] {
            let refusal = first.fails(&words(&format!("impair {command} {pair} --both-ways")), 2);
            assert_says(&refusal, &["b is on another host", "each on its sender's host"]);
        }
    }
    assert_eq!(rules(first), "");
}

/// r1 has a link to r2, all three are on a bridge, and `far` is behind r3.
const ROUTERS: &str = "
name: x
topology:
  nodes:
    r1: {exec: [ip addr add 192.0.2.1/24 dev eth1, ip addr add 198.51.100.1/24 dev eth2]}
    r2: {exec: [ip addr add 192.0.2.2/24 dev eth1, ip addr add 198.51.100.2/24 dev eth2]}
    r3: {exec: [ip addr add 192.0.2.3/24 dev eth1]}
    far: {}
    sw: {kind: bridge}
  links:
    - endpoints: ['r1:eth1', 'sw:p1']
    - endpoints: ['r2:eth1', 'sw:p2']
    - endpoints: ['r3:eth1', 'sw:p3']
    - endpoints: ['r1:eth2', 'r2:eth2']
    - endpoints: ['r3:eth2', 'far:eth1']
";

#[test]
fn a_partition_by_name_covers_links_and_bridges_or_is_refused() {
    let lab = Lab::new();
    std::fs::write(lab.path("/tmp/x.clab.yml"), ROUTERS).unwrap();
    lab.ok(&words("lab up /tmp/x.clab.yml"));

    // This address has a MAC address that the bridge must learn, as that of a virtual router has.
    let script = "sysctl net.ipv4.conf.all.arp_ignore=1; ip link add v link eth1 up type macvlan; \
                  ip addr add 192.0.2.9/32 dev v";
    lab.exec_ok("r2", &["sh", "-ec", script]);
    let link_local = |node: &str, network: &str| lab.mac(&format!("clab-x-{node}"), network).to_link_local();
    let answers_group = |node: &str, interface: &str, network: &str| {
        let replies = lab.exec("r1", &["busybox", "ping", "-w1", "-I", interface, "ff02::1"]).stdout;
        replies.contains(&format!("from {}", link_local(node, network)))
    };
    let links = [("eth1", "x-sw"), ("eth2", "x-r1.eth2")];
    let addresses = ["192.0.2.2", "192.0.2.9", "198.51.100.2"];
    let wait_until_open = || {
        addresses.iter().for_each(|address| lab.wait_until_reaches("clab-x-r1", address));
        for (interface, network) in links {
            wait_until(
                "r2 answers the group",
                || answers_group("r2", interface, network),
                |answers| *answers,
            );
        }
    };
    wait_until_open();

    assert_eq!(warnings(&lab, "impair set r1 --to r2 --loss 100%"), "");
    addresses.iter().for_each(|address| lab.assert_cannot_reach("clab-x-r1", address));
    assert!(!links.iter().any(|(interface, network)| answers_group("r2", interface, network)));
    wait_until("r3 answers the group", || answers_group("r3", "eth1", "x-sw"), |answers| *answers);
    lab.assert_reaches("clab-x-r1", "192.0.2.3");
    assert_eq!(warnings(&lab, "impair ls"), "");

    // On a link, the name is as specific as an address.
    lab.ok(&words("impair set r1:eth2 --to 198.51.100.0/24 --delay 1us"));
    lab.assert_cannot_reach("clab-x-r1", "198.51.100.2");
    assert_says(&warnings(&lab, "impair set r1:eth2 --to 198.51.100.2 --delay 1us"), &["does not apply to"]);
    lab.wait_until_reaches("clab-x-r1", "198.51.100.2");
    lab.ok(&words("impair rm r1:eth2"));
    lab.ok(&words("impair rm r1 --to r2"));
    wait_until_open();

    for line in ["r1 --to far --loss 100%", "r1 --to r3 --delay 5ms"] {
        let refusal = lab.fails(&words(&format!("impair set {line}")), 2);
        assert_says(&refusal, &["impair set clab-x-r1:eth1 --to ADDRESS", "name clab-x-r1:eth0"]);
        assert_eq!(rules(&lab), "");
    }
    lab.ok(&words("impair set r1:eth1 r1:eth2 --to 203.0.113.0/24 --loss 100%"));
    assert_eq!(warnings(&lab, "impair set r1 --to far --loss 100%"), "");
}

#[test]
fn a_partition_by_name_covers_a_link_between_hosts_but_not_a_bridge() {
    let cluster = Cluster::joined(2);
    let ssh = Ssh::new(&cluster);
    let first = &cluster.labs[0];
    let text = "
name: x
topology:
  nodes:
    a: {exec: [ip addr add 192.0.2.1/24 dev eth1]}
    b: {host: host1, exec: [ip addr add 192.0.2.2/24 dev eth1]}
    c: {host: host1}
    sw: {kind: bridge}
  links:
    - endpoints: ['a:eth1', 'b:eth1']
    - endpoints: ['a:eth2', 'sw:p1']
    - endpoints: ['c:eth1', 'sw:p2']
";
    let up = |text: &str| {
        std::fs::write(first.path("/tmp/x.clab.yml"), text).unwrap();
        ssh.ctl(&words("lab up /tmp/x.clab.yml")).code
    };
    assert_eq!(up(text), 0);
    first.wait_until_reaches("clab-x-a", "192.0.2.2");

    first.ok_again(&words("impair set a --to clab-x-b --loss 100%"));
    first.assert_cannot_reach("clab-x-a", "192.0.2.2");
    let refusal = first.fails(&words("impair set a --to clab-x-c --loss 100%"), 2);
    assert_says(&refusal, &["impair set clab-x-a:eth2 --to ADDRESS,224.0.0.0/4,ff00::/8"]);

    // A partition whose sender is on the other host also keeps `lab up` from adding a path.
    let second = &cluster.labs[1];
    first.ok(&words("impair rm a --to clab-x-b"));
    second.ok_again(&words("impair set b --to clab-x-a --loss 100%"));
    assert_eq!(up(&format!("{text}    - endpoints: ['b:eth2', 'sw:p3']\n")), 4);

    // `lab down` also finds the settings that a failed edit has left on the other host.
    second.ok(&words("impair set b:eth1 --loss 100%"));
    assert_ne!(up(&text.replace("topology:", "topology:\n  defaults: {cmd: 'false'}")), 0);
    assert!(second.names().is_empty());
    ssh.ok(&words("lab down --name x"));
    assert_eq!(up(text), 0);
    first.wait_until_reaches("clab-x-a", "192.0.2.2");
}

#[test]
fn the_hint_for_an_exemption_from_total_loss_works() {
    let lab = two_networks();
    lab.ok(&words("impair set a:back --loss 100%"));
    let hint = warnings(&lab, "impair set a:back --to b --loss 0%");
    assert_says(&hint, &["a delay of 1us", "--to 0.0.0.0/0,::/0"]);
    assert_eq!(remedy(&warnings(&lab, "impair set a:back --to b --delay 1us")), remedy(&hint));

    for command in remedy(&hint).split(" && ") {
        lab.ok(&words(command)[1..]);
    }
    for name in ["a", "b"] {
        lab.exec_ok(name, &words("ip neigh flush all"));
    }
    lab.assert_reaches("a", &lab.address("b", "back"));
    lab.assert_cannot_reach("a", &lab.address("c", "back"));
}

#[test]
fn a_command_that_ends_or_bypasses_a_partition_names_it() {
    let mut lab = two_networks();
    lab.ok(&words("impair set a --to b --loss 100%"));
    let before = rules(&lab);
    let assert_holds = |lab: &Lab, name: &str| {
        assert_eq!(rules(lab), before.replace("a:", &format!("{name}:")));
        lab.assert_cannot_reach(name, &lab.address("b", "back"));
    };

    for line in [
        "restart -t0 a b",
        "stop -t0 a b",
        "start a b",
        "network disconnect back b",
        "network connect back b",
    ] {
        assert_eq!(warnings(&lab, line), "", "{line}");
    }
    lab.kill9();
    lab.start();
    assert_eq!(warnings(&lab, "rename a sender"), "");
    assert_holds(&lab, "sender");

    assert_says(
        &warnings(&lab, "rename b peer"),
        &["the rule of sender:eth0 to b (loss 100%", "the rule of sender:eth1 to b", "with the name peer"],
    );
    assert_eq!(warnings(&lab, "rename peer b"), "");

    assert_says(
        &warnings(&lab, "network disconnect back sender"),
        &["the rule to b (loss 100%", "was removed"],
    );
    let warning = warnings(&lab, "network connect back sender");
    assert_says(&warning, &["sender still reaches b in network back"]);
    lab.ok(&words(remedy(&warning))[1..]);
    assert_holds(&lab, "sender");

    lab.ok(&words("network create third"));
    assert_eq!(warnings(&lab, "network connect third sender"), "");
    assert_says(&warnings(&lab, "network connect third b"), &["sender still reaches b in network third"]);
}
