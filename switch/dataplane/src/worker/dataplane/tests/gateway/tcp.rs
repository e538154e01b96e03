//! Tests of TCP between a container and external hosts.

use std::net::Shutdown;

use nix::sys::resource::{Resource, getrlimit, setrlimit};

use vswitch_gateway::Listener;

use super::*;

with_each_engine!(
    data_arrives_whole_in_both_directions,
    a_container_without_offloads_does_as_well,
    an_older_kernel_does_as_well,
    many_connections_come_and_go_at_once,
    closed_connections_make_room,
    a_refused_connection_is_refused,
    receivers_that_pause_get_everything,
    a_published_port_shows_its_clients_address,
    a_published_port_without_a_server_refuses,
);

fn listen(ns: &NetNs, ip: &str) -> TcpListener {
    let address = SocketAddr::new(ip.parse().unwrap(), 0);
    ns.run(|| TcpListener::bind(address)).unwrap().unwrap()
}

/// Connects a client in a namespace to a server.
fn connect(ns: &NetNs, server: &TcpListener) -> (TcpStream, TcpStream) {
    let address = server.local_addr().unwrap();
    let client = ns.run(|| TcpStream::connect_timeout(&address, DEADLINE)).unwrap().unwrap();
    (client, server.accept().unwrap().0)
}

/// Sends `chunks` of 64 KiB in both directions concurrently, and then shuts down each direction.
fn exchange(a: TcpStream, b: TcpStream, chunks: usize) {
    let send = |mut socket: &TcpStream, seed| {
        let (mut pattern, mut chunk) = (Pattern(seed), vec![0; CHUNK_BYTES]);
        for _ in 0..chunks {
            pattern.fill(&mut chunk);
            socket.write_all(&chunk).unwrap();
        }
        socket.shutdown(Shutdown::Write).unwrap();
    };
    let receive = |mut socket: &TcpStream, seed| {
        let (mut pattern, mut expected, mut chunk) =
            (Pattern(seed), vec![0; CHUNK_BYTES], vec![0; CHUNK_BYTES]);
        for n in 0..chunks {
            pattern.fill(&mut expected);
            socket.read_exact(&mut chunk).unwrap();
            assert!(chunk == expected, "chunk {n} of {seed} differs");
        }
        assert_eq!(socket.read(&mut chunk).unwrap(), 0, "more than was sent");
    };
    for socket in [&a, &b] {
        socket.set_read_timeout(Some(DEADLINE)).unwrap();
        socket.set_write_timeout(Some(DEADLINE)).unwrap();
    }
    thread::scope(|scope| {
        let (a, b) = (&a, &b);
        scope.spawn(move || send(a, 1));
        scope.spawn(move || send(b, 2));
        scope.spawn(move || receive(a, 2));
        receive(b, 1);
    });
}

fn data_arrives_whole_in_both_directions(engine: EngineKind) {
    let world = World::new(engine);
    for family in FAMILIES {
        // Test a server on the same host, where nothing limits the speed, and a server behind a router.
        for (ns, ip) in [(&world.host, family.host), (&world.remote, family.remote)] {
            let (client, accepted) = connect(&world.container, &listen(ns, ip));
            assert_eq!(accepted.peer_addr().unwrap().ip(), family.host.parse::<IpAddr>().unwrap());
            exchange(client, accepted, 160);
        }
    }
    let counters = world.dataplane.port_counters(PortId(PORT)).unwrap();
    assert!(counters.rx_bytes / counters.rx_frames > 3000, "segments came one by one: {counters:?}");
}

fn a_container_without_offloads_does_as_well(engine: EngineKind) {
    let offloads = Offloads { no_csum: true, ..Offloads::default() };
    let world = World::with(engine, TapConfig { offloads, ..TapConfig::default() });
    for family in FAMILIES {
        let (client, accepted) = connect(&world.container, &listen(&world.remote, family.remote));
        exchange(client, accepted, 32);
    }
}

/// Linux before 6.9 does not support a peek offset on TCP sockets.
fn an_older_kernel_does_as_well(engine: EngineKind) {
    vswitch_sys::tcp::lack_offsets();
    data_arrives_whole_in_both_directions(engine);
}

fn many_connections_come_and_go_at_once(engine: EngineKind) {
    let world = World::new(engine);
    let server = listen(&world.remote, FAMILIES[0].remote);
    for _ in 0..4 {
        let pairs: Vec<_> = (0..50).map(|_| connect(&world.container, &server)).collect();
        thread::scope(|scope| {
            for (client, accepted) in pairs {
                scope.spawn(|| exchange(client, accepted, 2));
            }
        });
    }
    eventually("flows are left", || world.dataplane.flows().unwrap().is_empty());
}

/// A closed flow is kept for a while, in case the container retransmits its last segment.
fn closed_connections_make_room(engine: EngineKind) {
    // Each of the two workers may use a quarter of the descriptor limit, and the container may use half of a worker's share.
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, 800, hard).unwrap();
    let world = World::new(engine);
    let server = listen(&world.remote, FAMILIES[0].remote);
    for _ in 0..300 {
        let (mut client, mut accepted) = connect(&world.container, &server);
        client.shutdown(Shutdown::Write).unwrap();
        assert_eq!(accepted.read(&mut [0]).unwrap(), 0);
        drop(accepted);
        assert_eq!(client.read(&mut [0]).unwrap(), 0);
    }
    assert_eq!(world.dataplane.totals().dropped(DropReason::EgressFlows), 0);
}

