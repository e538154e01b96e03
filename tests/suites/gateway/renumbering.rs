//! Flows of a host that gets another IPv4 address or IPv6 prefix.

vswitch_needs::needs!(Root);

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::ensure;
use vswitch_tests::outside::{SERVER, address};
use vswitch_tests::pattern::Pattern;
use vswitch_tests::process::Process;
use vswitch_tests::wait::{DEADLINE, eventually, wait_until};

use super::datagrams::any;
use super::in_kernel::{self, flows};
use super::site::{Site, exchange, patient, receive_all};

/// The addresses that replace the host's first ones.
const NEW: [&str; 2] = ["198.51.100.99", "2001:db8:3::99"];

fn new_addresses() -> [IpAddr; 2] {
    NEW.map(|text| text.parse().unwrap())
}

/// Gives the host the [`NEW`] addresses, and makes it prefer them.
fn add_new_addresses(site: &Site) {
    site.outside.router().sh("ip address add 2001:db8:3::1/64 dev lan nodad");
    site.lab.sh(&format!(
        "echo 1 >/proc/sys/net/ipv4/conf/w0/promote_secondaries
         ip address add {0}/24 dev w0
         ip address add {1}/64 dev w0 nodad
         ip route replace default via 198.51.100.1 src {0}
         ip -6 route replace default via 2001:db8:3::1 src {1}",
        NEW[0], NEW[1]
    ));
}

/// A socket on a container's published port, which sends to a server as a WireGuard client does.
struct Tunnel {
    client: UdpSocket,
    server: UdpSocket,
}

impl Tunnel {
    fn open(site: &Site, port: u16, server: IpAddr) -> Tunnel {
        let client = site.bind("vpn", (site.address("vpn", server), port));
        let server = site.outside.bind((server, 0));
        server.set_read_timeout(Some(DEADLINE)).unwrap();
        client.connect(server.local_addr().unwrap()).unwrap();
        Tunnel { client, server }
    }

    /// Sends a datagram to the server, and returns the source address with which it arrives.
    fn send(&self) -> anyhow::Result<SocketAddr> {
        self.client.send(b"?")?;
        Ok(self.server.recv_from(&mut [0])?.1)
    }

    /// Like [`Tunnel::send`], but the server replies.
    fn exchange(&self) -> anyhow::Result<SocketAddr> {
        let source = self.send()?;
        self.server.send_to(b"!", source)?;
        self.client.recv(&mut [0])?;
        Ok(source)
    }

    fn allow_losses(&self) {
        for socket in [&self.client, &self.server] {
            socket.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
        }
    }
}

#[test]
fn a_proxied_udp_port_sends_from_the_hosts_new_address() {
    let mut site = Site::with(&["--gateway=sockets"]);
    site.lab.sh("ip address add 198.51.100.77/24 dev w0");
    site.run(
        "vpn",
        &["--net=net", "-p=51820:51820/udp", "-p=51821:51821/udp", "-p=198.51.100.77:51822:51822/udp"],
    );
    let tunnels = SERVER.map(|server| Tunnel::open(&site, 51820, server));
    let idle_tunnels = SERVER.map(|server| Tunnel::open(&site, 51821, server));
    let bound = Tunnel::open(&site, 51822, SERVER[0]);
    let sources = |tunnels: &[Tunnel; 2]| tunnels.each_ref().map(|tunnel| tunnel.exchange().unwrap());
    let at = |addresses: [IpAddr; 2], port| addresses.map(|ip| SocketAddr::new(ip, port));
    assert_eq!(sources(&tunnels), at(address(0), 51820));
    assert_eq!(sources(&idle_tunnels), at(address(0), 51821));
    assert_eq!(bound.exchange().unwrap().to_string(), "198.51.100.77:51822");

    // The servers know the old addresses, so these stay in use for as long as they exist.
    add_new_addresses(&site);
    assert_eq!(sources(&tunnels), at(address(0), 51820));

    let [old_ipv4, old_ipv6] = address(0);
    site.lab.sh(&format!("ip address del {old_ipv4}/24 dev w0; ip address del {old_ipv6}/64 dev w0"));
    assert_eq!(sources(&tunnels), at(new_addresses(), 51820));
    assert_eq!(bound.exchange().unwrap().to_string(), "198.51.100.77:51822");

    // The saved clients of the idle port still have the old addresses. With this setting, IPv6 would send from them without an error.
    site.lab.term();
    site.lab.sh("echo 1 >/proc/sys/net/ipv6/ip_nonlocal_bind; echo 1 >/proc/sys/net/ipv4/ip_nonlocal_bind");
    site.lab.start();
    assert_eq!(sources(&idle_tunnels), at(new_addresses(), 51821));

    a_client_of_a_new_address_is_answered_from_it(&site);
}

