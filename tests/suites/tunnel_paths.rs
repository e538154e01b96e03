//! Encrypted tunnels over internet paths: their traffic while idle, and paths that are narrower than the hosts' interfaces.

use std::fs;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::ensure;
use rustix::net::sockopt::{self, Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery};
use vswitch_tests::cluster::{address, address_v6, daemon};
use vswitch_tests::ctl::assert_says;
use vswitch_tests::endpoint::Endpoint;
use vswitch_tests::internet::Conditions;
use vswitch_tests::lan::netns;
use vswitch_tests::nat::Router;
use vswitch_tests::netns::inside;
use vswitch_tests::wait::{DEADLINE, eventually, wait_until};
use vswitch_tests::{Cluster, Host, Lab, pattern};

use crate::encryption::deliver;
use crate::home_routers::{containers, join_from_home, servers};

/// Returns the sum of one field of the counters in a chain of the router's table `tally`.
fn counted(router: &Router, chain: &str, field: &str) -> u64 {
    let listed = router.host.sh(&format!("nft list chain ip tally {chain}"));
    let words: Vec<&str> = listed.split_whitespace().collect();
    words.windows(2).filter(|pair| pair[0] == field).map(|pair| pair[1].parse::<u64>().unwrap()).sum()
}

/// Returns how often the workers of a daemon have gone to sleep.
fn worker_sleeps(lab: &Lab) -> u64 {
    let tasks = fs::read_dir(lab.path(format!("/proc/{}/task", lab.daemon_pid()))).unwrap();
    let statuses = tasks.filter_map(|task| fs::read_to_string(task.ok()?.path().join("status")).ok());
    let sleeps = |status: String| {
        let count = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
        count.unwrap().trim().parse::<u64>().unwrap()
    };
    statuses.filter(|status| status.contains("vswitch-worker")).map(sleeps).sum()
}

#[test]
fn an_idle_home_is_quiet_and_stays_reachable() {
    const WINDOW: Duration = Duration::from_secs(32);
    /// The rate that adds up to 0.15 GB in a month.
    const BYTES_PER_S_MAX: f64 = 57.0;
    let mut cluster = servers(1);
    let routers = [10, 11, 12].map(|index| Router::new(&cluster, index, index as u8, "fully-random"));
    routers.iter().for_each(|router| router.set_mapping_timeout(30));
    let _link = cluster.add_internet_link(10, Conditions::new(50.0, 100));
    join_from_home(&mut cluster, routers.iter().map(|router| router.add_host(10)));
    let sockets: Vec<UdpSocket> = containers(&cluster).iter().map(|end| end.udp(false)).collect();
    [0, 2, 3].into_iter().for_each(|peer| deliver(&sockets[peer], &sockets[1], 100));
    routers[0].host.sh("nft 'table ip tally {
        chain traffic { type filter hook forward priority -1; udp dport 7946 counter return; udp sport 7946 counter; }
        chain mappings { type filter hook forward priority -1; ip daddr 10.8.0.1 udp dport 7946 ct state new counter; }
    }'");
    let measure = || {
        let read = || (counted(&routers[0], "traffic", "bytes"), worker_sleeps(&cluster.labs[1]));
        let (begun, before) = (Instant::now(), read());
        sleep(WINDOW);
        let (after, seconds) = (read(), begun.elapsed().as_secs_f64());
        ((after.0 - before.0) as f64 / seconds, (after.1 - before.1) as f64 / seconds)
    };
    // The nodes count as idle ten seconds after the last frame.
    sleep(Duration::from_secs(12));
    let (bytes, wakeups) = wait_until("the tunnels and workers are quiet", measure, |(bytes, wakeups)| {
        *bytes < BYTES_PER_S_MAX && *wakeups < 1.0
    });
    println!("{bytes:.1} bytes and {wakeups:.2} worker wakeups a second");
    assert!(bytes > 0.0);
    assert_eq!(counted(&routers[0], "mappings", "packets"), 0, "the router has forgotten a mapping");
    // The first datagram arrives, without a repetition.
    sockets[1].set_read_timeout(Some(DEADLINE)).unwrap();
    for peer in [0, 2, 3] {
        sockets[peer].send_to(b"first", sockets[1].local_addr().unwrap()).unwrap();
        while sockets[1].recv(&mut [0; 200]).unwrap() != b"first".len() {}
    }
}

