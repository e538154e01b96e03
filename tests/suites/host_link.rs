//! The host's firewall decides about containers' flows to the host. `migration_with_docker::host_firewall` has the real firewalls.

vswitch_needs::needs!(Root);

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::thread;
use std::time::Duration;

use anyhow::ensure;
use vswitch_tests::lab::HOST_LINK;
use vswitch_tests::name_server::NameServer;
use vswitch_tests::netns::inside;
use vswitch_tests::outside::{SERVER, address, set_name_servers};
use vswitch_tests::pattern::Pattern;
use vswitch_tests::process::Process;
use vswitch_tests::wait::{DEADLINE, eventually, wait_until};
use vswitch_tests::{Host, Lab};

use crate::gateway::site::{GATEWAY, Site, connect, exchange, patient, receive_all};

/// The addresses from which the host's services see the containers of the first daemon.
const SOURCES: [&str; 2] = ["192.0.0.66", "fd76:7377:6974::2"];

/// Part of the message of a daemon that cannot create its link.
const BYPASS: &str = "containers bypass the host's firewall";

/// Time to wait for a reply that must not come.
const SILENCE: Duration = Duration::from_millis(500);

/// A firewall that trusts the loopback interface, and drops even ICMP from other interfaces. Port 5000 is open.
const FIREWALL: &str = "nft 'table inet host { chain input { type filter hook input priority 0; policy drop
    iif lo accept; iifname w0 meta l4proto icmpv6 accept; ct state established,related accept; th dport 5000 accept; }; }'";

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// Returns the addresses at which a container of `net` reaches the host: the gateway's and the host's own.
fn host_addresses() -> [IpAddr; 4] {
    [ip(GATEWAY[0]), ip(GATEWAY[1]), address(0)[0], address(0)[1]]
}

/// A service that listens on all addresses, for TCP and UDP.
pub struct Service {
    port: u16,
    listener: TcpListener,
    socket: UdpSocket,
}

impl Service {
    pub fn start(netns: &Path, port: u16) -> Service {
        let at = SocketAddr::from((Ipv6Addr::UNSPECIFIED, port));
        let (listener, socket) =
            inside(netns, || (TcpListener::bind(at).unwrap(), UdpSocket::bind(at).unwrap()));
        socket.set_read_timeout(Some(SILENCE)).unwrap();
        Service { port, listener, socket }
    }

    /// Accepts the connection on which a byte arrives. The others are abandoned attempts of earlier steps.
    fn accept_sender(&self) -> (TcpStream, SocketAddr) {
        loop {
            let (stream, from) = self.listener.accept().unwrap();
            let mut stream = patient(stream);
            if stream.read_exact(&mut [0]).is_ok() {
                return (stream, from);
            }
        }
    }

    /// Exchanges data over TCP and UDP with a client that sends to `to`. Returns the address that the TCP server sees.
    #[track_caller]
    pub fn assert_serves(&self, client: &Path, to: SocketAddr) -> IpAddr {
        let mut near = connect(client, to).unwrap_or_else(|error| panic!("{to}: {error}"));
        near.write_all(b"?").unwrap();
        let (far, from) = self.accept_sender();
        exchange(&near, &far, 1 << 20);

        // A connected socket accepts only replies from the address that it has sent to.
        let socket = datagram_socket(client, to);
        eventually(&format!("{to} replies to a datagram"), || {
            socket.send(b"question")?;
            let (_, sender) = self.socket.recv_from(&mut [0; 8])?;
            self.socket.send_to(b"answer", sender)?;
            ensure!(socket.recv(&mut [0; 8])? == 6);
            Ok(())
        });
        from.ip().to_canonical()
    }

    /// Like [`Service::assert_serves`], for the service's own port.
    #[track_caller]
    pub fn assert_reached(&self, client: &Path, at: IpAddr) -> IpAddr {
        self.assert_serves(client, SocketAddr::new(at, self.port))
    }

    #[track_caller]
    pub fn assert_blocked(&self, client: &Path, at: IpAddr) {
        let to = SocketAddr::new(at, self.port);
        datagram_socket(client, to).send(b"blocked").unwrap();
        assert!(
            inside(client, || TcpStream::connect_timeout(&to, SILENCE)).is_err(),
            "{to} accepts a connection"
        );

        let mut datagram = [0; 8];
        while let Ok(bytes) = self.socket.recv(&mut datagram) {
            assert_ne!(&datagram[..bytes], b"blocked", "{to} receives a datagram");
        }
    }
}

