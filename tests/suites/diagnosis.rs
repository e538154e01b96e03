//! Setups with realistic faults. `doctor`, `verify` or `trace` must name the cause and the remedy, and must report nothing on a
//! healthy cluster.

use std::net::{IpAddr, Ipv4Addr, UdpSocket};

use anyhow::ensure;
use vswitch_datapath::frame::probe::Probe;
use vswitch_proto::api::{Diagnosis, FdbEntry, Membership};
use vswitch_proto::id::{MacAddr, NodeId, Vni};
use vswitch_proto::wire::vxlan;
use vswitch_tests::cluster::{address, daemon};
use vswitch_tests::ctl::{assert_says, remedy};
use vswitch_tests::host::DEBIAN13_FIREWALLS;
use vswitch_tests::name_server::{Manner, Manners, NameServer};
use vswitch_tests::outside::{OTHER_SERVER, Outside, SERVER, own_configuration, set_name_servers};
use vswitch_tests::packet::{ETHERTYPE, Packet, frame};
use vswitch_tests::process::{Output, Process};
use vswitch_tests::rootless::User;
use vswitch_tests::wait::{eventually, wait_until};
use vswitch_tests::{Cluster, Host, Lab, netns, rootless};

/// Runs `doctor` or `verify` until a line of its output contains all of `texts`, and returns that line.
fn wait_for(lab: &Lab, command: &str, texts: &[&str]) -> String {
    eventually(&format!("{command} tells {texts:?}"), || {
        let shown = lab.ctl(&[command]);
        let found = shown.stdout.lines().find(|line| texts.iter().all(|text| line.contains(text)));
        let is_problem = ["\nProblems:\n", "\nNot checked:\n"].iter().any(|part| shown.stdout.contains(part));
        ensure!(shown.code == i32::from(is_problem), "{shown:?}");
        found.map(str::to_owned).ok_or_else(|| anyhow::anyhow!("{shown:?}"))
    })
}

/// Runs the command that a finding suggests, as the user who runs the daemon.
fn mend(lab: &Lab, finding: &str) -> Output {
    let command = ["sh", "-c", remedy(finding)];
    if rootless::is_mode() { User::new(lab).run(&command) } else { lab.run(&command) }
}

/// Waits until the command reports neither problems nor warnings.
fn wait_for_nothing(lab: &Lab, command: &str) {
    eventually(&format!("{command} finds nothing"), || {
        let shown = lab.ctl(&[command, "--format=json"]);
        let found: Diagnosis = serde_json::from_str(&shown.stdout)?;
        ensure!(found.findings.is_empty() && found.unseen.is_empty() && shown.code == 0, "{found:?}");
        Ok(())
    });
}

/// Creates a healthy cluster in which each machine has a DNS server.
fn healthy_cluster() -> (Cluster, Vec<NameServer>) {
    let mut cluster = Cluster::without_daemons();
    let mut servers = Vec::new();
    for index in 0..3 {
        let host = cluster.plug(index);
        own_configuration(&host);
        let own = IpAddr::from(Ipv4Addr::LOCALHOST);
        servers.push(NameServer::start_within(&host.path("/proc/1/ns/net"), own));
        set_name_servers(&host, &[own]);
        cluster.labs.push(daemon(host, index, &[]));
    }
    cluster.join_all();
    (cluster, servers)
}

/// A firewall that drops packets from one machine as they enter the bridge between the machines.
struct Firewall<'a>(&'a Cluster);

impl<'a> Firewall<'a> {
    fn new(cluster: &'a Cluster, from: usize, rule: &str) -> Firewall<'a> {
        cluster.fabric().sh(&format!(
            "nft add table netdev way
             nft 'add chain netdev way from{from} {{ type filter hook ingress device port{from} priority 0; }}'
             nft 'add rule netdev way from{from} {rule} drop'"
        ));
        Firewall(cluster)
    }
}

impl Drop for Firewall<'_> {
    fn drop(&mut self) {
        self.0.fabric().run(&["nft", "delete", "table", "netdev", "way"]);
    }
}

