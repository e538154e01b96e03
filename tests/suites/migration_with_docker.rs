//! Moves containers from Docker's bridge to vswitch, and checks what docs/migrate.md says about the differences.

vswitch_needs::needs!(Root);

use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::socket::{self, AddressFamily, SockFlag, SockType, SockaddrIn, SockaddrStorage};
use vswitch_tests::ctl::assert_says;
use vswitch_tests::docker::Docker;
use vswitch_tests::netns::inside;
use vswitch_tests::outside::{Outside, SERVER, address, set_name_servers};
use vswitch_tests::pages::{Page, root};
use vswitch_tests::wait::{DEADLINE, eventually, wait_until};
use vswitch_tests::{Host, Lab};

mod bridge_rules;
mod fail2ban;
mod host_firewall;
mod kept_bridge;
mod lost_settings;
mod port_address;

/// Time to wait for a connection that must not succeed.
const SILENCE: Duration = Duration::from_millis(500);

/// A machine with Docker's default firewall rules and the vswitch network `blue`, and the external network around it.
struct Server {
    docker: Docker,
    outside: Outside,
}

impl Server {
    fn new() -> Server {
        Server::with_docker_settings("{}")
    }

    /// Creates a machine with this `daemon.json`.
    fn with_docker_settings(settings: &str) -> Server {
        let server = Server::without_networks(settings);
        server.docker.does(&["network", "create", "-d", "vswitch", "blue"]);
        server
    }

    /// Creates a machine with this `daemon.json` that has never had a vswitch network.
    fn without_networks(settings: &str) -> Server {
        let outside = Outside::new();
        let host = Host::with_docker_and_ufw();
        write_file(&host, "/etc/docker/daemon.json", settings);
        outside.plug(&host, 0);
        set_name_servers(&host, &[SERVER[0]]);

        let docker = Docker::beside(Lab::with(host, &["--docker-plugin"]));
        Server { docker, outside }
    }

    /// Starts a container, and returns the path of its network namespace.
    fn start(&self, name: &str, options: &[&str]) -> PathBuf {
        self.docker.starts(name, options);
        self.netns(name)
    }

    fn netns(&self, container: &str) -> PathBuf {
        netns_of(&self.docker, container)
    }

    fn host_netns(&self) -> PathBuf {
        self.docker.path("/proc/1/ns/net")
    }

    fn address(&self, container: &str) -> IpAddr {
        self.docker
            .says("{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}", container)
            .parse()
            .unwrap()
    }

    fn doctor(&self) -> String {
        self.docker.ctl(&["doctor"]).stdout
    }
}

/// Returns the text of the page from this heading to the next one of any level.
fn section(heading: &str) -> String {
    let page = fs::read_to_string(root().join("docs/migrate.md")).unwrap();
    let (_, rest) = page.split_once(&format!("## {heading}\n")).expect("the page has the heading");
    rest.split("\n#").next().unwrap().to_owned()
}

/// Returns the first inline code of a section that contains `part`.
fn inline_code(heading: &str, part: &str) -> String {
    let found = Page::read(&section(heading)).code.into_iter().find(|code| code.text.contains(part));
    found.unwrap_or_else(|| panic!("`{heading}` has no code with `{part}`")).text
}

fn write_file(host: &Host, path: &str, content: &str) {
    let path = host.path(path);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, content).unwrap();
}

fn netns_of(docker: &Docker, container: &str) -> PathBuf {
    docker.path(format!("/proc/{}/ns/net", docker.pid(container)))
}

fn listen(netns: &Path, port: u16) -> TcpListener {
    inside(netns, || TcpListener::bind((Ipv6Addr::UNSPECIFIED, port))).unwrap()
}

#[track_caller]
fn assert_connects(netns: &Path, to: SocketAddr) {
    let connect = || Ok(inside(netns, || TcpStream::connect_timeout(&to, SILENCE))?);
    eventually(&format!("{to} accepts a connection"), connect);
}

#[track_caller]
fn assert_blocked(netns: &Path, to: SocketAddr) {
    let attempt = inside(netns, || TcpStream::connect_timeout(&to, SILENCE));
    assert!(attempt.is_err(), "{to} accepts a connection");
}

