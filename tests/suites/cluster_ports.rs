//! Cluster-wide ports: which nodes listen on them, and which containers get their clients.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use etherparse::PacketBuilder;
use nix::sys::socket::{self, AddressFamily, Backlog, SockFlag, SockType, SockaddrIn, sockopt};
use vswitch_proto::api::{Problem, ProblemArea, Stats};
use vswitch_proto::id::MacAddr;
use vswitch_sys::netns::NetNs;
use vswitch_tests::cluster::{PORT, address, join_request};
use vswitch_tests::ctl::assert_says;
use vswitch_tests::lan::netns;
use vswitch_tests::netns::inside;
use vswitch_tests::wait::{DEADLINE, wait_until};
use vswitch_tests::{Cluster, Host, Lab};

/// Creates a cluster of one voter and some learners, with the overlay network `net`. Clients run on the bridge's machine.
fn cluster(count: usize) -> Cluster {
    cluster_with(count, &[])
}

fn cluster_with(count: usize, arguments: &[&str]) -> Cluster {
    let cluster = Cluster::with(count, arguments);
    cluster.fabric().sh("ip address add 10.8.0.254/24 dev bridge0");
    cluster.labs[0].ok(&["cluster", "init"]);
    let token = cluster.labs[0].ok_again(&["cluster", "token", "show", "-q", "--role=learner"]);
    (1..count).for_each(|index| cluster.join_by(index, &join_request(token.trim())));
    cluster.wait_until_settled();
    cluster.labs[0].ok_again(&["network", "create", "-d", "overlay", "net"]);
    cluster
}

/// Starts a web server that responds with its name, and returns the command's warnings about its port.
fn serve(lab: &Lab, name: &str, port: &str) -> String {
    let run =
        ["run", "-d", "--net=net", "--network-alias=site", "--name", name, "--hostname", name, "-p", port];
    let run = lab
        .ctl_with_quorum(&[&run[..], &["--", "busybox", "httpd", "-f", "-p", "80", "-h", "/etc"]].concat());
    assert_eq!(run.code, 0, "{run:?}");
    run.stderr
}

/// Returns the servers that answer 40 connections to a node. An empty name stands for a failure.
fn servers(cluster: &Cluster, node: usize, port: u16) -> BTreeSet<String> {
    let url = format!("http://{}:{port}/hostname?[1-40]", address(node));
    let answers = cluster.fabric().run(&["curl", "-s", "--fail-early", "-m", "5", "-w", ",", &url]).stdout;
    answers.split_terminator(',').map(|name| name.trim().to_owned()).collect()
}

fn wait_for_servers(cluster: &Cluster, node: usize, port: u16, names: &[&str]) {
    let what = format!("{names:?} answer at port {port} of host{node}");
    wait_until(&what, || servers(cluster, node, port), |found| found.iter().eq(names));
}

/// Returns the number of sockets that listen on a port, over TCP and UDP.
fn sockets(lab: &Lab, port: u16) -> usize {
    lab.sh(&format!("ss -Hltun sport {port}")).lines().count()
}

fn wait_for_sockets(lab: &Lab, port: u16, count: usize) {
    wait_until(
        &format!("{count} sockets listen on port {port}"),
        || sockets(lab, port),
        |found| *found == count,
    );
}

fn port_problem(lab: &Lab) -> Option<String> {
    let problems: Vec<Problem> = lab.http("GET", "/v1/problems", "").parsed();
    problems.into_iter().find(|problem| problem.area == ProblemArea::Ports).map(|problem| problem.message)
}

fn restart_with(cluster: &mut Cluster, index: usize, flags: &[&str]) {
    let listen = format!("--listen={}:{PORT}", address(index));
    assert_eq!(cluster.labs[index].term(), 0);
    cluster.labs[index].start_with(&[&[listen.as_str()], flags].concat());
}