/// The daemon may not have noticed the address yet, as just after a failover.
fn a_client_of_a_new_address_is_answered_from_it(site: &Site) {
    let client = site.outside.bind(any(SERVER[0]));
    client.set_read_timeout(Some(DEADLINE)).unwrap();
    site.run("dns", &["--net=net", "-p=5353:5353/udp"]);
    let server = site.bind("dns", (site.address("dns", SERVER[0]), 5353));

    site.lab.sh("ip address add 198.51.100.78/24 dev w0");
    client.send_to(b"?", "198.51.100.78:5353").unwrap();
    server.send_to(b"!", server.recv_from(&mut [0]).unwrap().1).unwrap();
    assert_eq!(client.recv_from(&mut [0]).unwrap().1.to_string(), "198.51.100.78:5353");
}

#[test]
fn offloaded_udp_flows_and_pings_follow_the_hosts_new_address() {
    let site = in_kernel::site();
    site.run("vpn", &["--net=net", "-p=51820:51820/udp", "-p=51821:51821/udp"]);
    // The last two ports are not published.
    let tunnels =
        [0, 1, 2, 3].map(|index| Tunnel::open(&site, 51820 + index, SERVER[usize::from(index % 2)]));
    tunnels.iter().for_each(Tunnel::allow_losses);
    let wait_until_offloaded = |addresses: [IpAddr; 4]| {
        eventually(&format!("all flows are offloaded with the addresses {addresses:?}"), || {
            for (tunnel, address) in tunnels.iter().zip(&addresses).cycle().take(80) {
                let source = tunnel.exchange()?;
                ensure!(source.ip() == *address, "{source}");
            }
            let offloaded =
                flows(&site).into_iter().filter(|flow| flow.protocol == "udp" && flow.path == "kernel");
            ensure!(offloaded.count() == tunnels.len());
            Ok(())
        });
    };
    let netns = format!("--net=/proc/{}/ns/net", site.lab.inspect("vpn").state.pid);
    let pings = SERVER.map(|server| {
        Process::spawn(&site.lab, &["nsenter", &netns, "busybox", "ping", "-i", "0.1", &server.to_string()])
    });
    let replies = |ping: &Process| ping.output().matches("bytes from").count();
    let [old_ipv4, old_ipv6] = address(0);
    let [new_ipv4, new_ipv6] = new_addresses();
    wait_until_offloaded([old_ipv4, old_ipv6, old_ipv4, old_ipv6]);
    pings.iter().for_each(|ping| ping.wait_for("bytes from"));

    add_new_addresses(&site);
    wait_until_offloaded([old_ipv4, old_ipv6, new_ipv4, new_ipv6]);

    // No route of the offloaded flow changes, only its address disappears.
    site.lab.sh(&format!("ip address del {old_ipv6}/64 dev w0"));
    wait_until_offloaded([old_ipv4, new_ipv6, new_ipv4, new_ipv6]);
    site.lab.sh(&format!("ip address del {old_ipv4}/24 dev w0"));
    wait_until_offloaded([new_ipv4, new_ipv6, new_ipv4, new_ipv6]);
    for ping in &pings {
        let before = replies(ping);
        wait_until("the ping gets replies again", || replies(ping), |count| *count > before);
    }
}

#[test]
fn a_lost_address_resets_only_the_proxied_connections_that_linux_would_lose() {
    const DOWNLOAD_BYTES: usize = 50_000;

    let site = Site::with(&["--gateway=sockets"]);
    site.run("c", &["--net=net", "-p=8080:80"]);
    site.lab.exec_ok("c", &["sh", "-c", "echo 4096 4096 4096 >/proc/sys/net/ipv4/tcp_rmem"]);
    site.outside.distant().sh("ip address add 10.99.0.1/32 dev lo");
    site.outside.router().sh(&format!("ip route add 10.99.0.1 via {}", SERVER[0]));

    let (mut used, _used_server) = site.pair("c", SERVER[0]);
    let idle = site.pair("c", SERVER[0]);
    let private = site.pair("c", [10, 99, 0, 1].into());
    let listener = site.listen("c", (site.address("c", SERVER[0]), 80));
    let client = patient(site.outside.dial((address(0)[0], 8080).into()).unwrap());
    let inbound = (patient(listener.accept().unwrap().0), client);

    // Most of this stream waits in the host's socket.
    let (download, mut sender) = site.pair("c", SERVER[0]);
    Pattern(1).send(&mut sender, DOWNLOAD_BYTES).unwrap();
    sender.shutdown(Shutdown::Write).unwrap();
    wait_until("the host has it all", || vswitch_sys::tcp::is_acknowledged(&sender).unwrap(), |has| *has);

    let old = address(0)[0];
    add_new_addresses(&site);
    site.lab.sh(&format!("ip address del {old}/24 dev w0"));
    let send = |mut stream: &TcpStream| stream.write_all(b"?").unwrap();
    send(&private.0);
    send(&inbound.0);
    send(&used);
    assert_eq!(used.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    receive_all(&download, 1, DOWNLOAD_BYTES);

    site.lab.sh(&format!("ip address add {old}/24 dev w0"));
    for mut peer in [&private.1, &inbound.1] {
        peer.read_exact(&mut [0]).unwrap();
    }
    for (inner, outer) in [&idle, &private, &inbound] {
        exchange(inner, outer, 1000);
    }
}