#[test]
fn doctor_and_the_log_warn_until_the_rules_of_docker_user_are_copied() {
    const WARNING: &str = "chain DOCKER-USER can drop packets, but does not protect port";
    let server = Server::new();
    let docker = &server.docker;
    let client = server.outside.netns();
    let old_port = SocketAddr::new(address(0)[0], 7000);
    let new_port = SocketAddr::new(address(0)[0], 8000);

    // The rule protects a port on the bridge, and a port on loopback needs no protection.
    let _old = listen(&server.start("old", &["-p", "7000:80"]), 80);
    assert_connects(&client, old_port);
    docker.sh("iptables -I DOCKER-USER -p tcp --dport 80 -m conntrack --ctstate DNAT ! -s 192.0.2.1 -j DROP");
    assert_blocked(&client, old_port);
    server.start("local", &["--net=blue", "-p", "127.0.0.1:8001:80"]);
    assert!(!server.doctor().contains(WARNING));

    // The warning follows a new port.
    let _new = listen(&server.start("web", &["--net=blue", "-p", "8000:80"]), 80);
    assert_connects(&client, new_port);
    docker.wait_for_log(&format!("iptables {WARNING} 8000/tcp"));
    let finding = format!("iptables {WARNING} 8000/tcp of container web, ");
    let report = wait_until("doctor names the port", || server.doctor(), |report| report.contains(&finding));
    assert_says(&report, &["its outbound rules do not apply", "egress-deny"]);

    docker.sh("iptables -N VSWITCH-USER
        iptables -A VSWITCH-USER -p tcp --dport 8000 ! -s 192.0.2.1 -j DROP
        iptables -I INPUT ! -i lo -j VSWITCH-USER");
    assert_blocked(&client, new_port);
    assert_blocked(&client, old_port);
    assert!(!server.doctor().contains(WARNING));

    // The warning also follows a new rule.
    let ipv6_port = SocketAddr::new(address(0)[1], 8000);
    docker.sh("ip6tables -N DOCKER-USER || true; ip6tables -I DOCKER-USER -i w0 -j REJECT");
    docker.wait_for_log(&format!("ip6tables {WARNING} 8000/tcp"));
    assert_connects(&client, ipv6_port);
    assert_eq!(docker.log().matches(WARNING).count(), 2, "{}", docker.log());

    // With ufw, the copies are in its files.
    docker.sh(r"iptables -F INPUT
        sed -i '/^# End required lines/a :VSWITCH-USER - [0:0]\n-A VSWITCH-USER -p tcp --dport 8000 -j DROP' /etc/ufw/before*.rules
        sed -i '/^-A VSWITCH-USER/a -A ufw-before-input ! -i lo -j VSWITCH-USER' /etc/ufw/before.rules
        sed -i '/^-A VSWITCH-USER/a -A ufw6-before-input ! -i lo -j VSWITCH-USER' /etc/ufw/before6.rules
        ufw allow 8000/tcp; ufw --force enable");
    assert_blocked(&client, new_port);
    assert_blocked(&client, ipv6_port);
    assert!(!server.doctor().contains(WARNING));
}

/// Checks the rows of the table "Differences from the bridge", with the container `old` on a bridge and `new` on vswitch. The other rows
/// are in [`lost_settings`] and [`kept_bridge`].
#[test]
fn each_difference_from_the_bridge_has_a_remedy() {
    let server = Server::new();
    server.docker.sh("ufw --force enable; ip address add 198.51.100.20/24 dev w0");
    server.docker.does(&["network", "create", "--subnet=10.21.0.0/24", "project"]);
    server.start("old", &["--net=project", "-p", "7000:80", "-p", "198.51.100.20:7053:53/udp"]);
    let ports = ["-p", "8000:80", "-p", "198.51.100.20:8053:53/udp", "-p", "5004:5004/udp"];
    server.start("new", &[&["--net=blue"], &ports[..]].concat());
    let _servers = ["old", "new"].map(|name| listen(&server.netns(name), 80));

    published_ports_obey_ufw_and_are_not_listed(&server);
    containers_reach_what_the_host_reaches(&server);
    udp_source_ports_are_replaced(&server);
    privileged_tcp_source_ports_are_replaced(&server);
    a_udp_port_sends_from_its_address(&server);
    the_host_reaches_containers_once_it_is_attached(&server);
    the_host_cannot_route_through_a_container(&server);
}

fn published_ports_obey_ufw_and_are_not_listed(server: &Server) {
    let client = server.outside.netns();
    let host = address(0)[0];
    assert_connects(&client, (host, 7000).into());
    assert_blocked(&client, (host, 8000).into());
    assert!(server.docker.does(&["port", "old"]).contains(":7000"));
    assert_eq!(server.docker.does(&["port", "new"]), "");

    server.docker.sh(&format!("ufw allow from {} to any port 8000 proto tcp", SERVER[0]));
    assert_connects(&client, (host, 8000).into());
    assert_blocked(&client, (address(0)[1], 8000).into());
    assert!(server.docker.ok_again(&["port", "new"]).contains(":8000"));
}

fn containers_reach_what_the_host_reaches(server: &Server) {
    let _service = listen(&server.host_netns(), 5432);
    server.docker.does(&["network", "create", "--subnet=10.20.0.0/24", "other-project"]);
    let _unpublished = listen(&server.start("db", &["--net=other-project"]), 5432);
    let bridge_address = IpAddr::from([10, 20, 0, 1]);
    let private = [address(0)[0], bridge_address, server.address("db")].map(|ip| SocketAddr::new(ip, 5432));
    for to in private {
        assert_blocked(&server.netns("old"), to);
        assert_blocked(&server.netns("new"), to);
    }

    // From here on, only a deny list keeps containers from the host's service.
    server.docker.sh("ufw allow in on vsw-host to any port 5432");
    assert_connects(&server.netns("new"), private[0]);
    assert_connects(&server.netns("new"), private[1]);
    assert_blocked(&server.netns("new"), private[2]);

    let deny = format!("vswitch.egress.deny={},10.20.0.0/24", address(0)[0]);
    server.docker.does(&[
        "network",
        "create",
        "-d",
        "vswitch",
        "--subnet=10.9.0.0/24",
        "-o",
        &deny,
        "confined",
    ]);
    let confined = server.start("confined", &["--net=confined", "-p", "8001:80"]);
    let _public = server.outside.listen((SERVER[0], 443));
    assert_connects(&confined, (SERVER[0], 443).into());
    let gateway = SocketAddr::from(([10, 9, 0, 1], 5432));
    for to in private.into_iter().chain([gateway]) {
        assert_blocked(&confined, to);
    }

    let _published = listen(&confined, 80);
    server.docker.sh("ufw allow 8001/tcp");
    assert_connects(&server.outside.netns(), (address(0)[0], 8001).into());
}

/// Sends a datagram from a container's port to the external host, and returns the source that the external host sees.
fn source_of_datagram(server: &Server, container: &str, port: u16) -> SocketAddr {
    let receiver = server.outside.bind((SERVER[0], 0));
    receiver.set_read_timeout(Some(DEADLINE)).unwrap();

    let sender = inside(&server.netns(container), || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port))).unwrap();
    sender.send_to(b"?", receiver.local_addr().unwrap()).unwrap();
    receiver.recv_from(&mut [0]).unwrap().1
}

