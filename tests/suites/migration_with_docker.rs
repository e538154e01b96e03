//! Moves containers from Docker's bridge to vswitch, and checks what docs/migrate.md says about the differences.

vswitch_needs::needs!(Root);

use std::io::ErrorKind;
use std::net::{Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use vswitch_tests::docker::Docker;
use vswitch_tests::netns::inside;
use vswitch_tests::outside::{Outside, address};
use vswitch_tests::wait::{eventually, wait_until};
use vswitch_tests::{Host, Lab};

/// Time to wait for a connection that must not succeed.
const SILENCE: Duration = Duration::from_millis(500);

/// A machine with Docker's default firewall rules and the vswitch network `blue`, and the external network around it.
struct Server {
    docker: Docker,
    outside: Outside,
}

impl Server {
    fn new() -> Server {
        let outside = Outside::new();
        let host = Host::with_docker_and_ufw();
        outside.plug(&host, 0);

        let docker = Docker::beside(Lab::with(host, &["--docker-plugin"]));
        docker.does(&["network", "create", "-d", "vswitch", "blue"]);
        Server { docker, outside }
    }

    /// Starts a container, and returns the path of its network namespace.
    fn start(&self, name: &str, options: &[&str]) -> PathBuf {
        self.docker.starts(name, options);
        self.docker.path(format!("/proc/{}/ns/net", self.docker.pid(name)))
    }

    fn doctor(&self) -> String {
        self.docker.ctl(&["doctor"]).stdout
    }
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
    assert_eq!(attempt.map_err(|error| error.kind()).err(), Some(ErrorKind::TimedOut), "{to}");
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
    docker.sh("iptables -I DOCKER-USER -i w0 ! -s 192.0.2.1 -j DROP");
    assert_blocked(&client, old_port);
    server.start("local", &["--net=blue", "-p", "127.0.0.1:8001:80"]);
    assert!(!server.doctor().contains(WARNING));

    // The warning follows a new port.
    let _new = listen(&server.start("web", &["--net=blue", "-p", "8000:80"]), 80);
    assert_connects(&client, new_port);
    docker.wait_for_log(&format!("iptables {WARNING} 8000/tcp"));
    let finding = format!("iptables {WARNING} 8000/tcp of container web, ");
    wait_until("doctor names the port", || server.doctor(), |report| report.contains(&finding));

    docker.sh("iptables -N VSWITCH-USER
        iptables -A VSWITCH-USER -p tcp --dport 8000 ! -s 192.0.2.1 -j DROP
        iptables -I INPUT ! -i lo -j VSWITCH-USER");
    assert_blocked(&client, new_port);
    assert_blocked(&client, old_port);
    assert!(!server.doctor().contains(WARNING));

    // The warning also follows a new rule.
    docker.sh("ip6tables -N DOCKER-USER || true; ip6tables -I DOCKER-USER -i w0 -j REJECT");
    docker.wait_for_log(&format!("ip6tables {WARNING} 8000/tcp"));
    assert_eq!(docker.log().matches(WARNING).count(), 2, "{}", docker.log());
}
