//! A LAN for networks with a parent interface: the bridge of a [`Cluster`], with dnsmasq as its router.

use std::io;
use std::net::{IpAddr, Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};

use vswitch_proto::id::MacAddr;

use crate::netns::inside;
use crate::process::Process;
use crate::wait::{DEADLINE, eventually, wait_until};
use crate::{Cluster, Host, Lab, cluster, pattern};

/// Address of the router, which is on the machine with the bridge.
pub const ROUTER: Ipv4Addr = Ipv4Addr::new(10, 8, 0, 254);

const LEASES: &str = "/tmp/leases";

/// Machines on one LAN. Each has the interface `u0` and a default route through the router.
pub struct Lan {
    server: Option<Process>,
    pub cluster: Cluster,
}

impl Lan {
    /// Creates the LAN without machines. Its DHCP server assigns 10.8.0.100 to 10.8.0.149.
    #[expect(clippy::new_without_default, reason = "a LAN is not a default value")]
    pub fn new() -> Lan {
        let mut lan = Lan::without_router();
        // A bridge without a fixed MAC address changes it when ports come and go.
        lan.router().sh(&format!(
            "ip link set bridge0 address 02:00:00:00:00:fe; ip address add {ROUTER}/24 dev bridge0
             ip address add fd08::fe/64 dev bridge0 nodad"
        ));
        lan.serve("10.8.0.100,10.8.0.149");
        lan
    }

    /// Creates only the bridge.
    pub fn without_router() -> Lan {
        Lan { server: None, cluster: Cluster::without_daemons() }
    }

    /// Adds a machine, and starts its daemon with these arguments.
    pub fn add_host(&mut self, arguments: &[&str]) {
        let index = self.cluster.labs.len();
        let host = self.plug(index);
        self.cluster.labs.push(cluster::daemon(host, index, arguments));
    }

    /// Connects a new machine without a daemon.
    pub fn plug(&self, index: usize) -> Host {
        let host = self.cluster.plug(index);
        host.sh(&format!("ip route add default via {ROUTER}"));
        host
    }

    pub fn host(&self, index: usize) -> &Lab {
        &self.cluster.labs[index]
    }

    pub fn router(&self) -> &Host {
        self.cluster.fabric()
    }

    pub fn stop_server(&mut self) {
        if let Some(mut server) = self.server.take() {
            server.signal("KILL");
            server.wait();
        }
    }

    /// Restarts the DHCP server without its leases. `range` has the first and last addresses, and optionally the lease time.
    pub fn serve(&mut self, range: &str) {
        self.serve_with(range, &[]);
    }

    /// Restarts the DHCP server like [`Lan::serve`], with more options for dnsmasq.
    pub fn serve_with(&mut self, range: &str, options: &[&str]) {
        self.stop_server();
        self.router().sh(&format!("rm -f {LEASES}"));
        let (range, leases) = (format!("--dhcp-range={range}"), format!("--dhcp-leasefile={LEASES}"));
        let common =
            ["dnsmasq", "--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--no-ping"];
        let ipv6 = ["--enable-ra", "--dhcp-range=fd08::,ra-only", "--ra-param=bridge0,4"];
        let server =
            Process::spawn(self.router(), &[&common[..], &ipv6, &[&range, &leases], options].concat());
        server.wait_for("DHCP, IP range");
        self.server = Some(server);
    }

    /// Waits until the server's lease file has a line with all of these words, or until it has none.
    pub fn wait_for_lease(&self, words: &[&str], is_expected: bool) {
        let has_words = |line: &str| words.iter().all(|word| line.split(' ').any(|field| field == *word));
        let read = || self.router().sh(&format!("cat {LEASES}"));
        wait_until(&format!("a lease with {words:?}: {is_expected}"), read, |leases| {
            leases.lines().any(has_words) == is_expected
        });
    }
}

/// Returns the path of a machine's network namespace.
pub fn netns(host: &Host) -> PathBuf {
    host.path("/proc/1/ns/net")
}

/// Gives a machine an interface that leads to a device with this address, and returns the device's network namespace. The namespace and
/// its interface are named `far`. Like a physical device, it sends complete frames.
pub fn plug_device(host: &Host, interface: &str, address: IpAddr) -> PathBuf {
    // Rename the interface last. vswitchd binds all queues as soon as the name appears, and the kernel cannot remove bound queues.
    host.sh(&format!(
        "ip netns add far
         ip link add unnamed numrxqueues 4 type veth peer name far numtxqueues 4 netns far
         ip netns exec far ethtool -L far tx 1; ip netns exec far ethtool -K far tx off txvlan off
         ethtool -L unnamed rx 1; ip link set unnamed name {interface} up
         ip -n far address add {address}/24 dev far; ip -n far link set far up"
    ));
    host.path("/run/netns/far")
}

/// Connects from one network namespace to an address in another, and sends data in both directions.
pub fn exchange(from: &Path, to: &Path, address: IpAddr) {
    let listener = eventually(&format!("{address} can be bound"), || {
        Ok(inside(to, || TcpListener::bind((address, 0)))?)
    });
    let target = listener.local_addr().expect("it is bound");
    for is_download in [false, true] {
        let client =
            eventually(&format!("{target} is reached"), || Ok(inside(from, || TcpStream::connect(target))?));
        let (server, _) = listener.accept().expect("a client has connected");
        let (sender, receiver) = if is_download { (server, client) } else { (client, server) };
        receiver.set_read_timeout(Some(DEADLINE)).expect("it can be set");
        pattern::transfer(sender, receiver, 300_000);
    }
}

/// Sends a datagram to the mDNS group from each of these network namespaces, and checks that each of the others receives it exactly
/// once. Each namespace is given with its address on the LAN.
pub fn assert_multicast_arrives_once(members: &[(PathBuf, IpAddr)]) {
    const MDNS: (Ipv4Addr, u16) = (Ipv4Addr::new(224, 0, 0, 251), 5353);
    let open = |address: IpAddr| -> io::Result<_> {
        let IpAddr::V4(address) = address else { panic!("{address} is not an IPv4 address") };
        let (sender, receiver) = (UdpSocket::bind((address, 0))?, UdpSocket::bind(MDNS)?);
        sender.set_multicast_loop_v4(false)?;
        receiver.join_multicast_v4(&MDNS.0, &address)?;
        receiver.set_read_timeout(Some(DEADLINE))?;
        Ok((sender, receiver))
    };
    let sockets: Vec<_> = members
        .iter()
        .map(|(netns, address)| inside(netns, || open(*address)).expect("it is free"))
        .collect();
    // A surplus copy, even one that returns to its sender, would arrive in place of a later datagram.
    for round in 0..2 {
        for (from, (sender, _)) in sockets.iter().enumerate() {
            let sent = [round, from as u8];
            sender.send_to(&sent, MDNS).expect("it is sent");
            for (to, (_, receiver)) in sockets.iter().enumerate().filter(|(to, _)| *to != from) {
                let mut received = [0; 2];
                receiver.recv(&mut received).unwrap_or_else(|error| panic!("from {from} to {to}: {error}"));
                assert_eq!(received, sent, "at {to}");
            }
        }
    }
}

/// Returns the MAC address of a machine's interface.
pub fn mac_of(host: &Host, interface: &str) -> MacAddr {
    let shown = host.sh(&format!("ip -brief link show {interface}"));
    shown.split_whitespace().nth(2).and_then(|mac| mac.parse().ok()).expect("it has a MAC address")
}
