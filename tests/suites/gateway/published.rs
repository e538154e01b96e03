//! Published ports: clients reach the container, which sees their addresses.

use std::io::{ErrorKind, Read};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};

use vswitch_tests::ctl::assert_says;
use vswitch_tests::netns::inside;
use vswitch_tests::outside::{PAGE, SERVER, address};
use vswitch_tests::wait::{DEADLINE, eventually, wait_until};

use super::client_addresses::DUMMY;
use super::site::{GATEWAY, Site, connect, exchange, patient};

/// Command of a container with a web server on port 80, which prints its clients.
const WEB: [&str; 3] =
    ["sh", "-c", "echo a page from outside >/tmp/index.html; exec busybox httpd -f -vv -p 80 -h /tmp"];

/// Starts a container with a web server and these options.
fn serve(site: &Site, name: &str, options: &[&str]) {
    site.lab.ok(&[&["run", "-itd", "--name", name], options, &["--"], &WEB].concat());
}

/// Waits until the external host can fetch the page.
fn wait_for_page(site: &Site, url: &str) {
    wait_until(url, || site.outside.fetch(url), |page| page.stdout == PAGE);
}

/// URL of a published port of the machine, by IPv4 or IPv6.
fn url(index: usize, port: u16) -> String {
    format!("http://{}/", SocketAddr::new(address(0)[index], port))
}

/// Connects to `to` from the external host and accepts the connection on `listener`. Returns the client's socket, the server's
/// socket, and the client address that the server sees.
fn visit(site: &Site, listener: &TcpListener, to: SocketAddr) -> (TcpStream, TcpStream, SocketAddr) {
    let client = patient(site.outside.dial(to).unwrap_or_else(|e| panic!("{to}: {e}")));
    let (server, from) = listener.accept().expect("there is a client");
    (client, patient(server), from)
}

#[test]
fn the_container_sees_address_and_port_of_the_client() {
    let site = Site::with(&[]);
    site.run("c", &["--net=net", "-p", "8080:80", "-p", "8080:53/udp"]);
    for host in address(0) {
        let own = site.address("c", host);
        let listener = site.listen("c", (own, 80));
        let (client, server, from) = visit(&site, &listener, (host, 8080).into());
        assert_eq!(from, client.local_addr().unwrap());
        exchange(&client, &server, 32 << 20);

        let server = site.bind("c", (own, 53));
        for client in SERVER.map(|client| site.outside.bind((client, 0))) {
            let client_address = client.local_addr().unwrap();
            if client_address.is_ipv4() != host.is_ipv4() {
                continue;
            }
            client.set_read_timeout(Some(DEADLINE)).unwrap();
            let mut buffer = [0; 9000];
            for size in [1, 1400, 8000] {
                client.send_to(&vec![7; size], (host, 8080)).unwrap();
                assert_eq!(server.recv_from(&mut buffer).unwrap(), (size, client_address));
                server.send_to(&buffer[..size], client_address).unwrap();
                assert_eq!(client.recv_from(&mut buffer).unwrap(), (size, (host, 8080).into()));
            }
        }
    }
}

/// Firewall rules that close port 8080 in the input chain, where ufw and firewalld also filter.
const CLOSED: &str = "add table inet firewall
    add chain inet firewall input { type filter hook input priority filter; }
    add rule inet firewall input tcp dport 8080 reject with tcp reset";

#[test]
fn a_published_port_obeys_the_hosts_firewall() {
    let site = Site::with(&[]);
    serve(&site, "web", &["--net=net", "-p", "8080:80"]);
    let urls = [0, 1].map(|index| url(index, 8080));
    urls.iter().for_each(|url| wait_for_page(&site, url));
    assert_eq!(site.lab.sh("nft list ruleset"), "", "vswitchd needs no rule");
    site.lab.sh(&format!("nft '{CLOSED}'"));
    for host in address(0) {
        let refused = site.outside.dial((host, 8080).into()).unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused, "{host}");
    }
    site.lab.sh("nft flush chain inet firewall input");
    urls.iter().for_each(|url| wait_for_page(&site, url));
}

