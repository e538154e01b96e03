//! Two hosts joined by a cable, with one container each in the same overlay network. Each host has its own
//! [`Switch`]: ours or another implementation.
//!
//! Our data plane runs inside the test process, with hand-written tables and without a daemon.

use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsFd, AsRawFd};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::ensure;
use nix::sys::socket::{setsockopt, sockopt::UdpGsoSegment};
use vswitch_datapath::forward::DropReason;
use vswitch_datapath::tables::{Network, Overlay, Port, Role, Tables};
use vswitch_dataplane::tap::{self, Tap, TapConfig};
use vswitch_dataplane::underlay::{Underlay, UnderlayConfig};
use vswitch_dataplane::worker::{Dataplane, DataplaneConfig, EngineKind};
use vswitch_netlink::{GSO_BYTES, LinkConfig, TX_QUEUE_FRAMES, configure};
use vswitch_proto::id::{MacAddr, PortId, Vni};
use vswitch_proto::wire::vxlan;
use vswitch_sys::netns::NetNs;

use crate::engines;
use crate::host::ENGINE;
use crate::netns::{PATIENT_NEIGHBOR_S, set_neighbor_patience};
use crate::ovs::Ovs;
use crate::pattern;
use crate::wait::{DEADLINE, eventually};

/// Returns the I/O engine selected for the test run, or `None` to let the data plane choose.
pub fn engine() -> Option<EngineKind> {
    match std::env::var(ENGINE).as_deref() {
        Err(_) | Ok("auto") => None,
        Ok("epoll") => Some(EngineKind::Epoll),
        Ok("uring") => Some(EngineKind::Uring),
        Ok(other) => panic!("{ENGINE} is {other}, it can be epoll, uring or auto"),
    }
}

/// Port of the only container on each host.
pub const PORT: PortId = PortId(1);

/// Name of the host's interface to the cable.
pub const CABLE: &str = "u0";

/// Name of the container's interface.
pub const INTERFACE: &str = "eth0";

const CABLE_MTU: u32 = 1500;

/// Time after which a datagram that did not arrive is sent again.
const AGAIN: Duration = Duration::from_secs(1);

pub fn vni() -> Vni {
    Vni::new(4097).expect("it is not 0")
}

/// The running switch of a host.
pub enum Switch {
    Ours(Box<Dataplane>),
    /// The kernel's vxlan device in a bridge.
    Kernel,
    Ovs(Ovs),
}

/// Implementation and configuration of a host's switch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Our switch, which knows the other container's address, as in a cluster.
    Ours(Offloads),
    /// Our switch, configured only with the other host as a static remote VTEP.
    OursStatic(Offloads),
    /// The kernel's vxlan device, with or without UDP checksums over IPv4.
    Kernel {
        udp_checksums: bool,
    },
    Ovs,
}

/// Offloads that our switch may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Offloads {
    /// Segmentation offloads of the container's TAP, for TCP and for UDP.
    pub tso: bool,
    pub uso: bool,
    /// Several datagrams per send (GSO) and per receive (GRO).
    pub gso: bool,
    pub gro: bool,
    /// Merging of received TCP segments.
    pub coalesce: bool,
}

impl Offloads {
    pub const ALL: Offloads = Offloads { tso: true, uso: true, gso: true, gro: true, coalesce: true };
    pub const NONE: Offloads = Offloads { tso: false, uso: false, gso: false, gro: false, coalesce: false };

    /// All combinations.
    pub fn combinations() -> impl Iterator<Item = Offloads> {
        (0..32).map(|bits| {
            let [tso, uso, gso, gro, coalesce] = [1, 2, 4, 8, 16].map(|bit| bits & bit != 0);
            Offloads { tso, uso, gso, gro, coalesce }
        })
    }

    /// Inverts every flag.
    pub fn complement(self) -> Offloads {
        let Offloads { tso, uso, gso, gro, coalesce } = self;
        Offloads { tso: !tso, uso: !uso, gso: !gso, gro: !gro, coalesce: !coalesce }
    }
}

/// The cable between the hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cable {
    pub is_ipv6: bool,
    /// Whether the host's interface has segmentation and checksum offloads enabled.
    pub offloads: bool,
}

