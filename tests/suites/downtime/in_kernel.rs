//! Traffic of a daemon that runs as root, while that daemon is stopped.

vswitch_needs::needs!(Root);

use std::fs;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::Duration;

use vswitch_tests::endpoint::Endpoint;
use vswitch_tests::lan::{Lan, ROUTER, netns};
use vswitch_tests::netns::inside;
use vswitch_tests::outside::SERVER;
use vswitch_tests::wait::wait_until;

use crate::combination::probes::resolve;
use crate::gateway::in_kernel::{flows, path_to, site};
use crate::gateway::site::{GATEWAY, Site, patient};

/// Time after which a packet counts as lost.
const LOST: Duration = Duration::from_millis(500);

/// Two UDP sockets, of which the server answers each datagram of the client.
struct Echo {
    client: UdpSocket,
    server: UdpSocket,
    destination: SocketAddr,
    sent: AtomicU32,
}

impl Echo {
    fn new(client: UdpSocket, server: UdpSocket) -> Echo {
        client.set_read_timeout(Some(LOST)).unwrap();
        server.set_read_timeout(Some(LOST)).unwrap();
        let destination = server.local_addr().unwrap();
        Echo { client, server, destination, sent: AtomicU32::new(0) }
    }

    /// Starts two containers, and connects them.
    fn between(site: &Site, network: &str, names: [&str; 2]) -> Echo {
        let [client, server] = names.map(|name| Endpoint::run(&site.lab, name, network).udp(false));
        Echo::new(client, server)
    }

    fn to_outside(site: &Site, container: &str) -> Echo {
        Echo::new(site.bind(container, (Ipv4Addr::UNSPECIFIED, 0)), site.outside.bind((SERVER[0], 0)))
    }

    fn works(&self) -> bool {
        let number = self.sent.fetch_add(1, Ordering::Relaxed).to_be_bytes();
        let exchange = || {
            self.client.send_to(&number, self.destination)?;
            let client = receive(&self.server, number)?;
            self.server.send_to(&number, client)?;
            receive(&self.client, number)
        };
        exchange().is_ok()
    }

    fn wait_until_works(&self, what: &str) {
        wait_until(&format!("{what} works"), || self.works(), |works| *works);
    }

    /// Returns whether several datagrams in a row are lost.
    fn has_stopped(&self) -> bool {
        (0..3).all(|_| !self.works())
    }
}

/// Waits for the datagram with this number, and returns its sender. Earlier datagrams that arrive late are skipped.
fn receive(socket: &UdpSocket, number: [u8; 4]) -> io::Result<SocketAddr> {
    loop {
        let mut received = [0; 4];
        let (_, sender) = socket.recv_from(&mut received)?;
        if received == number {
            return Ok(sender);
        }
    }
}

/// Makes the ARP entries of a namespace expire after about a second instead of half a minute.
fn shorten_arp_timeout(netns: &Path) {
    inside(netns, || fs::write("/proc/sys/net/ipv4/neigh/eth0/base_reachable_time_ms", "1000")).unwrap();
}

fn send_byte(mut from: &TcpStream, mut to: &TcpStream) {
    from.write_all(b"?").unwrap();
    to.read_exact(&mut [0]).unwrap();
}

#[test]
fn traffic_in_userspace_pauses() {
    let mut site = Site::with(&["--gateway=sockets"]);
    site.lab.ok(&["network", "create", "-o", "vswitch.fastpath=off", "taps"]);
    let echoes = [
        ("a TAP", Echo::between(&site, "taps", ["a", "b"])),
        ("an impaired link", Echo::between(&site, "net", ["c", "d"])),
        ("proxied UDP", Echo::to_outside(&site, "d")),
    ];
    site.lab.ok(&["impair", "set", "c:net", "--delay=1ms"]);
    let container = site.lab.netns("d");
    let resolves =
        || resolve(&container, GATEWAY[0].parse().unwrap(), "c", false).is_ok_and(|all| !all.is_empty());

    echoes.iter().for_each(|(what, echo)| echo.wait_until_works(what));
    wait_until("DNS works", resolves, |works| *works);

    assert_eq!(site.lab.term(), 0);
    for (what, echo) in &echoes {
        assert!(!echo.works(), "{what}");
    }
    assert!(!resolves());

    site.lab.start();
    echoes.iter().for_each(|(what, echo)| echo.wait_until_works(what));
    wait_until("DNS works again", resolves, |works| *works);
}