fn udp_source_ports_are_replaced(server: &Server) {
    let seen_port = |container, port| source_of_datagram(server, container, port).port();
    assert_eq!(seen_port("old", 5002), 5002);
    assert_ne!(seen_port("new", 5002), 5002);

    // This port is published under the same number.
    assert_eq!(seen_port("new", 5004), 5004);
}

/// An NFS server refuses source ports of 1024 and above, unless the export is `insecure`.
fn privileged_tcp_source_ports_are_replaced(server: &Server) {
    let nfs = server.outside.listen((SERVER[0], 2049));
    let seen_port = |netns: &Path, port: u16| {
        let open = || socket::socket(AddressFamily::Inet, SockType::Stream, SockFlag::SOCK_CLOEXEC, None);
        let client = inside(netns, open).unwrap();
        socket::bind(client.as_raw_fd(), &SockaddrIn::new(0, 0, 0, 0, port)).unwrap();
        socket::connect(client.as_raw_fd(), &SockaddrStorage::from(nfs.local_addr().unwrap())).unwrap();
        nfs.accept().unwrap().1.port()
    };

    assert_eq!(seen_port(&server.netns("old"), 700), 700);
    assert!(seen_port(&server.netns("new"), 701) >= 1024);
    assert_eq!(seen_port(&server.host_netns(), 702), 702);
}

fn a_udp_port_sends_from_its_address(server: &Server) {
    let seen_address = |container, port| source_of_datagram(server, container, port).ip();
    assert_eq!(seen_address("old", 53), address(0)[0]);
    assert_eq!(seen_address("new", 53), IpAddr::from([198, 51, 100, 20]));

    // This port is published on all addresses.
    assert_eq!(seen_address("new", 5004), address(0)[0]);
}

fn the_host_reaches_containers_once_it_is_attached(server: &Server) {
    let host = server.host_netns();
    assert_connects(&host, (server.address("old"), 80).into());
    assert_blocked(&host, (server.address("new"), 80).into());

    server.docker.ok(&["network", "connect", "blue", "host"]);
    assert_connects(&host, (server.address("new"), 80).into());
}

/// An address on a container's loopback interface stands for a client of a VPN server in that container.
fn the_host_cannot_route_through_a_container(server: &Server) {
    let client = SocketAddr::from(([10, 13, 13, 2], 80));
    let route_through = |container| {
        server.docker.within(container, &["ip", "address", "add", "10.13.13.2/32", "dev", "lo"]);
        server.docker.sh(&format!("ip route replace 10.13.13.0/24 via {}", server.address(container)));
    };

    route_through("old");
    assert_connects(&server.host_netns(), client);

    route_through("new");
    let before = server.docker.dropped("guard_host");
    assert_blocked(&server.host_netns(), client);
    wait_until("the reply is dropped", || server.docker.dropped("guard_host"), |drops| *drops > before);
}
