//! Isolated networks, whose containers can reach the gateway and published ports but not each other.

use std::net::Ipv4Addr;

use vswitch_proto::id::MacAddr;
use vswitch_proto::wire::ethernet::{ETHERTYPE_ARP, ETHERTYPE_IPV4, ETHERTYPE_VLAN};
use vswitch_tests::packet::{self, ETHERTYPE, Packet, holds};
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Cluster, Lab};

/// The port published for `b` on its own host, and the cluster-wide port published for `c`.
const PORTS: [&str; 2] = ["8081", "8082"];

/// Starts a container with a web server, whose page is its name.
fn serve(lab: &Lab, name: &str, options: &[&str]) {
    let command = format!("echo {name} >/tmp/index.html; exec busybox httpd -f -p 80 -h /tmp");
    lab.ok(&[&["run", "-d", "--net=net", "--name", name], options, &["--", "sh", "-c", &command]].concat());
}

/// Sends every kind of frame from `a` to the other containers, and checks that none of them sees any.
fn assert_unseen(lab: &Lab, others: &[(&Lab, &str)]) {
    let sniffers: Vec<Packet> =
        others.iter().map(|(lab, name)| Packet::open(&lab.netns(name), "eth0")).collect();
    let (own, sender) = (lab.mac("a", "net"), Packet::open(&lab.netns("a"), "eth0"));
    let before = lab.dropped("isolated");
    let registered = others.iter().map(|(lab, name)| lab.mac(name, "net"));
    let groups = [MacAddr::BROADCAST, MacAddr([1, 0, 0x5e, 0, 0, 0xfb]), MacAddr([0x33, 0x33, 0, 0, 0, 1])];
    let mut sent = 0;
    for to in registered.chain(groups).chain([MacAddr([6, 0, 0, 0, 0, 9])]) {
        for from in [own, MacAddr([6, 0, 0, 0, 0, 1])] {
            for ethertype in [ETHERTYPE, ETHERTYPE_IPV4, ETHERTYPE_VLAN] {
                sender
                    .send(&packet::frame(to, from, ethertype, b"\0\x05\x88\xb5 <marked>"))
                    .expect("it is sent");
                sent += 1;
            }
        }
    }
    let drops = || lab.stats().drops;
    wait_until("all of them are dropped", drops, |drops| drops["isolated"] >= before + sent);
    for (sniffer, (_, name)) in sniffers.iter().zip(others) {
        let seen = sniffer.drain();
        assert!(!seen.iter().any(|frame| holds(frame, b"<marked>")), "{name} saw {seen:02x?}");
    }
}

/// Sends ARP requests and ARP probes from `a` for the other containers' addresses. Checks that the addresses are reported as
/// taken, but that no reply reveals the owner's MAC address.
fn assert_unnamed(lab: &Lab, others: &[(&Lab, &str)]) {
    let (own, socket) = (lab.mac("a", "net"), Packet::open(&lab.netns("a"), "eth0"));
    let (before, mut seen) = (lab.dropped("isolated"), Vec::new());
    let own_ip: Ipv4Addr = lab.address("a", "net").parse().unwrap();
    for (other, name) in others {
        let target: Ipv4Addr = other.address(name, "net").parse().unwrap();
        for sender in [own_ip, Ipv4Addr::UNSPECIFIED] {
            let question =
                [&[0, 1, 8, 0, 6, 4, 0, 1][..], &own.0, &sender.octets(), &[0; 6], &target.octets()];
            let frame = packet::frame(MacAddr::BROADCAST, own, ETHERTYPE_ARP, &question.concat());
            socket.send(&frame).expect("it is sent");
        }
        // Wait for the reply to the probe, identified by its sender and target fields.
        seen.extend(socket.drain_until(&[&target.octets()[..], &own.0].concat()));
    }
    let asked = others.len() as u64;
    wait_until("the questions are dropped", || lab.dropped("isolated"), |drops| *drops >= before + asked);
    seen.extend(socket.drain());
    for (other, name) in others {
        let mac = other.mac(name, "net");
        assert!(!seen.iter().any(|frame| holds(frame, &mac.0)), "{name} is named in {seen:02x?}");
    }
}

#[test]
fn containers_reach_the_gateway_and_published_ports_only() {
    let cluster = Cluster::joined(2);
    let [here, there] = [&cluster.labs[0], &cluster.labs[1]];
    let subnets = ["--ipv6", "--subnet=10.3.0.0/24", "--subnet=fd03::/64"];
    let create = ["network", "create", "-d", "overlay", "-o", "vswitch.isolate=on"];
    here.ok(&[&create[..], &subnets, &["net"]].concat());
    cluster.wait_until_equal();
    here.run_idle("a", &["--net=net"]);
    serve(here, "b", &["-p", &format!("{}:80", PORTS[0])]);
    serve(there, "c", &["-p", &format!("published={},target=80,mode=cluster", PORTS[1])]);
    cluster.wait_until_equal();

    assert_unseen(here, &[(here, "b"), (there, "c")]);
    assert_unnamed(here, &[(here, "b"), (there, "c")]);
    for (lab, name) in [(here, "b"), (there, "c")] {
        let to = lab.endpoint(name, "net");
        here.assert_cannot_reach("a", &to.ip_address);
        let by_ipv6 = ["busybox", "ping6", "-c", "1", "-W", "1", &to.global_ipv6_address];
        assert_ne!(here.exec("a", &by_ipv6).code, 0);
        // Routing through the gateway does not work either.
        let gateway = ["ip", "route", "add", &to.ip_address, "via", "10.3.0.1"];
        let pid = here.inspect("a").state.pid;
        here.sh(&format!("nsenter --net=/proc/{pid}/ns/net {}", gateway.join(" ")));
        here.assert_cannot_reach("a", &to.ip_address);
    }
    here.assert_reaches("a", "10.3.0.1");
    assert_eq!(here.ping6("a", "fd03::1").received, 1);
    let found = here.exec_ok("a", &["busybox", "nslookup", "b.net", "10.3.0.1"]);
    assert!(found.contains(&here.address("b", "net")), "{found}");
    for (port, page) in PORTS.iter().zip(["b\n", "c\n"]) {
        for client in ["a", "b"] {
            let url = format!("http://host.docker.internal:{port}/");
            let wget = ["busybox", "timeout", "5", "busybox", "wget", "-q", "-O", "-", &url];
            let fetched = || here.exec(client, &wget);
            wait_until(&format!("{client} reaches port {port}"), fetched, |fetched| fetched.stdout == page);
        }
    }
}

#[test]
fn dockers_option_means_the_same() {
    let lab = Lab::new();
    let create = |value: &str, name: &str| {
        let option = format!("com.docker.network.bridge.enable_icc={value}");
        lab.ctl(&["network", "create", "-o", &option, name])
    };
    assert!(create("maybe", "net").stderr.contains("give 'true' (the default) or 'false'"));
    assert_eq!(create("false", "net").code, 0);
    assert_eq!(create("true", "open").code, 0);
    for network in ["net", "open"] {
        lab.run_idle(&format!("{network}1"), &["--net", network]);
        lab.run_idle(&format!("{network}2"), &["--net", network]);
    }
    lab.assert_reaches("open1", "open2");
    lab.assert_cannot_reach("net1", &lab.address("net2", "net"));
}