impl Cable {
    pub fn vtep(&self, host: usize) -> IpAddr {
        let n = host as u8 + 1;
        if self.is_ipv6 {
            IpAddr::from([0xfd08, 0, 0, 0, 0, 0, 0, n.into()])
        } else {
            IpAddr::from([10, 8, 0, n])
        }
    }

    /// Returns the containers' MTU: the cable's MTU minus the tunnel overhead.
    pub fn mtu(&self) -> u32 {
        CABLE_MTU - vxlan::overhead_bytes(self.vtep(0))
    }
}

/// Hosts 0 and 1 with their containers.
pub struct Pair {
    pub cable: Cable,
    /// I/O engine of our switches, or `None` for the default.
    engine: Option<EngineKind>,
    pub hosts: [NetNs; 2],
    pub containers: [NetNs; 2],
    pub switches: Vec<Switch>,
}

impl Drop for Pair {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.drops());
        }
    }
}

impl Pair {
    /// Creates the hosts. Their switches use the I/O engine selected for the test run.
    pub fn new(cable: Cable, kinds: [Kind; 2]) -> Pair {
        Pair::with_engine(cable, kinds, engine())
    }

    pub fn with_engine(cable: Cable, kinds: [Kind; 2], engine: Option<EngineKind>) -> Pair {
        vswitch_needs::Need::Namespaces.require();
        let create = || NetNs::create().unwrap_or_else(|e| panic!("{e}"));
        let hosts = [create(), create()];
        let containers = [create(), create()];
        join(&hosts, cable);
        let mut pair = Pair { cable, engine, hosts, containers, switches: vec![] };
        for (host, kind) in kinds.into_iter().enumerate() {
            let switch = pair.switch(host, kind);
            pair.switches.push(switch);
        }
        pair.containers.iter().for_each(|ns| set_neighbor_patience(&path(ns), PATIENT_NEIGHBOR_S));
        pair
    }

    fn switch(&self, host: usize, kind: Kind) -> Switch {
        match kind {
            Kind::Ours(offloads) => Switch::Ours(self.ours(host, offloads, self.tables(host, false))),
            Kind::OursStatic(offloads) => Switch::Ours(self.ours(host, offloads, self.tables(host, true))),
            Kind::Kernel { udp_checksums } => {
                self.kernel(host, udp_checksums);
                Switch::Kernel
            }
            Kind::Ovs => {
                let ovs = Ovs::start(&self.hosts[host]);
                self.open_vswitch(host, &ovs);
                Switch::Ovs(ovs)
            }
        }
    }

    /// Tables for our switch, as a cluster would distribute them, or for a static remote.
    pub fn tables(&self, host: usize, is_static: bool) -> Tables {
        let other = 1 - host;
        let mut tables = Tables::default();
        let network = Network {
            ports: vec![PORT],
            endpoints: [(mac(host), PORT)].into_iter().collect(),
            neighbors: [host, other]
                .into_iter()
                .filter(|&n| n == host || !is_static)
                .flat_map(|n| [false, true].map(|v6| (address(n, v6), mac(n))))
                .collect(),
            overlay: Some(Overlay {
                remote_ports: Default::default(),
                vtep: self.cable.vtep(host),
                remotes: (!is_static).then(|| (mac(other), self.cable.vtep(other))).into_iter().collect(),
                flood_vteps: vec![self.cable.vtep(other)],
                static_vteps: is_static.then(|| self.cable.vtep(other)).into_iter().collect(),
                inner_vlan: false,
            }),
            ..Network::default()
        };
        tables.vteps.extend((!is_static).then(|| self.cable.vtep(other)));
        let own = [false, true].map(|v6| address(host, v6));
        let [IpAddr::V4(ipv4), IpAddr::V6(ipv6)] = own else { panic!("one of each family") };
        let (ipv4, ipv6) = (Some(ipv4), Some(ipv6));
        tables.ports.insert(
            PORT,
            Port { role: Role::Endpoint, vni: vni(), mac: mac(host), mtu: self.cable.mtu(), ipv4, ipv6 },
        );
        tables.networks.insert(vni(), network.into());
        tables
    }