fn datagram_socket(netns: &Path, to: SocketAddr) -> UdpSocket {
    let any: IpAddr = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = inside(netns, || UdpSocket::bind((any, 0))).unwrap();
    socket.connect(to).unwrap();
    socket.set_read_timeout(Some(SILENCE)).unwrap();
    socket
}

/// Returns a site with the [`FIREWALL`], and a service on its open port.
fn site_with_firewall() -> (Site, Service) {
    let site = Site::new();
    site.lab.sh(FIREWALL);
    let open = Service::start(&site.netns(), 5000);
    (site, open)
}

fn assert_open_at_all_addresses(site: &Site, service: &Service) {
    for at in host_addresses() {
        assert_eq!(service.assert_reached(&site.lab.netns("c"), at), ip(SOURCES[usize::from(at.is_ipv6())]));
    }
}

#[test]
fn the_firewall_decides_about_tcp_udp_and_ping() {
    let (site, open) = site_with_firewall();
    site.lab.sh("for file in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 1 >$file; done");
    let closed = Service::start(&site.netns(), 5432);
    let client = site.lab.netns("c");

    assert_open_at_all_addresses(&site, &open);
    for at in host_addresses() {
        closed.assert_blocked(&client, at);
    }
    for at in address(0) {
        assert_eq!(site.lab.ping_in_vain("c", &at.to_string()).received, 0);
    }

    site.lab.sh("nft insert rule inet host input iifname vsw-host accept");
    for at in address(0) {
        site.lab.wait_until_reaches("c", &at.to_string());
    }

    // Without a listener, the errors of the host reach the container.
    let unused = SocketAddr::new(ip(GATEWAY[0]), 5001);
    assert_eq!(connect(&client, unused).unwrap_err().kind(), ErrorKind::ConnectionRefused);
    let socket = datagram_socket(&client, unused);
    socket.set_read_timeout(Some(DEADLINE)).unwrap();
    socket.send(b"?").unwrap();
    assert_eq!(socket.recv(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionRefused);
}

#[test]
fn the_log_names_each_blocked_port_once() {
    let (site, _open) = site_with_firewall();
    let closed = Service::start(&site.netns(), 5432);
    let client = site.lab.netns("c");

    // The firewall accepts this datagram, to which the service does not reply.
    datagram_socket(&client, (address(0)[0], 5000).into()).send(b"one way").unwrap();
    closed.assert_blocked(&client, address(0)[0]);
    closed.assert_blocked(&client, ip(GATEWAY[0]));
    datagram_socket(&client, (address(0)[0], 5433).into()).send(b"last").unwrap();

    site.lab.wait_for_log("port 5433/udp");
    let log = site.lab.log();
    for protocol in ["tcp", "udp"] {
        let line = format!("`ufw allow in on vsw-host to any port 5432 proto {protocol}`");
        assert_eq!(log.matches(&line).count(), 1, "{log}");
    }
    assert!(!log.contains("port 5000"), "{log}");
}

#[test]
fn published_ports_and_the_hosts_dns_server_need_no_rule() {
    let (site, _open) = site_with_firewall();
    let client = site.lab.netns("c");
    site.lab.ok(&["network", "create", "--ipv6", "--subnet=10.4.0.0/24", "--subnet=fd04::/64", "other"]);
    site.run("web", &["--net=other", "-p=8080:80", "-p=8080:80/udp"]);
    let web = Service::start(&site.lab.netns("web"), 80);
    for at in host_addresses() {
        assert_eq!(web.assert_serves(&client, (at, 8080).into()), site.address("c", at));
    }

    // The port loses its exemption with its container.
    drop(web);
    site.lab.ok(&["rm", "-f", "web"]);
    Service::start(&site.netns(), 8080).assert_blocked(&client, address(0)[0]);

    let own = address(0)[0];
    let server = NameServer::start_within(&site.netns(), own);
    server.add("page.example", &SERVER[..1]);
    let query = |server: &str| {
        site.lab.exec("c", &["busybox", "nslookup", "-type=a", "-timeout=1", "page.example", server])
    };
    assert_ne!(query(&own.to_string()).code, 0, "the host does not use this server yet");

    set_name_servers(&site.lab, &[own]);
    for server in [own.to_string().as_str(), GATEWAY[0]] {
        wait_until(
            "the server answers",
            || query(server),
            |found| found.stdout.contains(&SERVER[0].to_string()),
        );
    }
    connect(&client, (own, 53).into()).unwrap();
}

#[test]
fn a_client_that_is_early_for_a_published_port_connects_once_it_is_published() {
    let (site, _open) = site_with_firewall();
    site.run("web", &["--net=net"]);
    let _web = Service::start(&site.lab.netns("web"), 80);

    let client = site.lab.netns("c");
    thread::scope(|scope| {
        let early = scope.spawn(|| connect(&client, (address(0)[0], 8080).into()));
        wait_until("the client waits", || site.lab.ok(&["flow", "ls"]), |flows| flows.contains(":8080"));
        site.lab.ok(&["port", "add", "web", "8080:80"]);
        early.join().unwrap().unwrap();
    });
}

#[test]
fn a_published_udp_port_sends_through_the_firewall_too() {
    let (site, open) = site_with_firewall();
    let closed = Service::start(&site.netns(), 5432);
    site.run("phone", &["--net=net", "-p=5004:5004/udp"]);
    let phone = site.bind("phone", (Ipv4Addr::UNSPECIFIED, 5004));

    let sender = eventually("the open port receives", || {
        phone.send_to(b"?", (address(0)[0], 5000))?;
        Ok(open.socket.recv_from(&mut [0])?.1)
    });
    assert_eq!((sender.ip().to_canonical(), sender.port()), (ip(SOURCES[0]), 5004));
    phone.send_to(b"?", (address(0)[0], 5432)).unwrap();
    closed.socket.recv(&mut [0]).unwrap_err();

    // A client on the host gets its replies.
    let client = datagram_socket(&site.netns(), (address(0)[0], 5004).into());
    eventually("the client gets a reply", || {
        client.send(b"?")?;
        phone.send_to(b"!", phone.recv_from(&mut [0])?.1)?;
        Ok(client.recv(&mut [0])?)
    });
}

#[test]
fn the_loopback_option_and_the_host_key_bypass_the_firewall() {
    let (mut site, _open) = site_with_firewall();
    let closed = Service::start(&site.netns(), 5432);
    site.lab.ok(&[
        "network",
        "create",
        "--subnet=10.4.0.0/24",
        "-o",
        "vswitch.egress.loopback=on",
        "trusted",
    ]);
    site.run("trusted", &["--net=trusted"]);
    assert!(closed.assert_reached(&site.lab.netns("trusted"), ip("10.4.0.1")).is_loopback());

    site.lab.term();
    site.lab.start_with(&["--bypass-host-firewall"]);
    assert_eq!(closed.assert_reached(&site.lab.netns("c"), address(0)[0]), address(0)[0]);
    wait_until("the link is gone", || site.lab.sh("ip -o link"), |links| !links.contains("vsw-host"));
}

#[test]
fn a_host_without_addresses_is_protected_and_takes_none_from_the_link() {
    let lab = Lab::new();
    lab.sh(FIREWALL);
    lab.ok(&[
        "network",
        "create",
        "--subnet=10.3.0.0/24",
        "-o",
        "vswitch.egress.allow=10.3.0.1,192.0.0.64/26",
        "net",
    ]);
    lab.run_idle("c", &["--net=net"]);
    let host = lab.path("/proc/1/ns/net");
    let open = Service::start(&host, 5000);

    assert_eq!(open.assert_reached(&lab.netns("c"), ip(GATEWAY[0])), ip(SOURCES[0]));
    Service::start(&host, 5432).assert_blocked(&lab.netns("c"), ip(GATEWAY[0]));

    // Not even an allow list makes the link's own addresses reachable.
    open.assert_blocked(&lab.netns("c"), ip("192.0.0.65"));
    assert!(lab.dropped("egress_reserved") > 0);
    assert_eq!(lab.sh("ip -o address show scope global; ip -o -6 address show dev vsw-host; ip route"), "");
    assert_ne!(lab.ctl(&["cluster", "init", "--advertise-addr=192.0.0.65"]).code, 0);

    // The same holds if another program has restored the address with global scope.
    lab.pause();
    lab.sh("ip address flush dev vsw-host; ip address add 192.0.0.65/30 dev vsw-host noprefixroute");
    lab.resume();
    lab.ctl(&["cluster", "init"]);
    assert!(!lab.ok(&["info"]).contains("192.0.0."));
}

#[test]
fn a_subnet_that_contains_the_link_gets_no_warning_and_no_host_address_from_it() {
    let lab = Lab::new();
    lab.sh("ip link add d0 type veth peer name d1; ip link set d0 up; ip link set d1 up
        ip address add 10.8.0.1/24 dev d0");
    let created = lab.ctl(&["network", "create", "--subnet=192.0.0.0/24", "net"]);
    assert_eq!((created.code, created.stderr.as_str()), (0, ""));
    assert!(!lab.ctl(&["doctor"]).stdout.contains("192.0.0."));
    lab.ok(&["network", "rm", "net"]);

    lab.ok(&["network", "create", "-d", "macvlan", "-o", "parent=d0", "--subnet=192.0.0.0/24", "lan"]);
    let run = ["run", "--rm", "--net=lan", "--add-host=x:host-gateway", "--", "cat", "/etc/hosts"];
    wait_until("the name leads to the main address", || lab.ok(&run), |hosts| hosts.contains("10.8.0.1\tx"));
}

#[test]
fn udp_services_reply_although_outgoing_traffic_is_denied() {
    let lab = Lab::new();
    lab.sh("ip link add d0 type veth peer name d1; ip link set d0 up
        nft 'table ip host { chain output { type filter hook output priority 0; policy drop
            oif lo accept; ct state established,related accept; }; }'");
    lab.ok(&["network", "create", "--subnet=10.3.0.0/24", "net"]);
    lab.run_idle("c", &["--net=net"]);
    let service = Service::start(&lab.path("/proc/1/ns/net"), 5000);

    for (change, source) in [
        ("ip address add 10.8.0.1/24 dev d0", "10.8.0.1"),
        ("ip address flush dev d0; ip address add 10.8.0.2/24 dev d0", "10.8.0.2"),
        ("ip address flush dev d0", "192.0.0.65"),
    ] {
        lab.sh(change);
        let route = || lab.sh("ip route get 192.0.0.66");
        wait_until(change, route, |route| {
            route.contains("vsw-host") && route.contains(&format!("src {source} "))
        });
        eventually("the gateway has the new address", || {
            Ok(connect(&lab.netns("c"), (ip(GATEWAY[0]), 5000).into())?)
        });
        service.assert_reached(&lab.netns("c"), ip(GATEWAY[0]));
    }
}

#[test]
fn doctor_reports_a_link_that_cannot_be_created() {
    let mut lab = Lab::new();
    lab.term();
    lab.sh("for name in vsw-host $(seq -f vsw-host-%g 2 16); do ip tuntap add dev $name mode tap; done");
    lab.start();
    let report = lab.ctl(&["doctor"]);
    assert!(report.code != 0 && report.stdout.contains(BYPASS), "{report:?}");

    lab.term();
    lab.start_with(&["--bypass-host-firewall"]);
    assert!(!lab.ctl(&["doctor"]).stdout.contains(BYPASS));
}

#[test]
fn root_without_the_rights_for_a_link_gets_no_error() {
    for confinement in [["unshare", "--map-root-user"], ["setpriv", "--bounding-set=-sys_admin"]] {
        let lab = Lab::new();
        let command =
            ["/mnt/vswitchd", "--data-dir=/tmp/other", "--socket=/tmp/other.sock", "--vxlan-port=4790"];
        let other = Process::spawn(&lab, &[&confinement[..], &command].concat());
        other.wait_for(BYPASS);
        other.wait_for("ready");

        let report = lab.sh("/mnt/vswitchctl -H unix:///tmp/other.sock doctor || true");
        assert!(!report.is_empty() && !report.contains(BYPASS), "{confinement:?}: {report}");
    }
}

/// Tailscale sends all destinations to an exit node with a rule that comes before the table `main`.
#[test]
fn the_routes_and_rules_of_tailscale_do_not_interfere() {
    let (site, open) = site_with_firewall();
    site.lab.sh("for file in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 1 >$file; done
        ip tuntap add dev tailscale0 mode tun; ip link set tailscale0 up; ip address add 100.64.0.7/32 dev tailscale0
        for ip in -4 -6; do ip $ip route add default dev tailscale0 table 52; ip $ip rule add pref 5270 table 52; done
        iptables-nft -A INPUT -i lo -s 100.64.0.7 -j ACCEPT
        iptables-nft -A INPUT -s 100.64.0.0/10 ! -i tailscale0 -j DROP");

    assert_open_at_all_addresses(&site, &open);
    eventually("the daemon knows the new address", || {
        ensure!(open.assert_reached(&site.lab.netns("c"), ip("100.64.0.7")) == ip(SOURCES[0]));
        Ok(())
    });
}

#[test]
fn the_link_outlasts_a_restart_and_is_repaired() {
    let (mut site, open) = site_with_firewall();
    let link = |lab: &Lab| lab.sh("ip -o link | grep vsw-host | cut -d ' ' -f 1,2");
    let before = link(&site.lab);

    // The service gets a reset for an unfinished stream, and all of a finished one.
    let to = SocketAddr::new(address(0)[0], 5000);
    let _unfinished = site.connect("c", to).unwrap();
    let mut cut = patient(open.listener.accept().unwrap().0);
    let mut finished = site.connect("c", to).unwrap();
    let whole = patient(open.listener.accept().unwrap().0);
    Pattern(1).send(&mut finished, 256 << 10).unwrap();
    finished.shutdown(std::net::Shutdown::Write).unwrap();
    let sockets = || site.lab.sh(&format!("nsenter --net={HOST_LINK} ss -tnH"));
    wait_until("the gateway has finished the stream", sockets, |sockets| sockets.contains("FIN-WAIT"));

    site.lab.kill9();
    assert_eq!(cut.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    site.lab.start();
    receive_all(&whole, 1, 256 << 10);
    drop(whole);

    site.lab.term();
    site.lab.start();
    assert_eq!(link(&site.lab), before);
    assert_open_at_all_addresses(&site, &open);

    for damage in [
        "ip link set vsw-host down",
        "ip address flush dev vsw-host",
        "echo 1 >/proc/sys/net/ipv6/conf/vsw-host/disable_ipv6",
        "ip link set vsw-host address 02:00:00:00:00:09",
        "ip address add 10.77.0.1/32 dev vsw-host scope link; ip address del 192.0.0.65/30 dev vsw-host",
        "ip link del vsw-host",
    ] {
        site.lab.sh(damage);
        let routes = || site.lab.sh("for ip in -4 -6; do ip $ip route show table local; done");
        wait_until(damage, routes, |routes| {
            SOURCES.iter().all(|source| routes.contains(&format!("{source} ")))
        });
        wait_until(
            damage,
            || site.lab.sh("ip address show vsw-host"),
            |shown| shown.contains("02:76:73:77:00:01") && shown.contains("192.0.0.65/30"),
        );
        eventually("the link is up", || Ok(site.connect("c", (address(0)[1], 5000))?));
        assert_open_at_all_addresses(&site, &open);
    }

    site.lab.ok(&["rm", "-f", "c"]);
    wait_until("the connections have ended", || site.lab.sh("ss -tnH state established"), String::is_empty);
    site.lab.term();
    assert_eq!(link(&site.lab), "");
}

#[test]
fn each_daemon_has_its_own_link_beside_an_attached_host() {
    let (site, open) = site_with_firewall();
    let lab = &site.lab;
    lab.ok(&["network", "connect", "net", "host"]);
    site.run("web", &["--net=net", "-p=5001:80", "-p=5001:80/udp"]);
    let web = Service::start(&lab.netns("web"), 80);
    lab.sh("nft insert rule inet host input th dport 5001 accept");

    let flags = ["--data-dir=/tmp/other", "--socket=/tmp/other.sock", "--vxlan-port=4790"];
    let other = Process::spawn(lab, &[&["vswitchd"][..], &flags].concat());
    other.wait_for("ready");
    let ctl = |line: &str| lab.sh(&format!("/mnt/vswitchctl -H unix:///tmp/other.sock {line}"));
    ctl("network create --ipv6 --subnet=10.4.0.0/24 --subnet=fd04::/64 other");
    ctl("run -d --name=d --net=other -- sleep 100000");
    let client = lab.path(format!("/proc/{}/ns/net", ctl("inspect --format '{{.State.Pid}}' d").trim()));

    for (at, source) in address(0).into_iter().zip(["192.0.0.70", "fd76:7377:6974::6"]) {
        assert_eq!(open.assert_reached(&client, at), ip(source));
        assert_eq!(web.assert_serves(&client, (at, 5001).into()), ip(source));
    }
    open.assert_blocked(&client, ip("192.0.0.65"));
    open.assert_blocked(&lab.netns("c"), ip("192.0.0.69"));
    assert_open_at_all_addresses(&site, &open);

    Service::start(&site.netns(), 5432).assert_blocked(&client, address(0)[0]);
    other.wait_for("ufw allow in on vsw-host-2 to any port 5432");
    lab.ok(&["verify"]);
    ctl("rm -f d");
}

#[test]
fn a_rootless_daemon_has_no_link() {
    let lab = Lab::with_ports("rootless");
    lab.run_idle("c", &[]);
    let host: &Host = &lab;
    assert!(!host.sh("ip -o link").contains("vsw-host"));

    let listener = inside(&host.path("/proc/1/ns/net"), || TcpListener::bind("0.0.0.0:5000")).unwrap();
    connect(&lab.netns("c"), (ip("172.17.0.1"), 5000).into()).unwrap().write_all(b"?").unwrap();
    assert_eq!(listener.accept().unwrap().1.ip(), ip("127.86.83.87"));
    assert!(!lab.log().contains("firewall"), "{}", lab.log());
}