#[test]
fn a_port_of_another_program_is_opened_only_on_request() {
    let mut cluster = cluster(2);
    let sshd = cluster.labs[0].occupy("22");
    let warning = serve(&cluster.labs[1], "git", "published=22,target=80,mode=cluster");
    assert_says(
        &warning,
        &["not reachable through node host0", "(busybox)", "`vswitchctl port retry 22/tcp`"],
    );
    assert_says(&cluster.labs[0].fails(&["port", "retry", "22"], 4), &["still in use by process"]);
    assert_says(&cluster.labs[0].fails(&["port", "retry", "22/udp"], 3), &["is not blocked"]);
    drop(sshd);
    wait_for_sockets(&cluster.labs[0], 22, 0);

    // The node opens a container's ports together, so it has considered port 22 by the time that port 8080 answers.
    let assert_is_blocked = |cluster: &Cluster, name: &str| {
        wait_for_servers(cluster, 0, 8080, &[name]);
        assert_eq!(sockets(&cluster.labs[0], 22), 0);
        let is_reported = |problem: &Option<String>| {
            problem.as_ref().is_some_and(|text| text.contains("22/tcp is blocked"))
        };
        wait_until("the port is reported", || port_problem(&cluster.labs[0]), is_reported);
    };
    let free = "published=8080,target=80,mode=cluster";
    cluster.labs[1].ok_again(&["port", "add", "git", free]);
    assert_is_blocked(&cluster, "git");
    cluster.labs[0].kill9();
    cluster.labs[0].start();
    assert_is_blocked(&cluster, "git");

    // Compose replaces a container whenever its settings change.
    cluster.wait_until_settled();
    cluster.labs[1].ok_again(&["rm", "-f", "git"]);
    wait_for_sockets(&cluster.labs[0], 8080, 0);
    assert_eq!(serve(&cluster.labs[1], "next", free), "");
    let added =
        cluster.labs[1].ctl_with_quorum(&["port", "add", "next", "published=22,target=80,mode=cluster"]);
    assert_says(&added.stderr, &["22/tcp is blocked"]);
    assert_is_blocked(&cluster, "next");

    cluster.labs[0].ok(&["port", "retry", "22"]);
    wait_for_servers(&cluster, 0, 22, &["next"]);
    cluster.labs[0].kill9();
    cluster.labs[0].start();
    wait_for_servers(&cluster, 0, 22, &["next"]);
    wait_until("no problem is left", || port_problem(&cluster.labs[0]), Option::is_none);
}

fn listen_with_reuseport(port: u16) -> OwnedFd {
    let listener =
        socket::socket(AddressFamily::Inet, SockType::Stream, SockFlag::SOCK_CLOEXEC, None).unwrap();
    socket::setsockopt(&listener, sockopt::ReusePort, &true).unwrap();
    socket::bind(listener.as_raw_fd(), &SockaddrIn::new(0, 0, 0, 0, port)).unwrap();
    socket::listen(&listener, Backlog::MAXALLOWABLE).unwrap();
    listener
}

#[test]
fn every_kind_of_listener_blocks_its_port() {
    let cluster = cluster(2);
    let [server, home] = &cluster.labs[..] else { panic!("there are two") };
    let namespace = NetNs::of_pid(server.pid()).unwrap();
    let _resolver =
        namespace.run(|| UdpSocket::bind(SocketAddr::from(([127, 0, 0, 53], 53))).unwrap()).unwrap();
    server.run_idle("proxy", &["-p=443:443"]);
    assert_says(
        &serve(home, "dns", "published=53,target=80,protocol=udp,mode=cluster"),
        &["53/udp is blocked"],
    );
    assert_says(
        &serve(home, "web", "published=443,target=80,mode=cluster"),
        &["container proxy was using it"],
    );
    // The kernel would let vswitchd bind this port too, and give it half of the clients.
    let listener = namespace.run(|| listen_with_reuseport(80)).unwrap();
    let mut program = server.spawn(server.command("sleep").arg("1000").stdin(listener)).unwrap();
    wait_until("the program runs", || server.sh("ss -Hltnp sport 80"), |line| line.contains("sleep"));
    assert_says(&serve(home, "blog", "published=80,target=80,mode=cluster"), &["80/tcp is blocked"]);
    assert_eq!([53, 80].map(|port| sockets(server, port)), [1, 1]);
    program.kill().unwrap();
    program.wait().unwrap();
}

