//! Tests of DNS queries that the gateway forwards to upstream servers.

use std::collections::BTreeSet;

use super::*;

/// Builds a DNS query for the address of a name.
fn query(id: u16, name: &str) -> Vec<u8> {
    let mut query = [&id.to_be_bytes()[..], &[1, 0, 0, 1, 0, 0, 0, 0, 0, 0, name.len() as u8]].concat();
    query.extend(name.as_bytes());
    query.extend(b"\x07example\0\0\x01\0\x01");
    query
}

/// Builds the response to a query, with one address.
fn response(query: &[u8], address: [u8; 4]) -> Vec<u8> {
    let mut response = [query, &[0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4], &address].concat();
    (response[2], response[3], response[7]) = (0x81, 0x80, 1);
    response
}

/// Opens a socket that acts as a DNS server on this host. The test sends each response explicitly.
fn server() -> UdpSocket {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    socket.set_read_timeout(Some(DEADLINE)).unwrap();
    socket
}

fn receive(socket: &UdpSocket) -> (Vec<u8>, SocketAddr) {
    let mut message = [0; 2000];
    let (bytes, from) = socket.recv_from(&mut message).unwrap();
    (message[..bytes].to_vec(), from)
}

/// A container's DNS client socket, whose queries are forwarded to the given servers.
struct Asker {
    socket: UdpSocket,
    namespace: NetNs,
    rig: Rig,
}

impl Asker {
    fn new(engine: EngineKind, servers: &[&UdpSocket]) -> Asker {
        let rig = Rig::new(engine, 1);
        let mut tables = tables(&[1]);
        // Outbound packets must come from the container's registered address.
        tables.ports.get_mut(&PortId(1)).unwrap().ipv4 = Some(ip(1));
        rig.dataplane.publish(tables);
        let servers: Vec<SocketAddr> = servers.iter().map(|server| server.local_addr().unwrap()).collect();
        rig.dataplane.set_name_servers(servers);
        let namespace = rig.host(1, TapConfig::default());
        let socket = namespace.run(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap()).unwrap();
        socket.connect((GATEWAY, 53)).unwrap();
        socket.set_read_timeout(Some(DEADLINE)).unwrap();
        Asker { socket, namespace, rig }
    }

    fn ask(&self, id: u16, name: &str) {
        self.socket.send(&query(id, name)).unwrap();
    }
}

pub(super) fn names_that_other_servers_know(engine: EngineKind) {
    let server = server();
    let asker = Asker::new(engine, &[&server]);
    asker.ask(7, "WWW");
    let (asked, from) = receive(&server);
    assert_eq!(asked[2..], query(0, "www")[2..]);
    // A response with the wrong ID or from the wrong sender is ignored.
    let mut other = response(&asked, [192, 0, 2, 1]);
    other[0] ^= 1;
    server.send_to(&other, from).unwrap();
    self::server().send_to(&response(&asked, [192, 0, 2, 2]), from).unwrap();
    server.send_to(&response(&asked, [192, 0, 2, 3]), from).unwrap();
    assert_eq!(receive(&asker.socket).0, response(&query(7, "WWW"), [192, 0, 2, 3]));
    // Responses from a server on this host are not cached, because that server has its own cache and knows when it is stale.
    asker.ask(8, "www");
    let (asked, from) = receive(&server);
    server.send_to(&response(&asked, [192, 0, 2, 4]), from).unwrap();
    assert_eq!(receive(&asker.socket).0, response(&query(8, "www"), [192, 0, 2, 4]));
}

pub(super) fn servers_that_do_not_answer(engine: EngineKind) {
    let (first, second) = (server(), server());
    let asker = Asker::new(engine, &[&first, &second]);
    let addresses = vec![first.local_addr().unwrap(), second.local_addr().unwrap()];
    // The second server responds long before the first.
    asker.ask(1, "one");
    let (asked, from) = receive(&second);
    let mut denial = asked.clone();
    (denial[2], denial[3]) = (0x81, 0x83);
    second.send_to(&denial, from).unwrap();
    let (asked, from) = receive(&first);
    first.send_to(&response(&asked, [192, 0, 2, 1]), from).unwrap();
    assert_eq!(receive(&asker.socket).0, response(&query(1, "one"), [192, 0, 2, 1]));
    // The first server stays silent for the whole timeout.
    let timeout = Duration::from_millis(400);
    asker.rig.dataplane.set_name_servers(Servers { timeout, ..addresses.clone().into() });
    asker.ask(2, "two");
    let (asked, from) = receive(&second);
    second.send_to(&response(&asked, [192, 0, 2, 2]), from).unwrap();
    assert_eq!(receive(&asker.socket).0, response(&query(2, "two"), [192, 0, 2, 2]));
    // No server listens at the first address.
    drop(first);
    asker.rig.dataplane.set_name_servers(addresses.clone());
    asker.ask(3, "six");
    let (asked, from) = receive(&second);
    second.send_to(&response(&asked, [192, 0, 2, 3]), from).unwrap();
    assert_eq!(receive(&asker.socket).0, response(&query(3, "six"), [192, 0, 2, 3]));

    drop(second);
    asker.ask(4, "ten");
    let told = receive(&asker.socket).0;
    assert_eq!((told[1], told[3] & 0xf), (4, 2), "a failure of the server");
}