#[test]
fn the_network_between_hosts_is_tried() {
    let (cluster, _servers) = healthy_cluster();
    let [one, two, three] = &cluster.labs[..] else { panic!("there are three") };
    one.ok(&["network", "create", "-d", "overlay", "net"]);
    one.run_idle("a", &["--net=net"]);
    two.run_idle("b", &["--net=net"]);
    one.wait_until_reaches("a", &two.address("b", "net"));
    for command in ["doctor", "verify"] {
        wait_for_nothing(one, command);
        let shown = one.ok(&[command]);
        assert_eq!(shown, "Nodes: host0, host1, host2\nNo problems.\n");
    }

    let to_two = format!("ip daddr {} udp dport 4789", address(1));
    let one_way = Firewall::new(&cluster, 0, &to_two);
    wait_for(one, "doctor", &["packets to UDP port 4789 are lost from host0 to host1: open the port"]);
    let both_ways = Firewall::new(&cluster, 1, &format!("ip daddr {} udp dport 4789", address(0)));
    wait_for(three, "doctor", &["are lost from host0 to host1, from host1 to host0: open the port"]);
    drop((one_way, both_ways));
    wait_for_nothing(one, "doctor");

    let short = Firewall::new(&cluster, 1, "udp dport 4789 ip length > 1400");
    let cut = wait_for(one, "doctor", &["packets of 1500 bytes are lost", "from host1 to host0"]);
    assert_says(&cut, &["packets of 1400 bytes arrive", "`--underlay-mtu 1400`"]);
    drop(short);

    // This firewall passes packets from vswitchd's own sockets, but not from the kernel's VXLAN device.
    if one.port("a").path == "fast" {
        let sockets_only = Firewall::new(&cluster, 0, "udp dport 4789 udp sport < 64512");
        let by_device = "the kernel's VXLAN device are lost from host0 to host1, from host0 to host2";
        wait_for(two, "doctor", &[by_device, "from all source ports", "`--ports tap`"]);
        drop(sockets_only);
    }

    two.sh("nft add table inet own; nft 'add chain inet own in { type filter hook input priority 0; }'
            nft add rule inet own in udp dport 4789 drop");
    let own: &[&str] = if rootless::is_mode() {
        // A rootless daemon cannot see the packets that arrive on the interface.
        &["are lost from host0 to host1, from host2 to host1: open the port"]
    } else {
        &["node host1: this host's firewall blocks", "4789", "`nft list ruleset`"]
    };
    wait_for(three, "doctor", own);
    two.sh("nft delete table inet own");
    wait_for_nothing(one, "doctor");

    set_name_servers(two, &["10.8.0.99".parse().unwrap()]);
    wait_for(one, "doctor", &["node host1: DNS server 10.8.0.99 does not answer", "/etc/resolv.conf"]);

    three.pause();
    wait_for(
        one,
        "doctor",
        &["node host2 does not answer: restart it, or run `vswitchctl node rm --force host2`"],
    );
    let found = one.ctl(&["verify"]);
    three.resume();
    assert_says(&found.stdout, &["Nodes: host0, host1\n", "node host2 does not answer: restart it"]);
}

#[test]
fn a_removed_node_that_still_sends_is_told() {
    let cluster = Cluster::joined(3);
    let [one, _, three] = &cluster.labs[..] else { panic!("there are three") };
    one.ok(&["network", "create", "-d", "overlay", "net"]);
    cluster.wait_until_equal();
    one.run_idle("stays", &["--net=net"]);
    three.run_idle("gone", &["--net=net"]);
    let to = one.address("stays", "net");
    three.wait_until_reaches("gone", &to);

    // The node is cut off, so it does not learn of its removal and keeps its tunnels.
    let cut_off = Firewall::new(&cluster, 2, "ip protocol tcp");
    one.ok_again(&["node", "rm", "--keep-tokens", "--force", "host2"]);
    let pings = Process::spawn(three, &["vswitchctl", "exec", "gone", "busybox", "ping", "-c", "120", &to]);
    let told = format!("node host0: unknown_vtep from the remote {}: ", address(2));
    wait_for(one, "doctor", &[&told, "removed from the cluster, stop its vswitchd"]);
    drop(pings);
    three.assert_cannot_reach("gone", &to);

    drop(cut_off);
    wait_for(three, "doctor", &["was removed from the cluster: run `vswitchctl cluster leave --force`"]);
}

#[test]
fn frames_that_a_node_sent_before_it_was_known_are_not_reported_after_it_has_left() {
    let mut cluster = Cluster::joined(2);
    cluster.labs.push(daemon(cluster.plug(2), 2, &[]));
    let [one, _, three] = &cluster.labs[..] else { panic!("there are three") };
    one.ok(&["network", "create", "-d", "overlay", "net"]);
    one.run_idle("a", &["--net=net"]);

    let socket = netns::inside(&three.path("/proc/1/ns/net"), || UdpSocket::bind((address(2), 0))).unwrap();
    let probe = Probe { run_id: 7, sender: NodeId(3), is_by_device: false }.to_datagram(0);
    eventually("the early probe is reported", || {
        socket.send_to(&probe, (address(0), vxlan::PORT))?;
        ensure!(one.ctl(&["doctor"]).stdout.contains("unknown_vtep"));
        Ok(())
    });

    cluster.join(2);
    cluster.wait_until_equal();
    three.run_idle("b", &["--net=net"]);
    three.wait_until_reaches("b", &one.address("a", "net"));
    three.ok(&["rm", "-f", "b"]);
    three.ok_again(&["cluster", "leave"]);

    // This change returns after the forwarding tables have been updated.
    one.run_idle("c", &["--net=net"]);
    let shown = one.ctl(&["doctor"]).stdout;
    assert!(!shown.contains("unknown_vtep"), "{shown}");
}

#[test]
fn strangers_on_the_network_between_hosts_are_told() {
    let cluster = Cluster::joined(2);
    let [one, two] = &cluster.labs[..] else { panic!("there are two") };
    one.ok(&["network", "create", "-d", "overlay", "net"]);
    one.run_idle("a", &["--net=net"]);

    // Simulate a host that used to be a node.
    let removed = cluster.plug(7);
    let entries: Vec<FdbEntry> = one.http("GET", "/v1/fdb?network=net", "").parsed();
    assert_eq!(entries.len(), 1, "{entries:?}");
    let inner = frame(entries[0].mac, MacAddr([2, 0, 0, 0, 0, 7]), ETHERTYPE, b"from the past");
    let vni = Vni::new(Vni::FIRST_OVERLAY).unwrap();
    let socket = netns::inside(&removed.path("/proc/1/ns/net"), || UdpSocket::bind((address(7), 0))).unwrap();
    eventually("doctor tells who sends", || {
        socket.send_to(&[&vxlan::header(vni)[..], &inner].concat(), (address(0), vxlan::PORT))?;
        let shown = one.ctl(&["doctor"]);
        let told = format!("node host0: unknown_vtep from the remote {}: ", address(7));
        // This is only a warning, because any host can cause it without a fault on this node.
        let warnings = shown.stdout.split_once("Warnings:\n").map_or("", |(_, warnings)| warnings);
        ensure!(warnings.contains(&told), "{shown:?}");
        ensure!(warnings.contains("removed from the cluster, stop its vswitchd"), "{shown:?}");
        Ok(())
    });

    // Probes from that host are dropped too.
    let lost = one.dropped("unknown_vtep");
    let probe = Probe { run_id: 7, sender: NodeId(9), is_by_device: false }.to_datagram(0);
    eventually("a stranger's probe is counted", || {
        socket.send_to(&probe, (address(0), vxlan::PORT))?;
        ensure!(one.dropped("unknown_vtep") > lost);
        Ok(())
    });

    // A rootless daemon cannot check whether another host uses its address.
    if rootless::is_mode() {
        return;
    }
    let double = Host::new();
    cluster.connect(8, &double);
    double.sh(&format!("ip address flush dev u0; ip address add {}/24 dev u0", address(1)));
    let mac = double.sh("cat /sys/class/net/u0/address");
    wait_for(
        two,
        "doctor",
        &["node host1: another machine (MAC address ", mac.trim(), "change the address of one"],
    );
}

#[test]
fn a_source_address_that_is_rewritten_is_told() {
    let mut cluster = Cluster::unjoined(1);
    let host = cluster.plug(1);
    // Add the rule before any datagram is sent, because conntrack keeps the addresses of an existing flow.
    host.sh("ip address add 10.8.0.77/24 dev u0
             nft add table ip own
             nft 'add chain ip own out { type nat hook postrouting priority 100; }'
             nft add rule ip own out udp dport 4789 snat to 10.8.0.77");
    cluster.labs.push(daemon(host, 1, &[]));
    cluster.join_all();
    let told = "node host1: this host's VXLAN packets have source address 10.8.0.77 instead of its tunnel endpoint 10.8.0.2";
    let rewritten = wait_for(&cluster.labs[0], "doctor", &[told]);
    assert_says(&rewritten, &["exempt UDP port 4789 from NAT", "`--vtep 10.8.0.77`"]);

    cluster.labs[1].term();
    cluster.labs[1].start_with(&["--listen=10.8.0.2:7946", "--node-name=host1", "--vtep=10.8.0.77"]);
    let doctor = || cluster.labs[0].ctl(&["doctor"]).stdout;
    wait_until("it helps", doctor, |shown| {
        shown.starts_with("Nodes: host0, host1\n") && !shown.contains("UDP port")
    });
}

#[test]
fn changes_in_a_container_are_told_with_commands_that_mend_them() {
    let lab = Lab::with_idle(&["a", "b"]);
    // Other kinds of networks and containers do not cause findings either.
    lab.ok(&["network", "create", "--ipv6", "--subnet=10.6.0.0/24", "--subnet=fd00:6::/64", "six"]);
    lab.ok(&["network", "connect", "six", "b"]);
    // An unprivileged user has no access to other users' namespaces.
    let may_adopt = !rootless::is_mode();
    if may_adopt {
        lab.sh("ip netns add outside");
        lab.ok(&["adopt", "--netns=/run/netns/outside", "--name=outside", "--net=six"]);
    }
    let pid = lab.inspect("a").state.pid;
    wait_for_nothing(&lab, "verify");
    for (change, told) in [
        ("link set eth0 address 02:00:00:00:00:09", "eth0 has the MAC address 02:00:00:00:00:09 instead of"),
        ("address del 172.17.0.2/16 dev eth0", "eth0 lacks the address 172.17.0.2/16"),
        ("route del default", "there is no default route via 172.17.0.1 on eth0"),
        (
            "neighbour replace 172.17.0.3 lladdr 02:00:00:00:00:08 dev eth0",
            "the neighbor table has 02:00:00:00:00:08 for 172.17.0.3, but the correct MAC address is",
        ),
        ("link set eth0 down", "eth0 is down"),
    ] {
        lab.sh(&format!("nsenter --net=/proc/{pid}/ns/net ip {change}"));
        wait_for(&lab, "verify", &["  - node lab: a: ", told]);
        // Some remedies depend on others. For example, a route needs its interface.
        eventually("the commands mend it", || {
            let shown = lab.ctl(&["verify"]);
            for line in shown.stdout.lines().filter(|line| line.starts_with("  - ")) {
                mend(&lab, line);
            }
            ensure!(shown.code == 0, "{shown:?}");
            Ok(())
        });
        lab.assert_reaches("a", "b");
    }
    lab.exec_ok("a", &["sh", "-c", "left=$(grep -vw b /etc/hosts); echo \"$left\" > /etc/hosts"]);
    let names = wait_for(&lab, "verify", &["a: its /etc/hosts lacks `172.17.0.3 b"]);
    let mended = mend(&lab, &names);
    assert_eq!(mended.code, 0, "{mended:?}");
    wait_for_nothing(&lab, "verify");
    lab.exec_ok("a", &["grep", "-w", "172.17.0.3", "/etc/hosts"]);
    assert_eq!(lab.inspect("a").state.pid, pid, "the container goes on");

    // An interface name that the container chose must never appear in a command suggested to root.
    lab.sh(&format!(
        "nsenter --net=/proc/{pid}/ns/net sh -ec 'ip link set eth0 down; ip link set eth0 name \";id;\"'"
    ));
    wait_for(&lab, "verify", &["a: ;id; is down: `vswitchctl restart a`"]);
    // The same applies to a namespace path that contains spaces.
    if may_adopt {
        lab.sh("ip netns add 'two words'");
        lab.ok(&["adopt", "--netns=/run/netns/two words", "--name=words"]);
        lab.sh("nsenter --net='/run/netns/two words' ip link set eth0 down");
        wait_for(&lab, "verify", &["words: eth0 is down: restart the container"]);
    }
}

#[test]
fn name_servers_of_containers_are_told_only_if_they_do_not_answer() {
    let host = Host::new();
    own_configuration(&host);
    set_name_servers(&host, &[]);
    let lab = Lab::with(host, &[]);
    lab.run_idle("server", &[]);
    let address = lab.address("server", "bridge");
    lab.run_idle("own", &[]);
    lab.exec_ok("own", &["sh", "-c", &format!("echo nameserver {address} >/etc/resolv.conf")]);
    let dns = format!("--dns={address}");
    lab.run_idle("given", &[&dns]);
    // The gateway does not forward queries to itself or to servers that the network cannot reach, so these are not checked.
    lab.ok(&["network", "create", "--subnet=10.1.0.0/24", "net"]);
    lab.run_idle("skipped", &["--net=net", "--dns=10.1.0.1", "--dns=127.0.0.1", &dns]);

    let server = NameServer::start_within(&lab.netns("server"), address.parse().unwrap());
    let silent = |shown: &str| shown.matches("DNS server ").count();
    wait_until("all answer", || lab.ctl(&["doctor"]).stdout, |shown| silent(shown) == 0);
    wait_for_nothing(&lab, "verify");
    drop(server);
    wait_for(&lab, "doctor", &[&format!("DNS server {address} in /etc/resolv.conf of own does not answer")]);
    wait_for(&lab, "doctor", &[&format!("DNS server {address}, used by given, does not answer"), "`--dns`"]);
    assert_eq!(silent(&lab.ctl(&["doctor"]).stdout), 2);
    wait_for_nothing(&lab, "verify");
}

#[test]
fn name_servers_that_answer_in_vain_are_told() {
    let outside = Outside::new();
    let server = NameServer::start(&outside, SERVER[0]);
    let lab = Lab::with(outside.machine(), &[]);
    let address = SERVER[0].to_string();
    lab.run_idle("given", &[&format!("--dns={address}")]);
    wait_for_nothing(&lab, "doctor");
    let manners: [(Manners, &str); 2] = [
        (|_| Manner::Code(2), "fails to look up names (SERVFAIL)"),
        (|_| Manner::Code(5), "refuses to look up names (REFUSED)"),
    ];
    for (manner, told) in manners {
        server.set_manners(manner);
        wait_for(&lab, "doctor", &[&format!("DNS server {address} {told}, so"), "/etc/resolv.conf"]);
        wait_for(&lab, "doctor", &[&format!("DNS server {address}, used by given, {told}: "), "`--dns`"]);
    }
    // Simulate a DNS forwarder without internet access that only knows its own /etc/hosts.
    server.set_manners(|name| if name == "localhost" { Manner::Code(0) } else { Manner::Code(5) });
    wait_for_nothing(&lab, "doctor");

    // Simulate a VPN's DNS server that only knows internal names. Other queries go to the next server.
    server.set_manners(|_| Manner::Code(5));
    let _next = NameServer::start(&outside, OTHER_SERVER[0]);
    set_name_servers(&lab, &[SERVER[0], OTHER_SERVER[0]]);
    lab.ok(&["rm", "-f", "given"]);
    lab.run_idle("both", &[&format!("--dns={address}"), &format!("--dns={}", OTHER_SERVER[0])]);
    wait_for_nothing(&lab, "doctor");
}

#[test]
fn routes_of_a_network_that_are_gone_are_told() {
    let lab = Lab::new();
    let routes = ["--route=10.9.0.0/16=10.1.0.7", "--route=fd09::/64=fd01::7"];
    let create = ["network", "create", "--ipv6", "--subnet=10.1.0.0/16", "--subnet=fd01::/64"];
    lab.ok(&[&create[..], &routes, &["net"]].concat());
    lab.run_idle("a", &["--net=net"]);
    wait_for_nothing(&lab, "verify");
    let pid = lab.inspect("a").state.pid;
    for (change, told) in [
        ("route del 10.9.0.0/16", "there is no route to 10.9.0.0/16 via 10.1.0.7 on eth0"),
        ("-6 route del fd09::/64", "there is no route to fd09::/64 via fd01::7 on eth0"),
    ] {
        lab.sh(&format!("nsenter --net=/proc/{pid}/ns/net ip {change}"));
        let found = wait_for(&lab, "verify", &["  - node lab: a: ", told]);
        let mended = mend(&lab, &found);
        assert_eq!(mended.code, 0, "{mended:?}");
        wait_for_nothing(&lab, "verify");
    }
    // A container may add routes of its own.
    lab.sh(&format!("nsenter --net=/proc/{pid}/ns/net ip route add 10.9.0.0/16 via 10.1.0.8"));
    wait_for_nothing(&lab, "verify");
}

fn twelve_nodes() -> Cluster {
    let cluster = Cluster::unjoined(12);
    cluster.labs[0].ok(&["cluster", "init"]);
    (1..12).for_each(|index| cluster.join(index));
    cluster.wait_until_equal();
    cluster
}

#[test]
fn nodes_that_do_not_answer_hide_no_others() {
    let cluster = twelve_nodes();
    let (here, silent) = (&cluster.labs[0], [10, 11]);
    silent.iter().for_each(|index| cluster.labs[*index].pause());
    let told = ["doctor", "verify"].map(|command| here.ctl(&[command]));
    silent.iter().for_each(|index| cluster.labs[*index].resume());
    for shown in told {
        let (nodes, _) = shown.stdout.split_once('\n').unwrap_or_default();
        let answered: Vec<&str> = nodes.trim_start_matches("Nodes: ").split(", ").collect();
        let mut wanted: Vec<String> = (0..10).map(|index| format!("host{index}")).collect();
        wanted.sort();
        assert_eq!(answered, wanted, "{shown:?}");
        assert!(shown.code == 1 && !shown.stdout.contains("No problems"), "{shown:?}");
        silent
            .iter()
            .for_each(|index| assert!(shown.stdout.contains(&format!("node host{index} ")), "{shown:?}"));
    }
}

#[test]
fn unresponsive_nodes_are_reported_without_a_quorum() {
    let cluster = Cluster::joined(3);
    let here = &cluster.labs[0];
    here.ok(&["network", "create", "-d", "overlay", "net"]);
    cluster.wait_until_equal();
    here.run_idle("near", &["--net=net"]);
    cluster.labs[2].run_idle("far", &["--net=net"]);
    here.wait_until_reaches("near", &cluster.labs[2].address("far", "net"));
    cluster.labs[1..].iter().for_each(Lab::pause);

    // While this node may still be the leader, it says only that the others were not checked.
    wait_for(here, "doctor", &["node host2 does not answer"]);
    for (command, expected) in [
        (&["verify"][..], "node host2 does not answer"),
        (&["graph"], "incomplete: "),
        (&["trace", "near", "far"], "unknown: "),
    ] {
        assert_says(&here.ctl(command).stdout, &[expected]);
    }
    cluster.labs[1..].iter().for_each(Lab::resume);
}

#[test]
fn frames_that_a_container_may_not_send_are_told() {
    let lab = Lab::with(Host::new(), &["--storm-limit=10"]);
    lab.run_idle("a", &[]);
    lab.run_idle("b", &[]);
    let sender = Packet::open(&lab.netns("a"), "eth0");
    let stolen = frame(MacAddr::BROADCAST, lab.mac("b", "bridge"), ETHERTYPE, b"port security");
    let many = frame(MacAddr::BROADCAST, lab.mac("a", "bridge"), ETHERTYPE, b"storm");
    for (frame, told) in [(stolen, "guard_mac from eth0 of a: "), (many, "storm_control from eth0 of a: ")] {
        eventually("doctor tells it", || {
            (0..100).for_each(|_| drop(sender.send(&frame)));
            let shown = lab.ctl(&["doctor"]);
            ensure!(shown.code == 1 && shown.stdout.contains(told), "{shown:?}");
            Ok(())
        });
    }
    // Another program's interface has taken the name of the deleted interface.
    let pid = lab.inspect("a").state.pid;
    lab.sh(&format!(
        "nsenter --net=/proc/{pid}/ns/net sh -ec '
         ip link set eth0 down; ip link set eth0 name old; ip tuntap add eth0 mode tap; ip link del old'"
    ));
    wait_for(
        &lab,
        "doctor",
        &["1 of 2 ports are down, including eth0 of container a: the interface could not"],
    );

    lab.ok(&["network", "create", "--internal", "inside"]);
    lab.run_idle("c", &["--net=inside"]);
    let unreachable = lab.ctl(&["trace", "c", "192.0.2.1"]);
    assert_eq!(unreachable.code, 1, "{unreachable:?}");
    assert_says(
        &unreachable.stdout,
        &["has no route to 192.0.2.1", "Connect the container to a network that is not internal"],
    );
}

#[test]
fn limits_of_the_host_are_told() {
    let few = Lab::with_descriptors(1024, &[]);
    wait_for(
        &few,
        "doctor",
        &["is limited to 1024 file descriptors", "raise LimitNOFILE= in its systemd unit"],
    );
    // A rootless daemon never uses eBPF programs.
    if !rootless::is_mode() {
        let slow = Lab::on_kernel_without("bpf", Host::new(), &[]);
        wait_for(&slow, "doctor", &["all frames are forwarded in userspace, which is slower: "]);
    }
}

#[test]
fn faults_of_the_cluster_are_told() {
    let mut cluster = Cluster::unjoined(1);
    let host = cluster.plug(1);
    host.sh("ip link add vx0 type vxlan id 7 dstport 4789 dev u0 && ip link set vx0 up");
    cluster.labs.push(daemon(host, 1, &[]));
    let host = cluster.plug(2);
    cluster.labs.push(daemon(host, 2, &["--vtep=10.8.77.1"]));
    cluster.join_all();
    let one = &cluster.labs[0];
    wait_for(
        one,
        "doctor",
        &["node host1: no tunnels", "UDP port 4789 on 10.8.0.2 is in use; stop the other"],
    );
    wait_for(one, "doctor", &["node host2: no tunnels", "10.8.77.1 is not an address of this host; set"]);
    // Add an address that this host has but no other host can reach.
    cluster.labs[2].sh("ip address add 10.8.77.1/32 dev lo");
    wait_for(one, "doctor", &["cannot send to 10.8.77.1, the tunnel endpoint of node host2", "`--vtep`"]);

    assert_eq!(cluster.labs[1].term(), 0);
    cluster.labs[1].start_with_clock_ahead(24 * 60 * 60);
    wait_for(&cluster.labs[0], "doctor", &["clock", "host1", "correct the "]);
    cluster.labs[1].kill9();
    cluster.labs[1].start();
    cluster.wait_until_settled();

    cluster.labs[2].kill9();
    cluster.labs[0].ok_again(&["node", "rm", "--keep-tokens", "--force", "host2"]);
    cluster.labs[2].start();
    wait_until("the node is fenced", || cluster.status(2), |status| status.membership == Membership::Fenced);
    wait_for(
        &cluster.labs[2],
        "doctor",
        &["was removed from the cluster: run `vswitchctl cluster leave --force`"],
    );

    cluster.labs[1].kill9();
    wait_for(&cluster.labs[0], "doctor", &["no quorum: 2 of 2 voters", "cluster recover"]);
}

#[test]
fn the_advice_for_firewalld_survives_a_reload() {
    vswitch_needs::Need::Root.require();
    vswitch_needs::Need::Installed(DEBIAN13_FIREWALLS).require();
    let mut cluster = Cluster::unjoined(1);
    let host = Host::with_root(DEBIAN13_FIREWALLS.as_ref());
    cluster.connect(1, &host);
    host.sh(
        "firewall-offline-cmd --add-port=7946/tcp --add-port=7946/udp
             mkdir /run/dbus; dbus-daemon --system --fork >/dev/null 2>&1; firewalld --nopid >/dev/null 2>&1",
    );
    wait_until("firewalld runs", || host.run(&["firewall-cmd", "--state"]), |state| state.code == 0);
    cluster.labs.push(daemon(host, 1, &[]));
    cluster.join_all();
    let lab = &cluster.labs[1];
    lab.ok_again(&["network", "create", "-d", "overlay", "blue"]);

    let finding = wait_for(lab, "doctor", &["firewall blocks UDP port 4789"]);
    lab.sh(finding.split('`').find(|part| part.starts_with("firewall-cmd")).unwrap());
    wait_until("doctor finds no problem", || lab.ctl(&["doctor"]), |doctor| doctor.code == 0);

    lab.sh("firewall-cmd --reload; firewall-cmd --query-port=4789/udp");
}