#[test]
fn a_relay_with_gro_does_not_hide_a_narrow_path() {
    let mut cluster = servers(1);
    cluster.imitate_network_card(0, &cluster.labs[0]);
    // A long timeout merges packets even if a loaded machine sends them far apart.
    cluster.labs[0]
        .sh("echo 5000000 >/sys/class/net/u0/gro_flush_timeout; ethtool -K u0 gso on tx-udp-segmentation on");
    let routers = [10, 11].map(|index| Router::new(&cluster, index, index as u8, "random"));
    // Like a DSL router, this one answers larger packets with an ICMP error.
    routers[1].host.sh("ip link set lan mtu 1492");
    join_from_home(&mut cluster, routers.iter().map(|router| router.add_host(10)));
    let ends = containers(&cluster);
    let expected = "only packets of up to 1492 bytes reach host2";
    cluster.labs[1].wait_for_log(expected);
    ends[1].transfer(ends[2], false, 1 << 20);
    ends[2].transfer(ends[1], false, 1 << 20);
}

#[test]
fn running_containers_keep_ipv6_while_the_route_is_too_small_for_it() {
    let mut cluster = Cluster::joined(2);
    let networks = [("plain", "encrypted=false"), ("secret", "encrypted=true")];
    let names = |network: &str| [format!("{network}0"), format!("{network}1")];
    for (network, option) in networks {
        cluster.labs[0].ok(&["network", "create", "-d", "overlay", "-o", option, "--ipv6", network]);
        cluster.wait_until_equal();
        for (lab, name) in cluster.labs.iter().zip(names(network)) {
            Endpoint::run(lab, &name, network);
        }
    }

    for link_mtu in [1280, 1500] {
        // A daemon determines the MTU when it starts.
        for lab in &mut cluster.labs {
            lab.sh(&format!("ip link set u0 mtu {link_mtu}"));
            assert_eq!(lab.term(), 0);
            lab.start();
        }
        cluster.wait_until_settled();

        for (network, _) in networks {
            let names = names(network);
            let [one, other] = [0, 1].map(|host| Endpoint::new(&cluster.labs[host], &names[host], network));
            let mtu = one.lab.exec_ok(one.container, &["cat", "/sys/class/net/eth0/mtu"]);
            assert_eq!(mtu == "1280\n", link_mtu == 1280, "{network}: {mtu}");

            for is_ipv6 in [false, true] {
                one.transfer(other, is_ipv6, 300_000);
                // This is a single segment that fits the interface, but not the tunnel.
                other.transfer(one, is_ipv6, 1200);

                // The first datagram fits the interface, and the container fragments the second.
                deliver(&one.udp(is_ipv6), &other.udp(is_ipv6), 1232);
                deliver(&other.udp(is_ipv6), &one.udp(is_ipv6), 1900);
            }
        }

        let lab = &cluster.labs[0];
        assert_eq!(lab.dropped("oversized"), 0, "doctor would advise an MTU that removes the IPv6 addresses");
        wait_until("nothing has drifted", || lab.ctl(&["verify"]), |output| output.code == 0);
        let new = lab.ctl(&["run", "--rm", "--net=plain", "true"]);
        assert!(
            if link_mtu == 1280 { new.stderr.contains("that IPv6 needs") } else { new.code == 0 },
            "{new:?}"
        );
    }
}