#[test]
fn a_port_is_limited_to_the_nodes_that_it_names() {
    let mut cluster = cluster(3);
    let _sshd = cluster.labs[1].occupy("22");
    assert_eq!(serve(&cluster.labs[1], "web", "published=22,target=80,node=host0"), "");
    assert_eq!(
        cluster.labs[1].ok(&["port", "web"]),
        "80/tcp -> 0.0.0.0:22 on host0\n80/tcp -> [::]:22 on host0\n"
    );
    cluster.labs[1].ok_again(&["port", "add", "web", "published=8080,target=80,mode=cluster"]);
    wait_for_servers(&cluster, 0, 22, &["web"]);
    wait_for_servers(&cluster, 2, 8080, &["web"]);
    assert_eq!([1, 2].map(|index| sockets(&cluster.labs[index], 22)), [1, 0]);

    let add = |cluster: &Cluster, port: &str| cluster.labs[1].ctl_with_quorum(&["port", "add", "web", port]);
    let refused = add(&cluster, "published=81,target=80,node=typo");
    assert!(
        refused.code == 3 && refused.stderr.contains("node typo, which is not in the cluster"),
        "{refused:?}"
    );
    assert_says(
        &add(&cluster, "published=81,target=80,node=host1,node=laptop").stderr,
        &["names node laptop"],
    );
    wait_for_servers(&cluster, 1, 81, &["web"]);
    restart_with(&mut cluster, 2, &["--node-name=laptop"]);
    wait_for_servers(&cluster, 2, 81, &["web"]);

    // A node that declines the ports of other nodes still opens those of its own containers.
    restart_with(&mut cluster, 2, &["--node-name=laptop", "--no-cluster-ports"]);
    cluster.wait_until_settled();
    serve(&cluster.labs[2], "own", "published=9090,target=80,mode=cluster");
    wait_for_servers(&cluster, 2, 9090, &["own"]);
    assert_says(
        &add(&cluster, "published=82,target=80,node=laptop").stderr,
        &["runs with --no-cluster-ports"],
    );
    assert_eq!([81, 82, 8080].map(|port| sockets(&cluster.labs[2], port)), [0; 3]);

    cluster.labs[1].kill9();
    cluster.labs[1].start();
    wait_for_servers(&cluster, 1, 81, &["web"]);
    wait_for_servers(&cluster, 0, 22, &["web"]);
    assert_eq!(port_problem(&cluster.labs[1]), None);
    cluster.labs[1].ok(&["port", "rm", "web", "22"]);
    wait_for_sockets(&cluster.labs[0], 22, 0);
    wait_for_servers(&cluster, 0, 8080, &["web"]);
}

#[test]
fn each_node_sends_new_clients_only_to_the_nodes_that_answer_it() {
    let cluster = cluster(4);
    let shared = "published=8080,target=80,mode=cluster";
    serve(&cluster.labs[1], "one", shared);
    serve(&cluster.labs[2], "two", shared);
    cluster.labs[2].ok_again(&["port", "add", "two", "published=9090,target=80,mode=cluster"]);
    wait_for_servers(&cluster, 0, 8080, &["one", "two"]);
    wait_for_servers(&cluster, 3, 8080, &["one", "two"]);

    // A node that only the leader cannot reach still serves the clients of other nodes.
    cluster.set_one_way_cut(2, 0, true);
    wait_for_servers(&cluster, 0, 8080, &["one"]);
    cluster.labs[0].wait_for_log("node host2 does not answer");
    wait_for_servers(&cluster, 3, 8080, &["one", "two"]);
    assert_eq!(sockets(&cluster.labs[0], 9090), 2, "a port without another server stays open");
    cluster.set_one_way_cut(2, 0, false);
    wait_for_servers(&cluster, 0, 8080, &["one", "two"]);

    // A failover needs no quorum, and the other server may be a local one.
    cluster.set_cable(0, false);
    cluster.set_cable(1, false);
    wait_for_servers(&cluster, 3, 8080, &["two"]);
    cluster.labs[3].wait_for_log("node host1 does not answer");
    wait_for_servers(&cluster, 2, 8080, &["two"]);
}

with_each_interface! { a_client_that_one_replica_refuses_goes_to_another, }