fn a_refused_connection_is_refused(engine: EngineKind) {
    let world = World::new(engine);
    for family in FAMILIES {
        let closed = listen(&world.remote, family.remote).local_addr().unwrap();
        let refused = world.container.run(|| TcpStream::connect_timeout(&closed, DEADLINE)).unwrap();
        assert_eq!(refused.unwrap_err().kind(), ErrorKind::ConnectionRefused);
        // This address is unused in the router's network.
        let nobody = family.remote_too.replace("10", "77");
        let nobody = SocketAddr::new(nobody.parse().unwrap(), 80);
        let refused = world.container.run(|| TcpStream::connect_timeout(&nobody, DEADLINE)).unwrap();
        assert_eq!(refused.unwrap_err().kind(), ErrorKind::HostUnreachable);
    }
}

/// When a receiver stops reading, the sender's window closes and no data is lost. This holds in both directions.
fn receivers_that_pause_get_everything(engine: EngineKind) {
    let world = World::new(engine);
    let (client, accepted) = connect(&world.container, &listen(&world.remote, FAMILIES[0].remote));
    for (mut sender, mut receiver) in [(&client, &accepted), (&accepted, &client)] {
        let (mut pattern, mut chunk, mut sent) = (Pattern(3), vec![0; CHUNK_BYTES], Vec::new());
        // Write until all buffers between the two ends are full.
        sender.set_write_timeout(Some(Duration::from_secs(1))).unwrap();
        loop {
            pattern.fill(&mut chunk);
            match sender.write(&chunk) {
                Ok(written) => sent.extend_from_slice(&chunk[..written]),
                Err(e) => break assert_eq!(e.kind(), ErrorKind::WouldBlock),
            }
        }
        let mut received = vec![0; sent.len()];
        receiver.set_read_timeout(Some(DEADLINE)).unwrap();
        receiver.read_exact(&mut received).unwrap();
        assert!(received == sent, "{} bytes differ", sent.len());
    }
    exchange(client, accepted, 32);
}

/// Publishes a host port for both IPv4 and IPv6, and returns its number.
fn publish(world: &World, container_port: u16) -> u16 {
    let listener = listen(&world.host, "::");
    let port = listener.local_addr().unwrap().port();
    let publication = Publication { listener: Listener::Tcp(listener), container_port };
    world.dataplane.publish_ports(PortId(PORT), vec![publication]).unwrap();
    port
}

fn a_published_port_shows_its_clients_address(engine: EngineKind) {
    let world = World::new(engine);
    let port = publish(&world, 80);
    for family in FAMILIES {
        let address = SocketAddr::new(family.container.parse().unwrap(), 80);
        let server = world.container.run(|| TcpListener::bind(address)).unwrap().unwrap();
        let from = |ns: &NetNs, to: &str| {
            let to = SocketAddr::new(to.parse().unwrap(), port);
            let client = ns.run(|| TcpStream::connect_timeout(&to, DEADLINE)).unwrap().unwrap();
            (client, server.accept().unwrap())
        };
        let (client, (accepted, seen)) = from(&world.remote, family.host);
        assert_eq!(seen, client.local_addr().unwrap());
        exchange(client, accepted, 32);
        // Connect from the host itself, through its external address and through the loopback interface.
        let (client, (accepted, seen)) = from(&world.host, family.host);
        assert_eq!(seen, client.local_addr().unwrap());
        exchange(client, accepted, 32);
        let (client, (accepted, seen)) = from(&world.host, family.loopback);
        assert_eq!(seen.ip(), family.gateway.parse::<IpAddr>().unwrap());
        exchange(client, accepted, 32);
    }
    world.dataplane.publish_ports(PortId(PORT), Vec::new()).unwrap();
    let free = SocketAddr::new("::".parse().unwrap(), port);
    eventually("the port is not free", || world.host.run(|| TcpListener::bind(free)).unwrap().is_ok());
}

fn a_published_port_without_a_server_refuses(engine: EngineKind) {
    let world = World::new(engine);
    let to = SocketAddr::new(FAMILIES[0].host.parse().unwrap(), publish(&world, 80));
    // The host may reset the connection before the client has noticed that it is open.
    let connected = world.remote.run(|| TcpStream::connect_timeout(&to, DEADLINE)).unwrap();
    let read = connected.and_then(|mut client| {
        client.set_read_timeout(Some(DEADLINE))?;
        client.read(&mut [0])
    });
    // Without the privileges for eBPF, the host accepts the client before the container can refuse it.
    let is_probed = vswitch_fastpath::first_packets::HeldSyns::open().is_ok();
    let expected = if is_probed { ErrorKind::ConnectionRefused } else { ErrorKind::ConnectionReset };
    assert_eq!(read.unwrap_err().kind(), expected);
}
