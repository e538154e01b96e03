//! A test fabric with one network namespace per container. A minimal switch implements the slow path: it reads all TAPs in one
//! thread and makes the same decisions as a worker.

use std::fs::File;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsFd, AsRawFd};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Instant;

use nix::poll::{PollFd, PollFlags, poll};
use vswitch_datapath::forward::{Fdb, FdbConfig, ForwardConfig, Forwarder, Ingress, Verdict, flood};
use vswitch_datapath::frame::{BUFFER_BYTES, Frame};
use vswitch_datapath::tables::{Network, Port, Role, Tables};
use vswitch_dataplane::tap::{Tap, TapConfig};
use vswitch_proto::id::{MacAddr, PortId, Vni};
use vswitch_proto::wire::vnet_hdr;
use vswitch_sys::netns::NetNs;

use super::mutation::Check;
use crate::layout::Settings;
use crate::{FastPath, PortEntry, PortInterfaces};

/// Runs a command in a namespace.
pub(super) fn run(ns: &NetNs, line: &str) -> String {
    let mut words = line.split_whitespace();
    let mut command = Command::new(words.next().unwrap());
    let output = ns.run(|| command.args(words).output().unwrap()).unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    assert!(output.status.success(), "{line}: {}{}", text(&output.stdout), text(&output.stderr));
    text(&output.stdout)
}

/// A test container: its namespace, its addresses and its interfaces in the fabric.
pub(super) struct Container {
    pub(super) ns: NetNs,
    pub(super) id: PortId,
    pub(super) port: Port,
}

impl Container {
    pub(super) fn ipv4(&self) -> Ipv4Addr {
        self.port.ipv4.unwrap()
    }

    pub(super) fn ipv6(&self) -> Ipv6Addr {
        self.port.ipv6.unwrap()
    }
}

/// Returns a test port with addresses derived from `id`.
pub(super) fn port(id: u32, vni: u32, mtu: u32) -> Port {
    let ipv4 = Ipv4Addr::new(10, 0, 0, id as u8);
    let ipv6 = Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, id as u16);
    let mac = MacAddr::from_ipv4(ipv4);
    Port { role: Role::Endpoint, vni: Vni::new(vni).unwrap(), mac, mtu, ipv4: Some(ipv4), ipv6: Some(ipv6) }
}

/// Builds forwarding tables in which all of these ports are registered.
pub(super) fn tables(ports: &[(PortId, Port)]) -> Tables {
    let mut tables = Tables::default();
    for (id, port) in ports {
        tables.ports.insert(*id, *port);
        let network: &mut Arc<Network> = tables.networks.entry(port.vni).or_default();
        let network = Arc::make_mut(network);
        network.names.subnets = ["10.0.0.0/24", "fd00::/64"].map(|subnet| subnet.parse().unwrap()).to_vec();
        network.ports.push(*id);
        network.endpoints.insert(port.mac, *id);
        network.neighbors.extend(port.ipv4.map(|ip| (ip.into(), port.mac)));
        network.neighbors.extend(port.ipv6.map(|ip| (ip.into(), port.mac)));
    }
    tables
}

pub(super) struct Fabric {
    pub(super) ns: NetNs,
    pub(super) fast: FastPath,
    pub(super) containers: Vec<Container>,
    pub(super) switch: Switch,
}

impl Fabric {
    /// Creates an empty fabric whose program omits the given check.
    pub(super) fn without(check: Option<Check>) -> Fabric {
        let ns = NetNs::create().unwrap();
        // Disable IPv6, or the host ends would send their own solicitations to the containers.
        let off = || std::fs::write("/proc/sys/net/ipv6/conf/default/disable_ipv6", "1").unwrap();
        ns.run(off).unwrap();
        let mut fast = FastPath::load(&ns).unwrap();
        if check.is_some() {
            fast.from_container = fast.load_without(check, "from_container", Settings::default());
        }
        Fabric { ns, fast, containers: Vec::new(), switch: Switch::start() }
    }