#[test]
fn a_long_stop_ends_all_traffic_but_busy_tcp() {
    let mut site = site();
    let fast_udp = Echo::between(&site, "net", ["a", "b"]);
    let [client, server, uploader, downloader] =
        ["client", "server", "uploader", "downloader"].map(|name| Endpoint::run(&site.lab, name, "net"));
    for name in ["a", "b", "client", "server", "uploader", "downloader"] {
        shorten_arp_timeout(&site.lab.netns(name));
    }

    let offloaded_udp = Echo::to_outside(&site, "c");
    let is_offloaded = || {
        (0..20).for_each(|_| _ = offloaded_udp.works());
        flows(&site).iter().any(|flow| flow.protocol == "udp" && flow.path == "kernel")
    };
    wait_until("UDP is offloaded", is_offloaded, |is_offloaded| *is_offloaded);

    let (client, server) = client.connect(server, server.ip(false));
    let client = patient(client);
    let upload = site.pair(uploader.container, SERVER[0]);
    let download = site.pair(downloader.container, SERVER[0]);
    for (_, outer) in [&upload, &download] {
        assert_eq!(path_to(&site, outer.local_addr().unwrap()), "kernel");
    }
    download.0.set_read_timeout(Some(LOST)).unwrap();
    download.1.set_write_timeout(Some(LOST)).unwrap();
    let downloads = || {
        let mut block = vec![0; 16 << 10];
        (&download.1).write_all(&block).and_then(|()| (&download.0).read_exact(&mut block)).is_ok()
    };
    let use_busy_connections = || {
        send_byte(&client, &server);
        send_byte(&server, &client);
        send_byte(&upload.0, &upload.1);
    };
    fast_udp.wait_until_works("UDP on the fast path");

    assert_eq!(site.lab.term(), 0);
    fast_udp.wait_until_works("UDP on the fast path");
    wait_until("the download continues", downloads, |works| *works);

    thread::scope(|scope| {
        let stops = [
            scope.spawn(|| wait_until("UDP on the fast path stops", || fast_udp.has_stopped(), |has| *has)),
            scope.spawn(|| wait_until("offloaded UDP stops", || offloaded_udp.has_stopped(), |has| *has)),
            scope.spawn(|| wait_until("the download stalls", || (0..3).all(|_| !downloads()), |has| *has)),
        ];
        while !stops.iter().all(thread::ScopedJoinHandle::is_finished) {
            use_busy_connections();
            thread::sleep(Duration::from_millis(50));
        }
    });
    use_busy_connections();

    site.lab.start();
    fast_udp.wait_until_works("UDP on the fast path");
    offloaded_udp.wait_until_works("offloaded UDP");
    wait_until("the download resumes", downloads, |works| *works);
}

#[test]
fn traffic_from_a_lan_continues_briefly() {
    const GROUP: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 251);

    let mut lan = Lan::new();
    lan.add_host(&[]);
    let lab = lan.host(0);
    lab.ok(&["network", "create", "-d", "macvlan", "-o", "parent=u0", "lan"]);
    let container = Endpoint::run(lab, "a", "lan");
    let IpAddr::V4(address) = container.ip(false) else { panic!("it is an IPv4 address") };

    let on_router = || inside(&netns(lan.router()), || UdpSocket::bind((ROUTER, 0))).unwrap();
    let unicast = Echo::new(on_router(), container.udp(false));
    let multicast = Echo::new(on_router(), container.socket(|| UdpSocket::bind((GROUP, 5353))));
    multicast.server.join_multicast_v4(&GROUP, &address).unwrap();
    multicast.wait_until_works("multicast");
    unicast.wait_until_works("unicast");

    assert_eq!(lan.cluster.labs[0].term(), 0);
    unicast.wait_until_works("unicast");
    assert!(!multicast.works());
    wait_until("unicast stops", || unicast.has_stopped(), |has| *has);

    lan.cluster.labs[0].start();
    unicast.wait_until_works("unicast");
    multicast.wait_until_works("multicast");
}
