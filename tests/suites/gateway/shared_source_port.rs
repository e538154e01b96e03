//! A client that uses one source port for a published port on several nodes, as load balancers do.
//!
//! Each client runs twice: against servers on the nodes' own sockets, and against one container behind a port with `mode=cluster`.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::PathBuf;

use rustix::net::sockopt;
use vswitch_tests::Outside;
use vswitch_tests::netns::inside;
use vswitch_tests::outside::{SERVER, address};
use vswitch_tests::wait::{DEADLINE, wait_until};

use super::site::{cluster, connect_from, exchange, patient, reset, wait_for_addresses};

const NODES: usize = 3;

/// Port of the servers on the nodes themselves, and the published port.
const OWN: u16 = 9090;
const PUBLISHED: u16 = 8080;

/// A service that is reachable on the same port of every node, over one IP version.
struct Service<'a> {
    outside: &'a Outside,
    client: IpAddr,
    addresses: Vec<SocketAddr>,
    /// The server sockets: either one pair for all nodes, or one pair per node.
    servers: Vec<(TcpListener, UdpSocket)>,
}

fn open_server(netns: PathBuf, at: SocketAddr) -> (TcpListener, UdpSocket) {
    let (tcp, udp) = inside(&netns, || (TcpListener::bind(at), UdpSocket::bind(at)));
    let (tcp, udp) = (tcp.expect("the port is free"), udp.expect("the port is free"));
    sockopt::set_socket_timeout(&tcp, sockopt::Timeout::Recv, Some(DEADLINE)).expect("it is a socket");
    udp.set_read_timeout(Some(DEADLINE)).expect("it is not zero");
    (tcp, udp)
}

impl Service<'_> {
    fn server(&self, node: usize) -> &(TcpListener, UdpSocket) {
        &self.servers[node % self.servers.len()]
    }

    /// Connects from a given port, and returns the client's end, the server's end, and the port that the server sees.
    fn connect(&self, from_port: u16, node: usize) -> (TcpStream, TcpStream, u16) {
        let to = self.addresses[node];
        let client = connect_from(&self.outside.netns(), SocketAddr::new(self.client, from_port), to);
        let (server, seen) =
            self.server(node).0.accept().unwrap_or_else(|e| panic!("from {from_port} to {to}: {e}"));
        assert_eq!(seen.ip(), self.client, "the server sees the client's address");
        (client, patient(server), seen.port())
    }

    fn connect_to_all_at_once(&self, from_port: u16, order: [usize; NODES]) {
        let connections = order.map(|node| self.connect(from_port, node));
        assert_eq!(connections[0].2, from_port, "the first connection keeps its port");
        for (client, server, _) in &connections {
            exchange(client, server, 512 << 10);
        }
    }

    fn connect_in_turn(&self, from_port: u16) {
        for round in 0..30_u8 {
            let (mut client, mut server, _) = self.connect(from_port, usize::from(round) % NODES);
            server.write_all(&[round]).expect("it is connected");
            let mut answer = [0];
            client.read_exact(&mut answer).expect("the answer arrives");
            assert_eq!(answer, [round]);
            reset(client);
            assert!(server.read(&mut [0]).is_err(), "the reset arrives");
        }
    }

    /// Sends a datagram to every node before reading any reply. Each reply must come from the node that was queried.
    fn ask_all(&self, order: [usize; NODES], bytes: usize) {
        let client = self.outside.bind((self.client, 0));
        client.set_read_timeout(Some(DEADLINE)).expect("it is not zero");
        let mut buffer = vec![0; bytes + 1];
        let senders = order.map(|node| {
            client.send_to(&vec![node as u8; bytes], self.addresses[node]).expect("it is sent");
            let (length, seen) = self.server(node).1.recv_from(&mut buffer).expect("it arrives");
            assert_eq!((length, seen.ip()), (bytes, self.client));
            (node, seen)
        });
        for (node, seen) in senders {
            self.server(node).1.send_to(&vec![node as u8; bytes], seen).expect("it is sent");
            assert_eq!(client.recv_from(&mut buffer).expect("it arrives"), (bytes, self.addresses[node]));
        }
    }
}

#[test]
fn one_source_port_reaches_a_published_port_on_every_node() {
    let (outside, cluster) = cluster(NODES);
    let lab = &cluster.labs[0];
    let [tcp, udp] =
        ["tcp", "udp"].map(|name| format!("published={PUBLISHED},target=80,protocol={name},mode=cluster"));
    lab.run_idle("web", &["--net=net", "-p", &tcp, "-p", &udp]);
    wait_for_addresses(lab, "web");
    for node in &cluster.labs {
        let sockets = || node.sh(&format!("ss -Hlntu sport = {PUBLISHED}")).lines().count();
        wait_until("the node publishes the port", sockets, |count| *count == 4);
    }
    let settings = lab.endpoint("web", "net");
    for (version, container) in [settings.ip_address, settings.global_ipv6_address].iter().enumerate() {
        let at = |node: usize, port| SocketAddr::new(address(node as u8)[version], port);
        let own = |node: usize| open_server(cluster.labs[node].path("/proc/1/ns/net"), at(node, OWN));
        let in_container = open_server(lab.netns("web"), SocketAddr::new(container.parse().unwrap(), 80));
        for (port, servers) in [(OWN, (0..NODES).map(own).collect()), (PUBLISHED, vec![in_container])] {
            let addresses = (0..NODES).map(|node| at(node, port)).collect();
            let service = Service { outside: &outside, client: SERVER[version], addresses, servers };
            // Vary the order, so that the container's own node comes first, last and in the middle.
            for (from_port, order) in (20_000..).zip([[0, 1, 2], [1, 2, 0], [2, 0, 1]]) {
                service.connect_to_all_at_once(from_port, order);
                service.ask_all(order, 100);
                service.ask_all(order, 4000);
            }
            service.connect_in_turn(20_100);
        }
    }
}