fn a_client_that_one_replica_refuses_goes_to_another(ports: &str) {
    let mut cluster = cluster_with(2, &[&format!("--ports={ports}"), "--workers=2"]);
    let shared = "published=8080,target=80,mode=cluster";
    let replica = ["--net=net", "--network-alias=site", "-p", shared];
    let translated = |lab: &Lab| lab.http("GET", "/v1/stats", "").parsed::<Stats>().gateway.translated_flows;
    let large = "seq 200000";
    let server = format!("cd /tmp; echo web >hostname; {large} >large; exec busybox httpd -f");
    cluster.labs[0]
        .ok_again(&[&["run", "-d", "--name=web"], &replica[..], &["--", "sh", "-c", &server]].concat());
    cluster.labs[1].run_idle("far", &replica);
    wait_for_sockets(&cluster.labs[0], 8080, 4);
    let before = translated(&cluster.labs[0]);
    wait_until(
        "a replica that serves uses kernel NAT",
        || (servers(&cluster, 0, 8080), translated(&cluster.labs[0])),
        |(found, count)| found.contains("web") && (*count > before || ports == "tap"),
    );

    // Each node has a local and a remote replica that do not listen.
    cluster.labs[0].run_idle("near", &replica);
    let assert_all_are_served = |cluster: &Cluster| {
        for (node, lab) in cluster.labs.iter().enumerate() {
            wait_for_sockets(lab, 8080, 6);
            assert_eq!(servers(cluster, node, 8080), ["web".to_owned()].into());
            assert_eq!(lab.sh("curl -sS 'http://127.0.0.1:8080/hostname?[1-20]'"), "web\n".repeat(20));
            let download = format!("curl -sS http://{}:8080/large", address(node));
            cluster.fabric().sh(&format!(
                "{large} >/tmp/large; for i in 1 2 3 4; do {download} | cmp - /tmp/large || exit; done"
            ));
        }
    };
    assert_all_are_served(&cluster);
    cluster.labs[1].kill9();
    cluster.labs[1].start();
    cluster.wait_until_settled();
    (0..2).for_each(|node| wait_for_servers(&cluster, node, 8080, &["web"]));
    assert_all_are_served(&cluster);

    // The sockets of removed replicas stay open, because clients may be connecting to them. New replicas take them over.
    cluster.labs[0].ok_again(&["rm", "-f", "near"]);
    cluster.labs[1].ok_again(&["rm", "-f", "far"]);
    assert_all_are_served(&cluster);
    serve(&cluster.labs[1], "next", shared);
    for (node, lab) in cluster.labs.iter().enumerate() {
        wait_for_servers(&cluster, node, 8080, &["next", "web"]);
        assert_eq!(sockets(lab, 8080), 6);
    }

    // A client is reset once every replica has refused it.
    cluster.labs[0].run_idle("near", &replica);
    cluster.labs[1].run_idle("far", &replica);
    cluster.labs[0].ok_again(&["rm", "-f", "web"]);
    cluster.labs[1].ok_again(&["rm", "-f", "next"]);
    let refused = cluster.fabric().run(&["curl", "-sS", "-m", "100", "http://10.8.0.1:8080/"]);
    let failed_to_connect_send_or_receive = [7, 55, 56];
    assert!(failed_to_connect_send_or_receive.contains(&refused.code), "{refused:?}");
    cluster.labs[0].ok_again(&["rm", "-f", "near"]);
    cluster.labs[1].ok_again(&["rm", "-f", "far"]);
    cluster.labs.iter().for_each(|lab| wait_for_sockets(lab, 8080, 0));
}

#[test]
fn a_replica_that_stops_without_a_quorum_loses_its_name_on_other_nodes() {
    let cluster = cluster(3);
    let [_, one, two] = &cluster.labs[..] else { panic!("there are three") };
    one.run_idle("one", &["--net=net", "--network-alias=site"]);
    two.run_idle("two", &["--net=net", "--network-alias=site"]);
    two.run_idle("bystander", &["--net=net"]);
    one.wait_until_reaches("one", "bystander");
    let addresses = [one.address("one", "net"), two.address("two", "net")];
    let wait_for_site = |expected: &[String]| {
        // An idle learner checks nothing, so the container also sends a frame to the other node.
        let script = "busybox ping -c1 bystander >/dev/null; getent ahostsv4 site | awk '/STREAM/ { print $1 }' | sort";
        let listed = || one.ctl(&["exec", "one", "sh", "-c", script]).stdout;
        wait_until(&format!("the name leads to {expected:?}"), listed, |listed| listed.lines().eq(expected));
    };
    wait_for_site(&addresses);
    cluster.set_cable(0, false);
    two.ok(&["stop", "-t0", "two"]);
    wait_for_site(&addresses[..1]);
    two.ctl(&["start", "two"]).succeeded("start");
    wait_for_site(&addresses);

    // Only the first node loses the leader, so the cluster records the stop, but that node does not hear of it.
    cluster.set_one_way_cut(0, 1, true);
    cluster.set_one_way_cut(1, 0, true);
    cluster.set_cable(0, true);
    two.ok_again(&["network", "create", "-d", "overlay", "proof-of-quorum"]);
    two.ok(&["stop", "-t0", "two"]);
    wait_until(
        "the cluster records the stop",
        || cluster.labs[0].ok(&["network", "inspect", "net"]),
        |network| !network.contains("\"two\""),
    );
    two.ok_again(&["network", "rm", "proof-of-quorum"]);
    wait_for_site(&addresses[..1]);
}