#[test]
fn clients_on_the_machine_reach_it_too() {
    let site = Site::with(&[]);
    site.run("c", &["--net=net", "-p", "8080:80"]);
    for (index, host) in address(0).into_iter().enumerate() {
        let listener = site.listen("c", (site.address("c", host), 80));
        let seen = |stream: TcpStream| {
            let (server, from) = listener.accept().unwrap();
            exchange(&stream, &patient(server), 1 << 20);
            from.ip()
        };
        // A loopback client appears with the gateway's address, because a loopback address would refer to the container itself.
        let loopback: IpAddr = ["127.0.0.1", "::1"][index].parse().unwrap();
        let client = connect(&site.netns(), (loopback, 8080).into()).unwrap();
        assert_eq!(seen(client), GATEWAY[index].parse::<IpAddr>().unwrap());
        let client = connect(&site.netns(), (host, 8080).into()).unwrap();
        assert_eq!(seen(client), host);
        // When a container connects to its own published port, it sees the host's address as the source instead of its own.
        let client = site.connect("c", (host, 8080)).unwrap();
        assert_eq!(seen(client), host);
    }
}

#[test]
fn containers_of_the_host_have_their_own_address() {
    let site = Site::with(&["--workers=2"]);
    site.run("c", &["--net=net", "-p", "8080:80", "-p", "8080:53/udp"]);
    site.run("neighbour", &["--net=net"]);
    site.lab.ok(&["network", "create", "--ipv6", "--subnet=10.4.0.0/24", "--subnet=fd04::/64", "other"]);
    site.run("stranger", &["--net=other"]);
    for (index, host) in address(0).into_iter().enumerate() {
        let own = site.address("c", host);
        let listener = site.listen("c", (own, 80));
        let gateways = [("neighbour", GATEWAY[index]), ("stranger", ["10.4.0.1", "fd04::1"][index])];
        for (container, gateway) in gateways {
            // The gateway's address leads to the host, too.
            for to in [host, gateway.parse().unwrap()] {
                let client = site.connect(container, (to, 8080)).unwrap();
                let (server, from) = listener.accept().unwrap();
                assert_eq!(from, client.local_addr().unwrap(), "{container} by {to}");
                exchange(&client, &patient(server), 8 << 20);
            }
        }
        // The server can reply on this connection, but cannot open a new one to the client.
        let (client, server, from) = {
            let client = site.connect("stranger", (host, 8080)).unwrap();
            let (server, from) = listener.accept().unwrap();
            (client, patient(server), from)
        };
        let back = site.listen("stranger", (from.ip(), 90));
        let before = site.dropped("egress_isolated");
        assert!(site.connect("c", (from.ip(), 90)).is_err());
        site.wait_for_drops("egress_isolated", before);
        back.set_nonblocking(true).unwrap();
        assert_eq!(back.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
        exchange(&client, &server, 1 << 20);

        let server = site.bind("c", (own, 53));
        let client = site.bind("stranger", (from.ip(), 0));
        let mut buffer = [0; 9000];
        for size in [1, 1400, 8000] {
            client.send_to(&vec![7; size], (host, 8080)).unwrap();
            assert_eq!(server.recv_from(&mut buffer).unwrap(), (size, client.local_addr().unwrap()));
            server.send_to(&buffer[..size], client.local_addr().unwrap()).unwrap();
            assert_eq!(client.recv_from(&mut buffer).unwrap(), (size, (host, 8080).into()));
        }
        // A client in the same network appears with the host's address, because direct replies would bypass the gateway.
        let client = site.bind("neighbour", (site.address("neighbour", host), 0));
        client.send_to(b"who am I", (host, 8080)).unwrap();
        let (bytes, from) = server.recv_from(&mut buffer).unwrap();
        assert_eq!((bytes, from.ip()), (8, host));
        server.send_to(b"the host", from).unwrap();
        assert_eq!(client.recv_from(&mut buffer).unwrap(), (8, (host, 8080).into()));
    }
}

#[test]
fn a_server_with_an_interface_in_the_clients_network_sees_the_host() {
    let site = Site::with(&[]);
    site.lab.ok(&["network", "create", "--subnet=10.4.0.0/24", "other"]);
    site.run("client", &["--net=other"]);
    site.run("c", &["--net=net", "-p", "8080:80"]);
    site.lab.ok(&["network", "connect", "other", "c"]);
    let host = address(0)[0];
    let listener = site.listen("c", (site.address("c", host), 80));
    let client = site.connect("client", (host, 8080)).unwrap();
    let (server, from) = listener.accept().unwrap();
    assert_eq!(from.ip(), host);
    exchange(&client, &patient(server), 1 << 20);
}

/// The server's replies to this client would leave through its other interface.
#[test]
fn a_client_in_the_subnet_of_the_servers_second_network_is_answered() {
    let site = Site::with(&[]);
    let subnets = ["--subnet=203.0.113.0/24", "--subnet=2001:db8:2::/64"];
    site.lab.ok(&[&["network", "create", "--ipv6"], &subnets[..], &["other"]].concat());
    site.run("c", &["--net=net", "-p", "8080:80", "-p", "8080:53/udp"]);
    site.lab.ok(&["network", "connect", "other", "c"]);
    for (index, host) in address(0).into_iter().enumerate() {
        let dummy: IpAddr = DUMMY[index].parse().unwrap();
        let listener = site.listen("c", (site.address("c", host), 80));
        let (client, server, from) = visit(&site, &listener, (host, 8080).into());
        assert_eq!(from.ip(), dummy);
        exchange(&client, &server, 1 << 20);
        let server = site.bind("c", (site.address("c", host), 53));
        let client = site.outside.bind((SERVER[index], 0));
        client.set_read_timeout(Some(DEADLINE)).unwrap();
        client.send_to(b"who am I", (host, 8080)).unwrap();
        let mut buffer = [0; 100];
        let (_, from) = server.recv_from(&mut buffer).unwrap();
        assert_eq!(from.ip(), dummy);
        server.send_to(b"a stranger", from).unwrap();
        assert_eq!(client.recv_from(&mut buffer).unwrap(), (10, (host, 8080).into()));
    }
}

#[test]
fn a_port_that_a_flow_has_can_be_published() {
    let site = Site::with(&["--workers=2"]);
    site.run("c", &["--net=net"]);
    for (index, host) in address(0).into_iter().enumerate() {
        // Find the host ports that NAT assigned to a UDP flow and to a TCP connection, and publish those ports.
        let far = site.outside.bind((SERVER[index], 0));
        far.set_read_timeout(Some(DEADLINE)).unwrap();
        let near = site.bind("c", (site.address("c", host), 0));
        near.connect(far.local_addr().unwrap()).unwrap();
        let port = || {
            near.send(b"who am I").unwrap();
            far.recv_from(&mut [0; 100]).unwrap().1.port()
        };
        let (inner, outer) = site.pair("c", SERVER[index]);
        let (udp, tcp) = (port(), outer.peer_addr().unwrap().port());
        let name = format!("web{index}");
        site.run(&name, &["--net=net", "-p", &format!("{udp}:53/udp"), "-p", &format!("{tcp}:80")]);
        // Both ports serve the new container, and the existing flows keep working.
        let server = site.bind(&name, (site.address(&name, host), 53));
        far.send_to(b"a query", (host, udp)).unwrap();
        assert_eq!(server.recv_from(&mut [0; 100]).unwrap(), (7, far.local_addr().unwrap()));
        let listener = site.listen(&name, (site.address(&name, host), 80));
        let (client, server, _) = visit(&site, &listener, (host, tcp).into());
        exchange(&client, &server, 1 << 20);
        assert_ne!(port(), udp);
        exchange(&inner, &outer, 1 << 20);
    }
}

#[test]
fn a_port_without_a_server_refuses_clients() {
    let site = Site::with(&[]);
    site.run("c", &["--net=net", "-p", "8080:80"]);
    for host in address(0) {
        // The host may accept the connection before it knows that the container refuses it.
        let refused =
            site.outside.dial((host, 8080).into()).and_then(|stream| patient(stream).read(&mut [0]));
        let kind = refused.unwrap_err().kind();
        assert!([ErrorKind::ConnectionRefused, ErrorKind::ConnectionReset].contains(&kind), "{kind}");
    }
}

#[test]
fn a_port_at_one_address_is_not_reached_at_others() {
    let site = Site::with(&[]);
    let [v4, v6] = address(0);
    let (second, third) = (format!("{v4}:8082:80"), format!("[{v6}]:8083:80"));
    let range = "8000-8001:80-81";
    site.run("c", &["--net=net", "-p", "127.0.0.1:8081:80", "-p", &second, "-p", &third, "-p", range]);
    let _listeners = [v4, v6].map(|host| site.listen("c", (site.address("c", host), 80)));
    let loopback: IpAddr = "127.0.0.1".parse().unwrap();
    for (at, port, from_outside, from_machine) in [
        (loopback, 8081, false, true),
        (v4, 8081, false, false),
        (v4, 8082, true, true),
        (loopback, 8082, false, false),
        (v6, 8082, false, false),
        (v6, 8083, true, true),
        (v4, 8083, false, false),
    ] {
        assert_eq!(site.outside.dial((at, port).into()).is_ok(), from_outside, "{at}:{port} from outside");
        let here = connect(&site.netns(), (at, port).into());
        assert_eq!(here.is_ok(), from_machine, "{at}:{port} from the machine");
    }
    // Each host port in a range maps to the corresponding container port.
    let listener = site.listen("c", (site.address("c", v4), 81));
    visit(&site, &listener, (v4, 8001).into());
}

/// The `published_ports` suite covers conflicts with other containers that request the same port.
#[test]
fn a_port_belongs_to_one_container_until_it_stops() {
    let site = Site::with(&[]);
    serve(&site, "web", &["--net=net", "-p", "8080:80"]);
    wait_for_page(&site, &url(0, 8080));
    let here = || inside(&site.netns(), || TcpListener::bind("0.0.0.0:8080"));
    assert_eq!(here().unwrap_err().kind(), ErrorKind::AddrInUse);
    for end in [&["stop", "-t", "0", "web"][..], &["kill", "-s", "KILL", "web"]] {
        site.lab.ok(end);
        let taken = eventually("the port is free", || Ok(here()?));
        assert_says(&site.lab.fails(&["start", "web"], 4), &["8080"]);
        drop(taken);
        site.lab.ok(&["start", "web"]);
        wait_for_page(&site, &url(0, 8080));
    }
    site.lab.ok(&["restart", "-t", "0", "web"]);
    wait_for_page(&site, &url(1, 8080));
    site.lab.ok(&["rm", "-f", "web"]);
    eventually("the port is free", || Ok(here()?));
}

#[test]
fn ports_and_connections_after_the_daemon_was_killed() {
    let mut site = Site::with(&["--gateway=sockets"]);
    serve(&site, "web", &["--net=net", "-p", "8080:80", "-p", "81"]);
    wait_for_page(&site, &url(0, 8080));
    site.run("c", &["--net=net"]);
    let before = site.lab.ok(&["port", "web"]);
    let pairs = SERVER.map(|server| site.pair("c", server));
    site.lab.kill9();
    site.lab.start();
    assert_eq!(site.lab.ok(&["port", "web"]), before);
    for index in [0, 1] {
        wait_for_page(&site, &url(index, 8080));
    }
    // The port follows the container into another network.
    site.lab.ok(&["network", "create", "--subnet=10.4.0.0/24", "other"]);
    site.lab.ok(&["network", "connect", "other", "web"]);
    site.lab.ok(&["network", "disconnect", "net", "web"]);
    wait_for_page(&site, &url(0, 8080));
    // Connections that are proxied through sockets cannot survive. Both ends notice.
    for (mut inner, mut outer) in pairs {
        assert_eq!(outer.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
        assert_eq!(inner.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
        site.pair("c", outer.local_addr().unwrap().ip());
    }
}

#[test]
fn connections_go_on_when_ports_come_and_go() {
    let site = Site::with(&[]);
    site.run("c", &["--net=net"]);
    site.lab.ok(&["port", "add", "c", "8080:80"]);
    let host = address(0)[0];
    let listener = site.listen("c", (site.address("c", host), 80));
    let (client, server, _) = visit(&site, &listener, (host, 8080).into());
    site.lab.ok(&["port", "add", "c", "8081:80"]);
    site.lab.ok(&["port", "rm", "c", "8080"]);
    exchange(&client, &server, 1 << 20);
    // A loopback client, whose address the container cannot see, still gets its reply.
    site.lab.ok(&["port", "add", "c", "5353:53/udp"]);
    let server = site.bind("c", (site.address("c", host), 53));
    let client = inside(&site.netns(), || UdpSocket::bind("127.0.0.1:0")).expect("there is a port");
    client.set_read_timeout(Some(DEADLINE)).expect("it is not zero");
    client.send_to(b"question", "127.0.0.1:5353").expect("it is sent");
    let mut buffer = [0; 16];
    let (_, from) = server.recv_from(&mut buffer).expect("it arrives");
    site.lab.ok(&["port", "add", "c", "8082:82"]);
    server.send_to(b"answer", from).expect("it is sent");
    assert_eq!(client.recv(&mut buffer).expect("it arrives"), b"answer".len());
    let refused = site.outside.dial((host, 8080).into()).expect_err("the port is closed");
    assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
    let (client, server, _) = visit(&site, &listener, (host, 8081).into());
    exchange(&client, &server, 1 << 20);
}