    fn ours(&self, host: usize, offloads: Offloads, tables: Tables) -> Box<Dataplane> {
        let config = DataplaneConfig { coalesce: offloads.coalesce, ..engines::config(self.engine) };
        let dataplane = Dataplane::start(config).expect("it starts");
        assert!(self.engine.is_none_or(|engine| engine == dataplane.engine()), "{:?}", self.engine);
        dataplane.publish(tables);
        dataplane.set_underlay(Some(self.underlay(host, offloads))).expect("its sockets can be polled");
        let ns = &self.containers[host];
        let segments =
            tap::Offloads { no_tso: !offloads.tso, no_uso: !offloads.uso, ..tap::Offloads::default() };
        let config = TapConfig { offloads: segments, ..TapConfig::default() };
        let tap = Tap::open(ns, INTERFACE, config).unwrap_or_else(|e| panic!("{e}"));
        let link = LinkConfig {
            mac: mac(host),
            mtu: self.cable.mtu(),
            tx_queue_frames: TX_QUEUE_FRAMES,
            gso_bytes: GSO_BYTES,
            addresses: [false, true].map(|v6| with_prefix(host, v6).parse().expect("a prefix")).to_vec(),
            gateways: vec![],
            route_metric: 100,
        };
        configure(ns, INTERFACE, &link).unwrap_or_else(|e| panic!("{e}"));
        dataplane.attach(PORT, tap).unwrap_or_else(|e| panic!("{e}"));
        Box::new(dataplane)
    }

    pub fn underlay(&self, host: usize, offloads: Offloads) -> Underlay {
        let config = UnderlayConfig {
            vtep: self.cable.vtep(host),
            port: vxlan::PORT,
            sockets: UnderlayConfig::SOCKETS,
            receivers: 2,
            gso: offloads.gso,
            gro: offloads.gro,
        };
        let open = || Underlay::open(config).unwrap_or_else(|e| panic!("{e}"));
        self.hosts[host].run(open).expect("a namespace can be entered")
    }

    fn kernel(&self, host: usize, udp_checksums: bool) {
        let (ns, cable) = (&self.hosts[host], self.cable);
        let checksums = match (cable.is_ipv6, udp_checksums) {
            (true, _) => "",
            (false, true) => " udpcsum",
            (false, false) => " noudpcsum",
        };
        let (own, other) = (cable.vtep(host), cable.vtep(1 - host));
        let port = vxlan::PORT;
        sh(ns, "ip link add br0 type bridge");
        sh(
            ns,
            &format!(
                "ip link add vx0 type vxlan id {} local {own} remote {other} dev {CABLE} dstport {port}{checksums}",
                vni()
            ),
        );
        sh(ns, &format!("ip link set vx0 master br0 mtu {} up", cable.mtu()));
        let container = path(&self.containers[host]);
        sh(
            ns,
            &format!(
                "ip link add c0 mtu {0} type veth peer name {INTERFACE} mtu {0} netns {1}",
                cable.mtu(),
                container.display()
            ),
        );
        sh(ns, &format!("ip link set c0 master br0 mtu {} up && ip link set br0 up", cable.mtu()));
        self.configure(host);
    }

    /// Configures Open vSwitch. It routes tunnel packets itself, so the cable and its address are put on an OVS bridge.
    fn open_vswitch(&self, host: usize, ovs: &Ovs) {
        let (ns, cable) = (&self.hosts[host], self.cable);
        let (own, other) = (cable.vtep(host), cable.vtep(1 - host));
        let bits = if cable.is_ipv6 { 64 } else { 24 };
        ovs.vsctl("add-br br-phy -- set bridge br-phy datapath_type=netdev fail-mode=standalone -- add-port br-phy u0");
        sh(ns, &format!("ip address flush dev {CABLE}"));
        let nodad = if cable.is_ipv6 { " nodad" } else { "" };
        sh(ns, &format!("ip address add {own}/{bits} dev br-phy{nodad} && ip link set br-phy up"));
        ovs.vsctl("add-br br-int -- set bridge br-int datapath_type=netdev fail-mode=standalone");
        ovs.vsctl(&format!("add-port br-int vx0 -- set interface vx0 type=vxlan options:key={} options:remote_ip={other} options:csum=true", vni()));
        ovs.vsctl("add-port br-int c0 -- set interface c0 type=internal");
        sh(ns, &format!("ip link set c0 netns {} name {INTERFACE}", path(&self.containers[host]).display()));
        self.configure(host);
    }