#[test]
fn a_failed_node_stays_out_of_dns_when_the_daemon_restarts() {
    let mut cluster = cluster(2);
    cluster.labs[0].run_idle("one", &["--net=net", "--network-alias=site"]);
    cluster.labs[1].run_idle("two", &["--net=net", "--network-alias=site"]);
    let listed =
        |lab: &Lab| lab.ctl(&["exec", "one", "sh", "-c", "getent ahostsv4 site | grep -c STREAM"]).stdout;
    wait_until("the name has both replicas", || listed(&cluster.labs[0]), |count| count == "2\n");
    cluster.set_cable(1, false);
    wait_until("the name has one replica", || listed(&cluster.labs[0]), |count| count == "1\n");
    cluster.labs[0].kill9();
    cluster.labs[0].start();
    assert_eq!(listed(&cluster.labs[0]), "1\n");
    cluster.set_cable(1, true);
    wait_until("the replica is back", || listed(&cluster.labs[0]), |count| count == "2\n");
}

/// The container's node never tunnels such packets, so the test sends them in its place.
#[test]
fn another_node_can_only_answer_the_clients_of_its_port() {
    let cluster = cluster(2);
    let (server, home) = (&cluster.labs[0], &cluster.labs[1]);
    home.ok_again(&[
        "network",
        "create",
        "-d",
        "overlay",
        "--subnet=10.5.0.0/24",
        "-o",
        "vxlan.id=5000",
        "blue",
    ]);
    home.run_idle("game", &["--net=blue", "-p", "published=9000,target=90,protocol=udp,mode=cluster"]);
    wait_until("the server listens", || sockets(server, 9000), |count| *count > 0);
    let container = home.port("game");
    let tunnel = inside(&netns(home), || UdpSocket::bind((address(1), 0))).unwrap();
    let packet = || {
        let gateway = MacAddr::from_ipv4([10, 5, 0, 1].into());
        PacketBuilder::ethernet2(container.mac.0, gateway.0).ipv4(
            container.ipv4.unwrap().octets(),
            [10, 8, 0, 254],
            64,
        )
    };
    let header = || [[8, 0, 0, 0], (5000u32 << 8).to_be_bytes()].concat();
    let send_datagram = |payload: &[u8]| {
        let mut datagram = header();
        packet().udp(90, 7000).write(&mut datagram, payload).unwrap();
        tunnel.send_to(&datagram, (address(0), 4789)).unwrap();
    };
    let neighbor = inside(&netns(cluster.fabric()), || UdpSocket::bind("10.8.0.254:7000")).unwrap();
    neighbor.set_read_timeout(Some(DEADLINE)).unwrap();

    send_datagram(b"unasked");
    let mut ping = header();
    packet().icmpv4_echo_request(1, 1).write(&mut ping, b"unasked").unwrap();
    tunnel.send_to(&ping, (address(0), 4789)).unwrap();
    wait_until("both are dropped", || server.dropped("egress_unknown"), |count| *count == 2);

    let service = inside(&home.netns("game"), || UdpSocket::bind("0.0.0.0:90")).unwrap();
    service.set_read_timeout(Some(DEADLINE)).unwrap();
    neighbor.send_to(b"question", (address(0), 9000)).unwrap();
    let mut buffer = [0; 20];
    service.recv(&mut buffer).unwrap();
    send_datagram(b"answer");
    let length = neighbor.recv(&mut buffer).unwrap();
    assert_eq!(&buffer[..length], b"answer");
}

