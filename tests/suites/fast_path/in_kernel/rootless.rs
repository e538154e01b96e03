//! Switched networks of a rootless daemon, whose frames nftables rules forward.

use std::fs::File;
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::ensure;
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};
use vswitch_proto::api::Trace;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::endpoint::Endpoint;
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::netns::inside;
use vswitch_tests::packet::{ETHERTYPE, Packet, frame, holds};
use vswitch_tests::pattern;
use vswitch_tests::wait::{DEADLINE, eventually, wait_until};
use vswitch_tests::{Host, Lab, rootless};

use super::{lab, path};

const BYTES: usize = 4 << 20;

/// Starts the containers `a` and `b` in a network with both IP versions. `b` publishes port 80.
fn switched(options: &[&str]) -> Lab {
    let host = Host::new();
    // Containers reach the host over IPv6 only if it has an address.
    host.sh("ip link add near up type veth peer name far; ip link set far up
             ip address add 2001:db8::1/64 dev near nodad; ip route add default via 2001:db8::2");
    rootless::run_daemons_as_user(&host);
    let lab = Lab::with(host, &[]);
    lab.ok(&[&["network", "create", "--ipv6"], options, &["net"]].concat());
    lab.run_idle("a", &["--net=net"]);
    lab.run_idle("b", &["--net=net", "-p=8080:80"]);
    lab
}

fn ends(lab: &Lab) -> [Endpoint<'_>; 2] {
    ["a", "b"].map(|name| Endpoint::new(lab, name, "net"))
}

/// Transfers data in both directions over both IP versions while no worker runs.
pub fn tcp_needs_no_worker(options: &[&str]) -> Lab {
    let lab = switched(options);
    let [a, b] = ends(&lab);
    let connections = [(a, b, false), (b, a, false), (a, b, true), (b, a, true)]
        .map(|(from, to, is_v6)| from.connect(to, to.ip(is_v6)));
    let before = lab.port("a").counters;
    lab.pause();
    connections.into_iter().for_each(|(sender, receiver)| pattern::transfer(sender, receiver, BYTES));
    lab.resume();
    let after = lab.port("a").counters;
    let counted = (after.rx_bytes - before.rx_bytes).min(after.tx_bytes - before.tx_bytes);
    assert!(counted > 2 * BYTES as u64, "{before:?} {after:?}");
    lab.ok(&["verify"]);
    lab
}

#[test]
fn full_size_tcp_needs_no_worker() {
    tcp_needs_no_worker(&[]);
}

#[test]
fn big_tcp_needs_no_worker() {
    let lab = tcp_needs_no_worker(&["-o", "vswitch.big-tcp=on"]);
    if vswitch_sys::features::kernel_version() < (6, 3) {
        vswitch_needs::Need::Missing("BIG TCP").check();
        return;
    }
    let [a, b] = ends(&lab);
    let capture = Packet::open(&b.netns(), "eth0");
    for is_v6 in [false, true] {
        let (mut sender, mut receiver) = a.connect(b, b.ip(is_v6));
        eventually("a frame of more than 64 KiB arrives in one piece", || {
            thread::scope(|scope| {
                scope.spawn(|| sender.write_all(&vec![0; BYTES]).unwrap());
                receiver.read_exact(&mut vec![0; BYTES])
            })?;
            ensure!(capture.drain().iter().any(|frame| frame.len() > 14 + 65_535));
            Ok(())
        });
    }
}

#[test]
fn only_containers_without_power_over_the_fabric_get_veth_by_default() {
    let mut lab = switched(&[]);
    lab.ok(&["cluster", "init", "--advertise-addr=127.0.0.1"]);
    assert_says(&lab.ok(&["info"]), &["Ports: veth (without root, overlay networks use TAP"]);
    rootless::assert_fabric_is_refused(&lab, "a");
    lab.ok(&["network", "create", "-o", "vswitch.fastpath=off", "slow"]);
    lab.ok(&["network", "create", "-d", "overlay", "overlay"]);
    for network in ["slow", "overlay"] {
        lab.run_idle(network, &["--net", network]);
    }
    // A container that vswitchd does not run may share its network with a process in the daemon's own user namespace.
    let unshare = format!("nsenter -U -t {} unshare -rn sleep 1000", lab.daemon_pid());
    let pid = lab.sh(&format!("{unshare} >/dev/null 2>&1 & echo $!"));
    let pid = pid.trim();
    wait_until("it has its namespace", || lab.sh(&format!("cat /proc/{pid}/comm")), |name| name == "sleep\n");
    lab.ok(&["adopt", "--pid", pid, "--name=powerful", "--net=net"]);
    let paths = |lab: &Lab| ["a", "slow", "overlay", "powerful"].map(|name| path(lab, name));
    let traced = |lab: &Lab| {
        lab.wait_until_reaches("a", &lab.address("powerful", "net"));
        let trace: Trace =
            serde_json::from_str(&lab.ok(&["trace", "--format=json", "a", "powerful"])).unwrap();
        trace.steps.into_iter().find(|step| step.step == "path").expect("it has a path").result
    };
    assert_eq!(lab.ok(&["port", "migrate"]), "");
    assert_eq!(paths(&lab), ["fast", "tap", "tap", "tap"]);
    assert_eq!(traced(&lab), "slow (userspace): the receiver has a TAP interface");

    lab.term();
    lab.start_with(&["--ports=veth"]);
    assert_eq!(lab.ok(&["port", "migrate"]), "powerful\n");
    assert_eq!(paths(&lab), ["fast", "tap", "tap", "fast"]);
    assert_eq!(traced(&lab), "fast: the kernel forwards it");
}

#[test]
fn containers_get_taps_on_a_kernel_without_nftables() {
    let host = Host::new();
    rootless::run_daemons_as_user(&host);
    let mut lab = Lab::on_kernel_without("nftables", host, &[]);
    lab.run_idle("a", &[]);
    lab.run_idle("b", &[]);
    lab.assert_reaches("a", "b");
    assert_eq!(path(&lab, "a"), "tap");
    assert_says(&lab.ok(&["info"]), &["Ports: tap", "nft_dup_netdev"]);
    lab.term();
}

#[test]
fn changing_the_path_loses_no_frame_and_counts_each_once() {
    let lab = lab("rootless");
    for name in ["a", "b"] {
        lab.run_idle(name, &["--sysctl=net.ipv6.conf.all.disable_ipv6=1"]);
    }
    let [out, into] = ["a", "b"].map(|name| Packet::open(&lab.netns(name), "eth0"));
    let frame = frame(
        lab.mac("b", "bridge"),
        lab.mac("a", "bridge"),
        ETHERTYPE,
        &[b"<counted>", &[0; 40][..]].concat(),
    );
    let counted = || [lab.port("a").counters.rx_frames, lab.port("b").counters.tx_frames];
    let before = counted();
    let (mut sent, mut arrived) = (0, 0);
    let mut count = || {
        arrived += into.drain().iter().filter(|frame| holds(frame, b"<counted>")).count() as u64;
        arrived
    };
    thread::scope(|scope| {
        let changes = scope.spawn(|| {
            for name in ["a", "b"].repeat(2) {
                lab.ok(&["impair", "set", &format!("{name}:eth0"), "--delay=1ms"]);
                assert_eq!(path(&lab, name), "slow: the link is impaired");
                lab.ok(&["impair", "rm", &format!("{name}:eth0")]);
                lab.ok(&["update", "--rate=1gbit", name]);
                lab.ok(&["update", "--rate=0", name]);
                assert_eq!(path(&lab, name), "fast");
            }
        });
        while !changes.is_finished() {
            (0..5).for_each(|_| out.send(&frame).expect("it is sent"));
            sent += 5;
            count();
            thread::sleep(Duration::from_millis(1));
        }
    });
    eventually("all frames arrive", || {
        ensure!(count() == sent, "{} of {sent} frames; drops: {:?}", count(), lab.stats().drops);
        Ok(())
    });
    wait_until("each is counted once", counted, |counted| *counted == before.map(|frames| frames + sent));
}

#[test]
fn a_rate_limit_applies_in_both_directions() {
    let lab = switched(&[]);
    lab.run_idle("limited", &["--net=net", "--rate=1gbit"]);
    assert_eq!(path(&lab, "limited"), "slow: the link has a rate limit");
    let [free, limited] =
        ["a", "limited"].map(|name| (Packet::open(&lab.netns(name), "eth0"), lab.mac(name, "net")));
    let (control, own) = (Packet::open(&lab.netns("b"), "eth0"), lab.mac("b", "net"));
    lab.pause();
    free.0.send(&frame(limited.1, free.1, ETHERTYPE, b"<to the limited one>")).unwrap();
    limited.0.send(&frame(free.1, limited.1, ETHERTYPE, b"<from the limited one>")).unwrap();
    free.0.send(&frame(own, free.1, ETHERTYPE, b"<unlimited>")).unwrap();
    control.drain_until(b"<unlimited>");
    assert!(!limited.0.drain().iter().any(|frame| holds(frame, b"<to the")), "it bypassed the worker");
    assert!(!free.0.drain().iter().any(|frame| holds(frame, b"<from the")), "it bypassed the worker");
    lab.resume();
    limited.0.drain_until(b"<to the limited one>");
    free.0.drain_until(b"<from the limited one>");
}

#[test]
fn a_container_reaches_its_neighbors_published_port() {
    let lab = switched(&[]);
    let [a, b] = ends(&lab);
    let listener = inside(&b.netns(), || TcpListener::bind("[::]:80")).unwrap();
    let settings = lab.endpoint("a", "net");
    for (is_v6, gateway) in [(false, &settings.gateway), (true, &settings.ipv6_gateway)] {
        let connect = |to: IpAddr, port| {
            let to = SocketAddr::new(to, port);
            let client =
                inside(&a.netns(), || TcpStream::connect_timeout(&to, DEADLINE)).expect("it is answered");
            let (server, peer) = listener.accept().unwrap();
            assert_eq!(peer.ip().to_canonical(), a.ip(is_v6));
            (server, client)
        };
        let (through_host, direct) = (connect(gateway.parse().unwrap(), 8080), connect(b.ip(is_v6), 80));
        // Only the replies of the first connection are diverted to a worker.
        lab.pause();
        pattern::transfer(direct.0, direct.1, BYTES);
        lab.resume();
        pattern::transfer(through_host.0, through_host.1, BYTES);
    }
    let diverted = || nft(&lab, "list set netdev vswitch diverted_ports");
    wait_until("the ended connections are forgotten", diverted, |set| !set.contains("elements"));
}

/// Returns the number of nftables transactions in the fabric so far. A host with auditing logs each of them.
fn transactions(lab: &Lab) -> u32 {
    const NFT_MSG_GETGEN: u16 = 0x0a10;
    const GENERATION_AT: usize = 24;

    let fabric = lab.path(format!("/proc/{}/root{DATA_DIR}/wires.netns", lab.daemon_pid()));
    let netlink = inside(&fabric, || {
        socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::NetlinkNetFilter)
    });
    let mut netlink = File::from(netlink.unwrap());

    let request = [&20_u32.to_ne_bytes()[..], &NFT_MSG_GETGEN.to_ne_bytes(), &1_u16.to_ne_bytes(), &[0; 12]];
    netlink.write_all(&request.concat()).unwrap();
    let mut reply = [0; GENERATION_AT + 4];
    netlink.read_exact(&mut reply).unwrap();
    u32::from_be_bytes(*reply.last_chunk().unwrap())
}

