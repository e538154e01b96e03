//! Services that containers can reach through the gateway. Only host services that are open to other machines are reachable.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::time::Duration;

use vswitch_proto::api::FlowList;
use vswitch_tests::netns::inside;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Host, Lab};

/// Connection timeout, long enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Port of the cluster.
const CLUSTER_PORT: u16 = 7946;

fn network_of(host: &Host) -> PathBuf {
    format!("/proc/{}/ns/net", host.pid()).into()
}

/// Listens on the host.
fn serve(host: &Host, address: &str) -> TcpListener {
    let listener = inside(&network_of(host), || TcpListener::bind(address));
    listener.unwrap_or_else(|error| panic!("{address}: {error}"))
}

/// Connects from a container.
fn connect(lab: &Lab, container: &str, to: &str) -> Result<TcpStream, ErrorKind> {
    let to: SocketAddr = to.parse().expect("an address with a port");
    let connected = inside(&lab.netns(container), || TcpStream::connect_timeout(&to, TIMEOUT));
    let connected = connected.map_err(|error| error.kind());
    assert_ne!(connected.as_ref().err(), Some(&ErrorKind::TimedOut), "{container} to {to}");
    connected
}

/// Checks that a container cannot connect, and that this is counted.
fn assert_refused(lab: &Lab, container: &str, to: &str, reason: &str) {
    let before = lab.dropped(reason);
    assert!(connect(lab, container, to).is_err(), "{container} to {to}");
    // The container may get the error shortly before the drop is counted.
    let now = || lab.dropped(reason);
    wait_until(&format!("{container} to {to} is counted as {reason}"), now, |now| *now > before);
}

#[test]
fn the_gateway_stands_for_the_host() {
    let lab = Lab::new();
    let subnet = "--subnet=10.3.0.0/24";
    lab.ok(&["network", "create", subnet, "net"]);
    lab.ok(&["network", "create", "--subnet=10.4.0.0/24", "-o", "vswitch.egress.loopback=on", "open"]);
    lab.run_idle("c", &["--net=net"]);
    lab.run_idle("o", &["--net=open"]);
    let everywhere = serve(&lab, "0.0.0.0:8080");
    let _only_here = serve(&lab, "127.0.0.1:8081");
    // The host has only loopback addresses so far.
    assert!(connect(&lab, "c", "10.3.0.1:8080").is_ok());
    let (_, client) = everywhere.accept().unwrap();
    assert_ne!(client.ip(), Ipv4Addr::LOCALHOST, "a service could trust it");
    assert_eq!(connect(&lab, "c", "10.3.0.1:8081").err(), Some(ErrorKind::ConnectionRefused));
    assert!(connect(&lab, "o", "10.4.0.1:8081").is_ok());

    // Give the host another address, which the daemon must notice.
    lab.sh("ip tuntap add dev d0 mode tap; ip address add 198.51.100.7/24 dev d0; ip link set d0 up");
    let _for_others = serve(&lab, "198.51.100.7:8082");
    wait_until(
        "the gateway stands for the new address",
        || connect(&lab, "c", "10.3.0.1:8082").is_ok(),
        |met| *met,
    );
    assert_eq!(connect(&lab, "c", "10.3.0.1:8081").err(), Some(ErrorKind::ConnectionRefused));
    for port in [8080, 8082] {
        assert!(connect(&lab, "c", &format!("198.51.100.7:{port}")).is_ok(), "{port}");
    }
    lab.sh("ip link delete d0");
    wait_until("the gateway stands for the host", || connect(&lab, "c", "10.3.0.1:8080").is_ok(), |met| *met);
}

#[test]
fn forbidden_places_are_counted_by_their_reasons() {
    let host = Host::new();
    host.sh("ip tuntap add dev d0 mode tap; ip address add 198.51.100.7/24 dev d0; ip link set d0 up");
    host.sh("ip route add default dev d0; ip address add 169.254.169.254/32 dev d0");
    let lab = Lab::with(host, &["--listen=198.51.100.7", "--egress-deny=203.0.113.0/24"]);
    lab.ok(&["network", "create", "--subnet=10.3.0.0/24", "net"]);
    lab.ok(&["network", "create", "--subnet=10.4.0.0/24", "other"]);
    lab.ok(&["network", "create", "--subnet=10.5.0.0/24", "-o", "vswitch.egress=off", "off"]);
    let lists = ["vswitch.egress.allow=169.254.169.254,198.51.100.0/24", "vswitch.egress.deny=198.51.100.8"];
    let create = ["network", "create", "--subnet=10.6.0.0/24", "-o", lists[0], "-o", lists[1], "listed"];
    lab.ok(&create);
    assert_eq!(lab.inspect_network("listed").options["vswitch.egress.deny"], "198.51.100.8");
    for (container, network) in [("c", "net"), ("d", "other"), ("off", "off"), ("listed", "listed")] {
        lab.run_idle(container, &["--net", network]);
    }
    let service = inside(&lab.netns("d"), || TcpListener::bind("0.0.0.0:80")).unwrap();
    let _metadata = serve(&lab, "169.254.169.254:80");
    // This makes the daemon listen on the cluster port.
    lab.ok(&["cluster", "init"]);
    for (container, to, reason) in [
        ("c", "10.4.0.2:80", "egress_isolated"),
        ("c", "10.4.0.1:80", "egress_isolated"),
        ("c", "198.51.100.7:7946", "egress_reserved"),
        ("c", "10.3.0.1:7946", "egress_reserved"),
        ("c", "169.254.169.254:80", "egress_denied"),
        ("c", "203.0.113.5:80", "egress_denied"),
        ("off", "198.51.100.7:80", "egress_off"),
        ("off", "10.5.0.1:80", "egress_off"),
        ("listed", "198.51.100.8:80", "egress_denied"),
        ("listed", "192.0.2.1:80", "egress_denied"),
    ] {
        assert_refused(&lab, container, to, reason);
    }
    service.set_nonblocking(true).unwrap();
    assert_eq!(service.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
    // The cluster port is still open to clients other than containers.
    let own = SocketAddr::from(([198, 51, 100, 7], CLUSTER_PORT));
    assert!(inside(&network_of(&lab), || TcpStream::connect(own)).is_ok());
    let stream = connect(&lab, "listed", "169.254.169.254:80");
    assert!(stream.is_ok(), "it was asked for");
    let flows: FlowList = lab.http("GET", "/v1/flows?container=listed", "").parsed();
    let remotes: Vec<String> = flows.flows.iter().filter_map(|flow| Some(flow.remote?.to_string())).collect();
    assert!(remotes.contains(&"169.254.169.254:80".into()), "{flows:?}");
}