    /// Adds a container with registered addresses. IPv6 duplicate address detection is disabled.
    pub(super) fn add(&mut self, id: u32, port: Port) {
        let (id, ns) = (PortId(id), NetNs::create().unwrap());
        let file = File::from(ns.as_fd().try_clone_to_owned().unwrap());
        let peer = format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd());
        let (mac, mtu) = (port.mac, port.mtu);
        run(
            &self.ns,
            &format!(
                "ip link add v{id} mtu {mtu} type veth peer name eth0 address {mac} mtu {mtu} netns {peer}"
            ),
        );
        let config = TapConfig { persistent: true, ..TapConfig::default() };
        let tap = Tap::open(&self.ns, &format!("t{id}"), config).unwrap();
        run(&self.ns, &format!("ip link set v{id} up"));
        run(&self.ns, &format!("ip link set t{id} mtu {mtu} up"));
        let index =
            |name: String| self.ns.run(|| nix::net::if_::if_nametoindex(name.as_str())).unwrap().unwrap();
        let interfaces = PortInterfaces { host_end: index(format!("v{id}")), tap: index(format!("t{id}")) };
        self.fast.attach_port(id, interfaces).unwrap();
        self.fast
            .set_ports(&[(
                id,
                PortEntry { port, is_slow: false, host_guard: 0, other_end: None, has_lan: false },
            )])
            .unwrap();
        self.containers.push(Container { ns, id, port });
        let ports: Vec<_> = self.containers.iter().map(|container| (container.id, container.port)).collect();
        self.switch.add(id, tap, tables(&ports));

        let container = self.containers.last().unwrap();
        run(&container.ns, "ip link set lo up");
        run(&container.ns, "ip link set eth0 up");
        run(&container.ns, &format!("ip address add {}/24 dev eth0", container.ipv4()));
        run(&container.ns, &format!("ip address add {}/64 dev eth0 nodad", container.ipv6()));
    }

    /// Returns the number of unicast frames that took the slow path.
    pub(super) fn slow_frames(&self) -> u64 {
        self.switch.frames.load(Relaxed)
    }
}

/// The TAPs and forwarding tables that the test switch uses.
#[derive(Default)]
struct Known {
    taps: Vec<(PortId, Tap)>,
    tables: Tables,
}

/// A minimal switch that implements the slow path.
pub(super) struct Switch {
    shared: Arc<Mutex<Known>>,
    frames: Arc<AtomicU64>,
    is_over: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Switch {
    fn start() -> Switch {
        let (shared, frames, is_over) = (Arc::<Mutex<Known>>::default(), Arc::default(), Arc::default());
        let (ports, count, over) = (Arc::clone(&shared), Arc::clone(&frames), Arc::clone(&is_over));
        let thread = std::thread::spawn(move || {
            let fdb = Arc::new(Fdb::new(FdbConfig::default()));
            let mut forwarder = Forwarder::new(fdb, ForwardConfig::default());
            let mut buffer = vec![0; BUFFER_BYTES];
            while !AtomicBool::load(&over, Relaxed) {
                let guard = ports.lock().unwrap();
                let Known { taps, tables } = &*guard;
                let mut polls: Vec<_> =
                    taps.iter().map(|(_, tap)| PollFd::new(tap.as_fd(), PollFlags::POLLIN)).collect();
                poll(&mut polls, 1u8).unwrap();
                for (id, tap) in taps {
                    while let Ok(length) = tap.read(&mut buffer) {
                        let is_unicast = buffer[vnet_hdr::HEADER_BYTES] & 1 == 0;
                        AtomicU64::fetch_add(&count, is_unicast.into(), Relaxed);
                        forward(&mut forwarder, tables, taps, *id, &buffer[..length]);
                    }
                }
                drop(guard);
                std::thread::yield_now();
            }
        });
        Switch { shared, frames, is_over, thread: Some(thread) }
    }

    fn add(&self, id: PortId, tap: Tap, tables: Tables) {
        let mut shared = self.shared.lock().unwrap();
        shared.taps.push((id, tap));
        shared.tables = tables;
    }
}

impl Drop for Switch {
    fn drop(&mut self) {
        self.is_over.store(true, Relaxed);
        self.thread.take().map(JoinHandle::join);
    }
}

fn forward(forwarder: &mut Forwarder, tables: &Tables, taps: &[(PortId, Tap)], from: PortId, raw: &[u8]) {
    let Ok(frame) = Frame::parse(raw) else { return };
    let decision = forwarder.forward(tables, &frame, Ingress::Port(from), Instant::now());
    let to: Vec<PortId> = match decision.verdict {
        Verdict::Port(to) => vec![to],
        Verdict::Flood => flood::ports(tables, &frame, decision.entry).collect(),
        _ => Vec::new(),
    };
    for (_, tap) in taps.iter().filter(|(id, _)| to.contains(id)) {
        let _ = tap.write(raw);
    }
}

impl FastPath {
    /// Like [`FastPath::open`], for a namespace that the test keeps.
    pub(super) fn load(ns: &NetNs) -> Result<FastPath, crate::Unsupported> {
        let file = File::from(ns.as_fd().try_clone_to_owned()?);
        FastPath::open(NetNs::from_file(file)?.into())
    }
}