/// Connects from `a` to the published port of `b` 20 times, and checks that the ruleset does not change.
pub fn connect_without_transactions(lab: &Lab) {
    let listener = inside(&lab.netns("b"), || TcpListener::bind("0.0.0.0:80")).unwrap();
    let published = SocketAddr::new(lab.endpoint("a", "net").gateway.parse().unwrap(), 8080);
    let client_netns = lab.netns("a");
    let before = transactions(lab);

    for _ in 0..20 {
        let client = inside(&client_netns, || TcpStream::connect_timeout(&published, DEADLINE)).unwrap();
        pattern::transfer(listener.accept().unwrap().0, client, 10_000);
    }
    assert_eq!(transactions(lab), before);
}

#[test]
fn connections_to_a_neighbors_published_port_cause_no_audit_events() {
    let mut lab = switched(&[]);
    connect_without_transactions(&lab);

    lab.kill9();
    lab.start();
    wait_until("the rules are taken over", || lab.ctl(&["verify"]), |verified| verified.code == 0);
    connect_without_transactions(&lab);

    let before = transactions(&lab);
    nft(&lab, "flush ruleset");
    wait_until("the rules are restored", || lab.ctl(&["verify"]), |verified| verified.code == 0);
    assert!(transactions(&lab) > before);
    connect_without_transactions(&lab);
}