/// Reads one DNS message from a TCP stream.
fn read(stream: &mut TcpStream) -> Vec<u8> {
    let mut length = [0; 2];
    stream.read_exact(&mut length).unwrap();
    let mut message = vec![0; u16::from_be_bytes(length).into()];
    stream.read_exact(&mut message).unwrap();
    message
}

fn write(stream: &mut TcpStream, message: &[u8]) {
    stream.write_all(&[&(message.len() as u16).to_be_bytes(), message].concat()).unwrap();
}

pub(super) fn queries_over_tcp(engine: EngineKind) {
    const RECORDS: usize = 300;
    // Another program may already use the same port number for TCP.
    let pair = || {
        let server = server();
        Some((TcpListener::bind(server.local_addr().unwrap()).ok()?, server))
    };
    let (listener, server) = std::iter::repeat_with(pair).flatten().next().unwrap();
    let asker = Asker::new(engine, &[&server]);
    let mut stream = asker.namespace.run(|| TcpStream::connect((GATEWAY, 53)).unwrap()).unwrap();
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    write(&mut stream, &query(1, "big"));
    let (mut asked, from) = receive(&server);
    asked[2] = 0x83;
    server.send_to(&asked, from).unwrap();
    // The gateway requests the full response over TCP.
    let (mut transfer, _) = listener.accept().unwrap();
    transfer.set_read_timeout(Some(DEADLINE)).unwrap();
    let asked = read(&mut transfer);
    let one = response(&asked, [192, 0, 2, 1]);
    let mut many = [&asked[..], &one[asked.len()..].repeat(RECORDS)].concat();
    many[2..8].copy_from_slice(&[0x81, 0x80, 0, 1, (RECORDS >> 8) as u8, RECORDS as u8]);
    write(&mut transfer, &many);
    let told = read(&mut stream);
    assert_eq!((&told[..2], &told[2..]), (&[0, 1][..], &many[2..]));

    // The connection serves further queries, even after the container has closed its sending side.
    write(&mut stream, &query(2, "small"));
    stream.shutdown(std::net::Shutdown::Write).unwrap();
    let (asked, from) = receive(&server);
    server.send_to(&response(&asked, [192, 0, 2, 2]), from).unwrap();
    assert_eq!(read(&mut stream), response(&query(2, "small"), [192, 0, 2, 2]));
    assert_eq!(stream.read(&mut [0]).unwrap(), 0);
}

pub(super) fn a_thousand_queries_at_once(engine: EngineKind) {
    vswitch_needs::Need::Root.require();
    const COUNT: u16 = 1000;
    // Each query needs a socket. vswitchd raises the usual limit of 1,024 in the same way.
    vswitch_sys::limits::raise_descriptors(None);
    let server = server();
    // Make the buffers in both directions large enough for all messages.
    setsockopt(&server, RcvBufForce, &(4 << 20)).unwrap();
    let asker = Asker::new(engine, &[&server]);
    setsockopt(&asker.socket, RcvBufForce, &(4 << 20)).unwrap();
    let (ports, answers) = thread::scope(|scope| {
        let serving = scope.spawn(|| {
            let (mut ports, mut names) = (BTreeSet::new(), BTreeSet::new());
            while names.len() < COUNT.into() {
                let (asked, from) = receive(&server);
                ports.insert(from.port());
                server.send_to(&response(&asked, [192, 0, 2, 1]), from).unwrap();
                names.insert(asked[13..17].to_vec());
            }
            ports.len()
        });
        (0..COUNT).for_each(|id| asker.ask(id, &format!("{id:04}")));
        let answers: BTreeSet<_> = (0..COUNT).map(|_| receive(&asker.socket).0[..2].to_vec()).collect();
        (serving.join().unwrap(), answers.len())
    });
    assert_eq!(answers, usize::from(COUNT));
    assert!(ports > usize::from(COUNT) * 9 / 10, "{ports} different ports");
}