/// Runs `ip` in a network namespace, and returns its output.
fn run_ip(netns: &Path, arguments: &str) -> String {
    let run = || std::process::Command::new("ip").args(arguments.split(' ')).output();
    let output = inside(netns, run).unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn a_small_mtu_spares_routes_that_expire_or_have_a_nexthop_object() {
    let mut cluster = Cluster::joined(2);
    cluster.labs[0].ok(&["network", "create", "-d", "overlay", "-o", "encrypted=false", "--ipv6", "net"]);
    cluster.wait_until_equal();
    cluster.labs[0].run_idle("c", &["--net=bridge", "--net=net"]);
    cluster.labs[0].sh("ip link set u0 mtu 1280");
    assert_eq!(cluster.labs[0].term(), 0);
    cluster.labs[0].start();
    cluster.wait_until_settled();

    let lab = &cluster.labs[0];
    let netns = lab.netns("c");
    let ip = |arguments: &str| run_ip(&netns, arguments);
    wait_until("the routes have the MTU", || ip("route"), |routes| routes.contains("mtu 1230"));
    ip("nexthop add id 5 dev eth1");
    ip("route add 192.0.2.0/24 nhid 5");
    ip("route add 198.51.100.0/24 dev eth1");
    ip("route add 2001:db8::/64 dev eth1 expires 5000");

    lab.ok(&["network", "disconnect", "bridge", "c"]);
    lab.ok(&["network", "connect", "bridge", "c"]);
    assert_says(&ip("route show 192.0.2.0/24"), &["nhid 5"]);
    assert_says(&ip("route show 198.51.100.0/24"), &["mtu 1230"]);
    assert_says(&ip("-6 route show 2001:db8::/64"), &["expires"]);
    assert!(!lab.log().contains("cannot change the MTU"));
}

#[test]
fn downloads_work_if_only_the_receiver_has_a_small_route() {
    let mut cluster = Cluster::joined(2);
    cluster.labs[0].ok(&["network", "create", "-d", "overlay", "-o", "encrypted=false", "--ipv6", "net"]);
    cluster.wait_until_equal();
    for (host, name) in [(0, "near"), (0, "beside"), (1, "far")] {
        Endpoint::run(&cluster.labs[host], name, "net");
    }

    let netns = cluster.labs[0].netns("near");
    let ip = |arguments: &str| run_ip(&netns, arguments);
    let routes = || ip("-4 route") + &ip("-6 route");
    ip("route add 192.0.2.0/24 dev eth0 mtu 1000");
    let before = routes();

    // The link drops larger packets in both directions, but only the first host knows that.
    let mut set_link_mtu = |mtu: u32| {
        cluster.fabric().sh(&format!("ip link set port0 mtu {mtu}"));
        cluster.imitate_network_card(0, &cluster.labs[0]);
        cluster.labs[0].sh(&format!("ip link set u0 mtu {mtu}"));
        assert_eq!(cluster.labs[0].term(), 0);
        cluster.labs[0].start();
        cluster.wait_until_settled();
    };
    set_link_mtu(1300);
    wait_until("the routes have the MTU", routes, |routes| routes.contains("mtu 1250"));
    set_link_mtu(1280);
    let limited = wait_until("the routes follow the MTU", routes, |routes| routes.contains("advmss 1170"));
    assert_eq!(limited.replace(" mtu 1230", "").replace(" advmss 1170", ""), before);

    let [near, beside] = ["near", "beside"].map(|name| Endpoint::new(&cluster.labs[0], name, "net"));
    let far = Endpoint::new(&cluster.labs[1], "far", "net");
    for is_ipv6 in [false, true] {
        far.transfer(near, is_ipv6, 300_000);
    }

    // This ping fits the interface, but not the network.
    near.lab.exec_ok("near", &["busybox", "ping", "-c1", "-s1240", &beside.ip(false).to_string()]);

    cluster.labs[0].sh("ip link set u0 mtu 1500");
    assert_eq!(cluster.labs[0].term(), 0);
    cluster.labs[0].start();
    wait_until("the routes are as before", routes, |routes| *routes == before);
}

/// Publishes the ports of a container on the second host, whose path to the first has this MTU. Checks them through the first host.
fn check_published_ports(server_mtu: u32, path_mtu: usize) {
    let mut cluster = Cluster::without_daemons();
    let (server, home) = (cluster.plug(0), cluster.plug(1));
    server.sh(&format!("ip link set u0 mtu {server_mtu}"));
    cluster.fabric().sh(&format!("ip link set port0 mtu {server_mtu}"));
    let _link = cluster.add_internet_link(1, Conditions { mtu: path_mtu, ..Conditions::new(100.0, 10) });
    // Only the tunnel is under test, so the cluster's own connections get segments that fit.
    home.sh(&format!("ip route replace 10.8.0.0/24 dev u0 advmss {}", path_mtu - 40));
    server.sh(&format!("ip route add 10.8.0.2 dev u0 advmss {}", path_mtu - 40));
    // No router between the server and the client reports the client's MTU.
    for client in [IpAddr::V4(address(20)), IpAddr::V6(address_v6(20))] {
        server.sh(&format!("ip route add {client} dev u0 mtu 1500"));
    }
    cluster.labs.extend([daemon(server, 0, &[]), daemon(home, 1, &[])]);
    cluster.join_all();
    cluster.labs[0].ok(&["network", "create", "-d", "overlay", "-o", "encrypted", "--ipv6", "blue"]);
    cluster.wait_until_equal();
    let ports =
        ["udp", "tcp"].map(|protocol| format!("published=8080,target=80,mode=cluster,protocol={protocol}"));
    cluster.labs[1].run_idle("web", &["--net=blue", "-p", &ports[0], "-p", &ports[1]]);
    let (end, outsider) = (Endpoint::new(&cluster.labs[1], "web", "blue"), cluster.plug(20));
    for server in [IpAddr::V4(address(0)), IpAddr::V6(address_v6(0))] {
        let (published, own) = (SocketAddr::new(server, 8080), (end.ip(server.is_ipv6()), 80));
        check_datagrams(&outsider, published, &end.socket(|| UdpSocket::bind(own)));
        let listener = end.socket(|| TcpListener::bind(own));
        let connect = || {
            let client = eventually("the port is published", || {
                Ok(inside(&netns(&outsider), || TcpStream::connect(published))?)
            });
            let accepted = listener.accept().unwrap().0;
            [&client, &accepted].iter().for_each(|stream| stream.set_read_timeout(Some(DEADLINE)).unwrap());
            (client, accepted)
        };
        let ((client, accepted), (second_client, second_accepted)) = (connect(), connect());
        pattern::transfer(client, accepted, 300_000);
        pattern::transfer(second_accepted, second_client, 300_000);
    }
}

/// Sends datagrams of many sizes from a client to a service and back.
fn check_datagrams(outsider: &Host, published: SocketAddr, service: &UdpSocket) {
    let any = if published.is_ipv6() { "[::]:0" } else { "0.0.0.0:0" };
    let client = inside(&netns(outsider), || UdpSocket::bind(any)).unwrap();
    [&client, service]
        .iter()
        .for_each(|socket| socket.set_read_timeout(Some(Duration::from_secs(1))).unwrap());
    for bytes in [100, 1200, 1350, 1388, 1452, 1472, 4000] {
        // Like QUIC, the service forbids fragmentation, as far as its interface allows.
        let (v4, v6) = match bytes <= 1350 {
            true => (Ipv4PathMtuDiscovery::DO, Ipv6PathMtuDiscovery::DO),
            false => (Ipv4PathMtuDiscovery::WANT, Ipv6PathMtuDiscovery::WANT),
        };
        match published {
            SocketAddr::V4(_) => sockopt::set_ip_mtu_discover(service, v4).unwrap(),
            SocketAddr::V6(_) => sockopt::set_ipv6_mtu_discover(service, v6).unwrap(),
        }
        let (payload, mut buffer): (Vec<u8>, _) =
            ((0..bytes).map(|at| (at % 251) as u8).collect(), [0; 5000]);
        let mut receive = |socket: &UdpSocket| loop {
            let (length, sender) = socket.recv_from(&mut buffer)?;
            if length == bytes {
                ensure!(buffer[..length] == payload, "the datagram was damaged");
                return Ok(sender);
            }
        };
        eventually(&format!("{bytes} bytes pass {published} in both directions"), || {
            client.send_to(&payload, published)?;
            service.send_to(&payload, receive(service)?)?;
            receive(&client)
        });
    }
}

#[test]
fn published_ports_work_over_a_dsl_line() {
    check_published_ports(1500, 1492);
}

#[test]
fn published_ports_work_over_a_path_with_mtu_1280() {
    check_published_ports(1500, 1280);
}

#[test]
fn published_ports_work_on_a_server_with_jumbo_frames() {
    check_published_ports(9001, 1500);
}