/// Sends datagrams from a server until its client receives one.
fn wait_until_received(server: &UdpSocket, seen: SocketAddr, client: &UdpSocket, payload: &[u8]) {
    client.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
    let exchange = || {
        server.send_to(payload, seen).unwrap();
        let mut buffer = [0; 20];
        client.recv(&mut buffer).map(|length| buffer[..length].to_vec()).ok()
    };
    wait_until(&format!("the client {seen} receives"), exchange, |got| got.as_deref() == Some(payload));
}

#[test]
fn a_udp_client_keeps_receiving_after_its_node_restarts() {
    let mut cluster = cluster(2);
    let port = "published=9000,target=90,protocol=udp,mode=cluster";
    let run = ["run", "-d", "--name=radio", "--net=net", "-p", port, "sleep", "100000"];
    cluster.labs[1].ctl_with_quorum(&run).succeeded("run");
    wait_until("the other node listens", || sockets(&cluster.labs[0], 9000), |count| *count == 2);
    let server = inside(&cluster.labs[1].netns("radio"), || UdpSocket::bind("0.0.0.0:90")).unwrap();
    server.set_read_timeout(Some(DEADLINE)).unwrap();
    let subscribe = |host: &Host, node: Ipv4Addr| {
        let client = inside(&netns(host), || UdpSocket::bind("0.0.0.0:0")).unwrap();
        client.connect((node, 9000)).unwrap();
        client.send(b"subscribe").unwrap();
        (server.recv_from(&mut [0; 20]).unwrap().1, client)
    };
    // The container sees a client on a loopback address under the gateway's address.
    let relayed = [subscribe(cluster.fabric(), address(0)), subscribe(&cluster.labs[0], Ipv4Addr::LOCALHOST)];
    let local = [subscribe(&cluster.labs[1], Ipv4Addr::LOCALHOST)];

    for (node, clients, payload) in [(0, &relayed[..], b"one"), (0, &relayed, b"two"), (1, &local, b"one")] {
        assert_eq!(cluster.labs[node].term(), 0);
        cluster.labs[node].start();
        for (seen, client) in clients {
            wait_until_received(&server, *seen, client, payload);
        }
    }

    // After a crash, nothing proves that the client has asked, so it must ask again.
    let (seen, client) = subscribe(cluster.fabric(), address(0));
    cluster.labs[0].kill9();
    cluster.labs[0].start();
    wait_for_sockets(&cluster.labs[0], 9000, 2);
    let dropped =
        || server.send_to(b"unasked", seen).map(|_| cluster.labs[0].dropped("egress_unknown")).unwrap();
    wait_until("the datagrams are dropped", dropped, |count| *count > 0);
    client.send(b"subscribe").unwrap();
    wait_until_received(&server, server.recv_from(&mut [0; 20]).unwrap().1, &client, b"asked");
}

/// Any step that compared the ports in pairs, or handled all sockets for each port, would take minutes.
#[test]
fn a_large_range_is_shared_and_unpublished() {
    const RANGE: &str = "20000-20499";
    let cluster = cluster(2);
    let lab = &cluster.labs[0];
    let ports = format!("published={RANGE},target=1-500,mode=cluster");
    let wait_for_all = |count: usize| {
        for lab in &cluster.labs {
            let listening = || lab.sh("ss -4Hltn 'sport >= 20000 and sport < 20500'").lines().count();
            wait_until(&format!("{count} sockets listen"), listening, |found| *found == count);
        }
    };

    assert_eq!(serve(lab, "one", &ports), "");
    assert_eq!(serve(lab, "two", &ports), "");
    wait_for_all(1000);

    // The next replica takes over the sockets that this one leaves behind.
    lab.ok_again(&["rm", "-f", "two"]);
    assert_eq!(serve(lab, "three", &ports), "");
    wait_for_servers(&cluster, 1, 20_079, &["one", "three"]);
    wait_for_all(1000);

    lab.ok_again(&["port", "rm", "one", RANGE]);
    assert_eq!(lab.ok(&["port", "one"]), "");
    wait_for_servers(&cluster, 1, 20_079, &["three"]);
    lab.ok_again(&["rm", "-f", "three"]);
    wait_for_all(0);
}