    /// Configures the container's interface for a switch that is not ours.
    fn configure(&self, host: usize) {
        let ns = &self.containers[host];
        sh(ns, "ip link set lo up");
        sh(ns, &format!("ip link set {INTERFACE} address {} mtu {} up", mac(host), self.cable.mtu()));
        sh(ns, &format!("ip address add {} dev {INTERFACE}", with_prefix(host, false)));
        sh(ns, &format!("ip address add {} dev {INTERFACE} nodad", with_prefix(host, true)));
    }

    /// Our switch on this host.
    ///
    /// # Panics
    /// If the host has another switch.
    pub fn dataplane(&self, host: usize) -> &Dataplane {
        match &self.switches[host] {
            Switch::Ours(dataplane) => dataplane,
            Switch::Kernel | Switch::Ovs(_) => panic!("host {host} has another switch"),
        }
    }

    /// Waits until one container gets a reply from the other.
    pub fn ping(&self, from: usize, v6: bool) {
        let to = address(1 - from, v6).to_string();
        let family = if v6 { "-6" } else { "-4" };
        eventually(&format!("{to} answers container {from}"), || {
            let ping = || Command::new("busybox").args(["ping", family, "-c", "1", "-W", "1", &to]).output();
            let output = self.containers[from].run(ping)??;
            ensure!(output.status.success(), "{output:?}; {}", self.drops());
            Ok(())
        });
    }

    /// Sends `bytes` bytes over TCP and checks that they arrive intact.
    pub fn transfer(&self, from: usize, v6: bool, bytes: usize) {
        self.transfer_to(from, address(1 - from, v6), bytes);
    }

    /// Sends `bytes` bytes over TCP to the address `to` in the other container, and checks that they arrive intact.
    pub fn transfer_to(&self, from: usize, to: IpAddr, bytes: usize) {
        let bind = || TcpListener::bind((to, 0));
        let listener = self.containers[1 - from].run(bind).expect("a namespace can be entered");
        let listener = listener.unwrap_or_else(|e| panic!("{to}: {e}"));
        let target = listener.local_addr().expect("it is bound");
        let connect = || TcpStream::connect_timeout(&target, DEADLINE);
        let sender = self.containers[from].run(connect).expect("a namespace can be entered");
        let sender = sender.unwrap_or_else(|e| panic!("{target}: {e}; {}", self.drops()));
        let (receiver, _) = listener.accept().expect("a client has connected");
        pattern::transfer(sender, receiver, bytes);
    }

    /// Binds a UDP socket in a container to any port.
    pub fn udp(&self, container: usize, v6: bool) -> UdpSocket {
        let open = || UdpSocket::bind(self.socket(container, v6, 0));
        self.containers[container].run(open).expect("a namespace can be entered").expect("a free port")
    }

    /// Sends UDP datagrams of the given sizes from one container to the other, and waits for each before sending the next. It
    /// tolerates about 1% loss. A late datagram is resent and so arrives twice.
    pub fn datagrams(&self, from: usize, v6: bool, sizes: impl IntoIterator<Item = usize>) {
        let (sender, receiver) = (self.udp(from, v6), self.udp(1 - from, v6));
        receiver.set_read_timeout(Some(AGAIN)).expect("it can be set");
        let to = receiver.local_addr().expect("it is bound");
        let mut buffer = vec![0; 1 << 16];
        let pattern: Vec<u8> = (0..buffer.len() + 256).map(|i| (i * 31) as u8).collect();
        let (mut count, mut sent, mut arrived) = (0, 0, 0);
        for bytes in sizes {
            let payload = &pattern[bytes % 256..][..bytes];
            count += 1;
            eventually(&format!("{bytes} bytes arrive"), || {
                sender.send_to(payload, to)?;
                sent += 1;
                loop {
                    let got = receiver.recv(&mut buffer)?;
                    arrived += 1;
                    // A late duplicate of the previous datagram has a different size.
                    if got == bytes {
                        ensure!(buffer[..got] == payload[..], "the bytes are not those that were sent");
                        return Ok(());
                    }
                }
            });
        }
        while arrived < sent && receiver.recv(&mut buffer).is_ok() {
            arrived += 1;
        }
        let lost = sent - arrived;
        assert!(lost <= count / 100 + 2, "{lost} of {sent} datagrams were lost; {}", self.drops());
    }