fn nft(lab: &Lab, command: &str) -> String {
    lab.sh(&format!("nsenter --net=/proc/{}/root{DATA_DIR}/wires.netns nft {command}", lab.daemon_pid()))
}

#[test]
fn removed_rules_and_receivers_are_restored() {
    let lab = switched(&[]);
    for removal in ["flush ruleset", "flush map netdev vswitch receivers"] {
        nft(&lab, removal);
        wait_until("nothing differs", || lab.ctl(&["verify"]), |verified| verified.code == 0);
        let [a, b] = ends(&lab);
        let (sender, receiver) = a.connect(b, b.ip(false));
        lab.pause();
        pattern::transfer(sender, receiver, BYTES);
        lab.resume();
    }
}

/// The container gets the same MAC address in both networks, and may get the same port number.
#[test]
fn a_container_that_moves_to_another_network_leaves_the_first_ones_frames_behind() {
    const MAC: &str = "02:00:00:00:00:07";
    let mut lab = lab("rootless");
    let senders = ["first", "second"].map(|network| {
        lab.ok(&["network", "create", network]);
        lab.run_idle(network, &["--net", network]);
        let frame = frame(
            MAC.parse().unwrap(),
            lab.mac(network, network),
            ETHERTYPE,
            format!("<{network}>").as_bytes(),
        );
        (Packet::open(&lab.netns(network), "eth0"), frame)
    });
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            let begun = std::time::Instant::now();
            while !is_over.load(Ordering::Relaxed) && begun.elapsed() < 10 * DEADLINE {
                senders.iter().for_each(|(socket, frame)| socket.send(frame).expect("it is sent"));
                thread::sleep(Duration::from_micros(200));
            }
        });
        for (round, (own, other)) in
            [("first", "<second>"), ("second", "<first>")].repeat(3).into_iter().enumerate()
        {
            lab.run_idle("moving", &["--net", own, "--mac-address", MAC]);
            let seen = Packet::open(&lab.netns("moving"), "eth0").drain_until(format!("<{own}>").as_bytes());
            assert!(!seen.iter().any(|frame| holds(frame, other.as_bytes())), "round {round}");
            // The next daemon finds the container among the receivers, although it has exited.
            if round % 3 == 0 {
                let pid = lab.inspect("moving").state.pid;
                lab.kill9();
                lab.sh(&format!("kill -KILL {pid}"));
                lab.start();
            }
            lab.ok(&["rm", "-f", "moving"]);
        }
        is_over.store(true, Ordering::Relaxed);
    });
    assert_eq!(nft(&lab, "list map netdev vswitch received").matches(" : \"received").count(), 2);
    assert_eq!(nft(&lab, "list counters").matches("counter received").count(), 2);
}