    /// Sends many UDP datagrams in one call (GSO), and retries until all arrive. The container's kernel leaves them unsegmented
    /// if the interface supports that.
    pub fn segments(&self, from: usize, v6: bool) {
        const BYTES: usize = 1000;
        const COUNT: usize = 40;
        let (sender, receiver) = (self.udp(from, v6), self.udp(1 - from, v6));
        receiver.set_read_timeout(Some(AGAIN)).expect("it can be set");
        setsockopt(&sender, UdpGsoSegment, &(BYTES as i32)).expect("the kernel has UDP_SEGMENT");
        let to = receiver.local_addr().expect("it is bound");
        let mut buffer = [0; 2 * BYTES];
        let mut round = 0;
        eventually("all segments arrive", || {
            round += 1;
            // Discards datagrams of the previous round.
            receiver.set_nonblocking(true)?;
            while receiver.recv(&mut buffer).is_ok() {}
            receiver.set_nonblocking(false)?;
            let payload: Vec<u8> = (0..COUNT * BYTES + 7).map(|i| (i * 7 + i / 256 + round) as u8).collect();
            sender.send_to(&payload, to)?;
            for expected in payload.chunks(BYTES) {
                let got = receiver.recv(&mut buffer)?;
                ensure!(buffer[..got] == *expected, "it is not what was sent; {}", self.drops());
            }
            Ok(())
        });
    }

    /// Drop counters of our switches, for error messages.
    pub fn drops(&self) -> String {
        let mut text = String::new();
        for (host, switch) in self.switches.iter().enumerate() {
            let Switch::Ours(dataplane) = switch else { continue };
            let totals = dataplane.totals();
            let dropped = DropReason::ALL.iter().filter(|&&reason| totals.dropped(reason) > 0);
            let named = dropped.map(|&reason| format!("{} {}", totals.dropped(reason), reason.name()));
            text += &format!("host {host} dropped: {}; ", named.collect::<Vec<_>>().join(", "));
        }
        text
    }

    /// Socket address in a container.
    pub fn socket(&self, container: usize, v6: bool, port: u16) -> SocketAddr {
        SocketAddr::new(address(container, v6), port)
    }
}

pub fn mac(host: usize) -> MacAddr {
    MacAddr([2, 0x42, 10, 0, 0, host as u8 + 1])
}

pub fn address(host: usize, v6: bool) -> IpAddr {
    let n = host as u8 + 1;
    if v6 { IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, n.into()]) } else { IpAddr::from([10, 0, 0, n]) }
}

fn with_prefix(host: usize, v6: bool) -> String {
    format!("{}/{}", address(host, v6), if v6 { 64 } else { 24 })
}

fn join(hosts: &[NetNs; 2], cable: Cable) {
    let other = path(&hosts[1]);
    sh(&hosts[0], &format!("ip link add {CABLE} type veth peer name {CABLE} netns {}", other.display()));
    for (n, host) in hosts.iter().enumerate() {
        let vtep = cable.vtep(n);
        let (bits, nodad) = if cable.is_ipv6 { (64, " nodad") } else { (24, "") };
        sh(host, &format!("ip link set lo up && ip address add {vtep}/{bits} dev {CABLE}{nodad}"));
        if !cable.offloads {
            // Outgoing frames are segmented and have complete checksums, as for an interface without
            // offloads.
            sh(host, &format!("ethtool -K {CABLE} tx off sg off tso off gso off gro off"));
        }
        sh(host, &format!("ip link set {CABLE} up"));
    }
}

/// Returns a path through which other programs can open the namespace.
pub fn path(ns: &NetNs) -> PathBuf {
    format!("/proc/{}/fd/{}", std::process::id(), ns.as_fd().as_raw_fd()).into()
}

/// Runs a shell script in a namespace, which must succeed, and returns its output.
pub fn sh(ns: &NetNs, script: &str) -> String {
    let run = || Command::new("sh").args(["-ec", script]).output().expect("there is a shell");
    let output = ns.run(run).expect("a namespace can be entered");
    assert!(output.status.success(), "`{script}`: {output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}
