//! The fast path: frames between registered endpoints, forwarded by programs in the kernel.
//!
//! # Theory of operation
//! A port is a veth pair. The container has one end; the other one, the *host end*, is in the *fabric*, a network namespace for
//! this purpose, beside the port's TAP, which a worker reads and writes. Programs on both move the frames:
//!
//! ```text
//! container's eth0 == host end -> from_container ─ fast ─> eth0 of another container
//!                                              └─ slow ─> TAP -> worker: decide, and all that follows
//! container's eth0 <───────────── from_switch <────────── TAP <─ worker
//! ```
//!
//! Frames between hosts pass the kernel's VXLAN device, which is in the fabric too. For each endpoint on another host, the
//! programs know its tunnel endpoint:
//!
//! ```text
//! container's eth0 == host end -> from_container ─ fast ─> VXLAN device ─> other host
//! container's eth0 <─ fast ─ from_tunnel <─ VXLAN device <─ other host
//!                                      └─ slow ─> a worker's TAP, with the frame's origin before it
//! ```
//!
//! A frame is fast only if `decide` would give it to the same port and record nothing about it: both ends are registered, and
//! nothing in the frame has to be looked at closely. The conditions are in `program.rs`. All other frames are slow, which is
//! always right. A port can be all slow, as sender and as receiver. In a wire, the other end gets all frames, as they are.
//!
//! # Order of changes
//! [`FastPath`] is the only writer of the maps, except those of single connections ([`nat`], [`DivertedReplies`]). Rights are
//! withdrawn first. Then it waits until all programs have ended that may have seen them (an RCU grace period), and only then it
//! grants new ones. So a call that returns has an effect on every later frame, and memory that the kernel uses again is never seen
//! by a program that looked up something else there.
//!
//! # Order of frames
//! Fast frames may overtake slow ones. The frames of a TCP connection are all of one kind, unless its port changes. Between IPv6
//! datagrams, those in fragments are slow, and the others fast.
//!
//! # Restart
//! Programs and maps live as long as the fabric and its interfaces, and forward while no daemon runs. The next one finds the maps
//! by the program on the fabric's loopback interface, and replaces the programs by its own. Maps whose layout differs in its version
//! are recreated, and the earlier programs keep forwarding with the earlier maps until the new ones are filled
//! ([`FastPath::finish_take_over`]). Connections to the outside end only if it is their maps that differ.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsFd;
use std::sync::Arc;

use vswitch_datapath::forward::tables::Port;
use vswitch_datapath::frame::probe::WAY_AT;
use vswitch_datapath::gateway::egress::Outside;
use vswitch_proto::id::{MacAddr, PortId, Vni};
use vswitch_proto::wire::vxlan;
use vswitch_sys::bpf::{LoadError, Program};
use vswitch_sys::features;
use vswitch_sys::netns::NetNs;

use delivery::Delivery;
use filter::Place;
use layout::{EndpointKey, PortValue, ProbeWay, RemoteValue, TUNNEL_SLOT, endpoint_key, wire_key};
use maps::Maps;
use nat::{Nat, Uplink};
use program::{Check, Origin};

mod assembler;
mod delivery;
mod filter;
pub mod first_packets;
mod layout;
mod maps;
pub mod nat;
mod program;
mod replies;

pub use filter::has_foreign_filter;
pub use layout::{Counts, PORTS_MAX, REMOTE_ENDPOINTS_MAX, REPLIES_MAX, TRANSLATIONS_MAX};
pub use program::CROSSING;
pub use replies::DivertedReplies;

/// Index of the loopback interface in every namespace. In the fabric it has the relay (see `delivery.rs`), and keeps a program
/// for the next process.
const LOOPBACK: u32 = 1;

/// Licence of the programs, which some functions of the kernel ask for. MIT, the project's own, is compatible with the GPL.
const LICENSE: &std::ffi::CStr = c"Dual MIT/GPL";

/// Interfaces of a port in the fabric, by their indexes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PortInterfaces {
    /// The end of the veth pair that is not in the container.
    pub host_end: u32,
    pub tap: u32,
}

/// Registered addresses of a port, and whether the fast path may be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PortEntry {
    pub port: Port,
    /// Whether all frames from and to the port take the slow path.
    pub is_slow: bool,
    /// Guard of the port of this host itself, see [`host_guard`]; for the port of a container 0, or [`ONLY_ANSWERS`].
    pub host_guard: u16,
    /// For an end of a wire, the port at the other end, or [`FAR_END`]. All frames from there are for this port, and no others.
    pub other_end: Option<PortId>,
}

/// Stands for the other end of a wire if that is on another host. No port has this number.
pub const FAR_END: PortId = PortId(u32::MAX - 1);

/// Guard of a slow port whose connections to the outside go on: the answers still pass the kernel alone. No frame of another container
/// passes such a guard.
pub const ONLY_ANSWERS: u16 = u16::MAX;

/// Number of blocks of 256 ports that have those of vswitchd, counted from port 0 on. Frames for these ports of the host take the
/// slow path, and a worker drops some.
pub fn host_guard(outside: &Outside) -> u16 {
    let own = outside.own_ports.iter().copied().chain([outside.vxlan_port, vxlan::PORT]);
    own.max().unwrap_or_default() / 256 + 1
}

/// An endpoint's name among those of its network on other hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RemoteName {
    Mac(MacAddr),
    /// It is the other end of the wire that this port is in.
    OtherEndOf(PortId),
}

/// An endpoint on another host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RemoteEndpoint {
    /// The other host's tunnel endpoint.
    pub vtep: IpAddr,
    pub ipv4: Option<Ipv4Addr>,
    pub ipv6: Option<Ipv6Addr>,
}

/// Why this host has no fast path.
#[derive(Debug, thiserror::Error)]
pub enum Unsupported {
    #[error("programs in the kernel need root (CAP_BPF and CAP_NET_ADMIN)")]
    Rights,
    #[error("this kernel is too old for programs that forward frames; Linux 5.12 has what is needed")]
    Old,
    #[error("{0}; Linux 5.12 or newer is needed")]
    Load(#[from] LoadError),
    #[error(
        "the kernel cannot attach programs to interfaces: {0}; it needs CONFIG_NET_CLS_BPF and CONFIG_NET_SCH_INGRESS"
    )]
    Attach(io::Error),
    #[error("the maps of the fast path cannot be made: {0}")]
    Maps(io::Error),
}

/// A change of the fast path that failed.
#[derive(Debug, thiserror::Error)]
pub enum FastPathError {
    #[error("the fast path has {PORTS_MAX} ports already")]
    Full,
    #[error("port {0} has no interfaces in the fast path")]
    NotAttached(PortId),
    #[error("the program cannot be attached to the interface with index {interface}: {source}")]
    Attach { interface: u32, source: io::Error },
    #[error("the maps of the fast path cannot be changed: {0}")]
    Map(#[from] io::Error),
}

/// Why frames from other hosts have no fast path.
#[derive(Debug, thiserror::Error)]
pub enum AttachTunnelError {
    #[error("the kernel does not say which address they were sent to; Linux 6.0 or newer is needed")]
    Kernel,
    #[error(transparent)]
    Load(#[from] LoadError),
    #[error("the program for frames from other hosts cannot be attached: {0}")]
    Attach(#[from] io::Error),
}

/// Why connections to the outside cannot pass the kernel alone.
#[derive(Debug, thiserror::Error)]
pub enum OpenCrossingError {
    #[error(transparent)]
    Load(#[from] Arc<LoadError>),
    #[error("the programs for connections to the outside cannot be attached: {0}")]
    Attach(#[from] io::Error),
}

/// The programs and their maps. There is one writer for a fabric.
#[derive(Debug)]
pub struct FastPath {
    fabric: NetNs,
    maps: Arc<Maps>,
    from_container: Program,
    from_switch: Program,
    delivery: Delivery,
    ports: BTreeMap<PortId, AttachedPort>,
    /// Slots of the endpoints in the map.
    endpoints: HashMap<EndpointKey, u32>,
    /// Endpoints on other hosts, as they are in the map.
    remote: HashMap<EndpointKey, Vec<u8>>,
    /// Counts of removed ports.
    removed: Counts,
    nat: Nat,
    /// See [`FastPath::knows_left_connections`].
    knows_left_connections: bool,
    /// Programs that will replace those of an earlier process, by interface. `None` once the maps are complete.
    postponed: Option<BTreeMap<u32, Postponed>>,
    /// Why the kernel refused the program that translates connections, if it did.
    translates: Result<(), Arc<LoadError>>,
    /// Ports whose connections to the outside may be translated.
    translated: BTreeSet<PortId>,
    crossing: Option<Crossing>,
}

/// A program that is attached when the take-over is finished, named after the source of its frames.
#[derive(Debug)]
enum Postponed {
    Container,
    Switch,
    Tunnel(Program),
}

/// The way between the fabric and this host, by a veth pair.
#[derive(Debug)]
struct Crossing {
    /// Index of this host's end.
    host_end: u32,
    to_uplink: Program,
    from_uplink: Program,
    to_container: Program,
}

/// A port with interfaces in the fabric.
#[derive(Debug, Clone, Copy)]
struct AttachedPort {
    slot: u32,
    interfaces: PortInterfaces,
    entry: Option<PortEntry>,
}

impl AttachedPort {
    /// Key by which the programs find the port as a receiver.
    fn key(&self) -> Option<EndpointKey> {
        let PortEntry { port, other_end, .. } = self.entry?;
        let vni = port.vni.get();
        Some(other_end.map_or_else(|| endpoint_key(vni, port.mac), |from| wire_key(vni, from)))
    }

    fn is_fast(&self) -> bool {
        self.entry.is_some_and(|entry| !entry.is_slow)
    }

    fn value(&self, id: PortId) -> PortValue {
        let port = self.entry.map(|entry| entry.port);
        let vni = port.map_or(0, |port| port.vni.get());
        PortValue {
            slot: self.slot,
            port: id.0,
            host_end: self.interfaces.host_end,
            tap: self.interfaces.tap,
            network: if self.is_fast() { vni } else { 0 },
            mtu: port.map_or(0, |port| port.mtu),
            mac: port.map_or(MacAddr::ZERO, |port| port.mac).0,
            host_guard: self.entry.map_or(0, |entry| entry.host_guard),
            ipv4: port.and_then(|port| port.ipv4).map_or([0; 4], |ip| ip.octets()),
            vni,
            ipv6: port.and_then(|port| port.ipv6).map_or([0; 16], |ip| ip.octets()),
            wire: self.entry.and_then(|entry| entry.other_end).map_or(0, |port| port.0 + 1),
        }
    }
}

impl From<io::Error> for Unsupported {
    fn from(error: io::Error) -> Unsupported {
        match error.kind() {
            // It counts maps as locked memory, of which root has little, too.
            io::ErrorKind::PermissionDenied if features::kernel_version() < (5, 11) => Unsupported::Old,
            io::ErrorKind::PermissionDenied => Unsupported::Rights,
            _ => Unsupported::Maps(error),
        }
    }
}

impl FastPath {
    /// Loads the programs for a fabric. If an earlier process did so, its maps are taken over, and the ports in
    /// them are known ([`FastPath::ports`]).
    pub fn load(fabric: &NetNs) -> Result<FastPath, Unsupported> {
        FastPath::load_without(fabric, None)
    }

    /// Loads the programs as [`FastPath::load`] does. Tests leave out a check.
    fn load_without(fabric: &NetNs, check: Option<Check>) -> Result<FastPath, Unsupported> {
        let fabric = NetNs::from_file(File::from(fabric.as_fd().try_clone_to_owned()?))?;
        let found = fabric.run(|| filter::attached(LOOPBACK, Place::ONLY))??;
        let left = found.map(|id| Program::open(id)?.maps()).transpose()?.unwrap_or_default();
        let (maps, taken_over) = Maps::take_over(&left)?;
        let maps = Arc::new(maps);
        // Their connections ended with the process that had them.
        maps.forget_replies().and_then(|()| maps.set_diverted(0))?;
        let load = |name, instructions: &[_]| Program::load(name, LICENSE, instructions, &maps.shared());
        let out = |translates| load("vswitch_out", &program::from_container(check, translates));
        // A kernel that refuses the longer program still has the fast path within networks.
        let (from_container, translates) = match out(true) {
            Ok(program) => (program, Ok(())),
            Err(error) => (out(false)?, Err(Arc::new(error))),
        };
        let from_switch = load("vswitch_in", &program::from_switch())?;
        let delivery = Delivery::start(&fabric, Arc::clone(&maps))?;
        fabric
            .run(|| filter::attach(&from_container, LOOPBACK, Place::ONLY))?
            .map_err(Unsupported::Attach)?;
        let ports = maps.read_ports()?;
        let remote = maps.read_remote()?;
        let nat = Nat::load(Arc::clone(&maps))?;
        let mut fast = FastPath {
            fabric,
            maps,
            from_container,
            from_switch,
            delivery,
            ports,
            endpoints: HashMap::new(),
            remote,
            removed: Counts::default(),
            nat,
            knows_left_connections: taken_over.connections,
            postponed: (!taken_over.ports).then(BTreeMap::new),
            translates,
            translated: BTreeSet::new(),
            crossing: None,
        };
        let keys: Vec<_> = fast.ports.values().filter_map(AttachedPort::key).collect();
        fast.endpoints = keys.into_iter().filter_map(|key| Some((key, fast.owner(key)?))).collect();
        fast.complete_changes()?;
        Ok(fast)
    }

    /// Completes what an earlier process was about to change when it ended. Otherwise a port could get the frames of the one that had
    /// its slot before.
    fn complete_changes(&self) -> io::Result<()> {
        let found = self.maps.read_endpoints()?;
        let is_outdated = |(key, slot): &(&EndpointKey, &u32)| self.endpoints.get(*key) != Some(*slot);
        for (key, _) in found.iter().filter(is_outdated) {
            self.maps.remove_endpoint(key)?;
        }
        let is_missing = |(key, slot): &(&EndpointKey, &u32)| found.get(*key) != Some(*slot);
        self.endpoints
            .iter()
            .filter(is_missing)
            .try_for_each(|(key, slot)| self.maps.add_endpoint(key, *slot))
    }

    /// Adds a port whose interfaces exist, and attaches the programs to them. All of its frames are slow until
    /// [`FastPath::set_ports`]. Idempotent.
    pub fn attach_port(&mut self, id: PortId, interfaces: PortInterfaces) -> Result<(), FastPathError> {
        if self.ports.get(&id).is_some_and(|port| port.interfaces != interfaces) {
            self.remove_ports(&[id])?;
        }
        if !self.ports.contains_key(&id) {
            let port = AttachedPort { slot: self.free_slot()?, interfaces, entry: None };
            self.maps.write_port(port.value(id))?;
            self.maps.link(interfaces.host_end, port.slot)?;
            self.maps.link(interfaces.tap, port.slot)?;
            self.ports.insert(id, port);
        }
        self.delivery.add_port(self.ports[&id].slot, interfaces.host_end)?;
        let programs = [
            (interfaces.host_end, &self.from_container, Postponed::Container),
            (interfaces.tap, &self.from_switch, Postponed::Switch),
        ];
        let postponed = &mut self.postponed;
        let attached = self.fabric.run(|| {
            programs.into_iter().try_for_each(|(interface, program, later)| {
                match to_postpone(postponed, interface) {
                    Some(postponed) => drop(postponed.insert(interface, later)),
                    None => filter::attach(program, interface, Place::ONLY)
                        .map_err(|source| FastPathError::Attach { interface, source })?,
                }
                Ok(())
            })
        })?;
        if attached.is_err() {
            self.remove_ports(&[id])?;
        }
        attached
    }

    /// Replaces the programs that an earlier process with other maps has left. To be called once the ports and the endpoints on other
    /// hosts are set: with incomplete maps, the new programs would pass frames to workers that cannot deliver them yet. Idempotent.
    pub fn finish_take_over(&mut self) -> io::Result<()> {
        let postponed = self.postponed.take().unwrap_or_default();
        let replace = |(interface, later): (&u32, &Postponed)| {
            let program = match later {
                Postponed::Container => &self.from_container,
                Postponed::Switch => &self.from_switch,
                Postponed::Tunnel(program) => program,
            };
            match filter::attach(program, *interface, Place::ONLY) {
                Err(error) if error.raw_os_error() == Some(filter::ENODEV) => Ok(()),
                done => done,
            }
        };
        // A failure does not leave the other interfaces with outdated programs.
        self.fabric.run(|| postponed.iter().map(replace).collect::<Vec<_>>())?.into_iter().collect()
    }

    /// Attaches the programs again to the loopback interface and to those of these ports where they were removed, and restores the
    /// relay.
    pub fn mend(&self, ids: &[PortId]) -> io::Result<()> {
        self.delivery.restore_relay()?;
        let ports = ids.iter().filter_map(|id| self.ports.get(id)).map(|port| port.interfaces);
        let of_ports =
            ports.flat_map(|port| [(port.host_end, &self.from_container), (port.tap, &self.from_switch)]);
        let wanted: Vec<_> = [(LOOPBACK, &self.from_container)].into_iter().chain(of_ports).collect();
        self.fabric.run(|| {
            for (interface, program) in wanted {
                // An interface that is gone is made again with its port.
                if let Ok(None) = filter::attached(interface, Place::ONLY) {
                    filter::attach(program, interface, Place::ONLY)?;
                }
            }
            Ok(())
        })?
    }

    /// The reason why the kernel has no relay, if it has none. Generic XDP programs in containers then miss some frames.
    pub fn relay_error(&self) -> Option<&io::Error> {
        self.delivery.relay_error()
    }

    /// Whether the VXLAN device with the index `device` exists and has its program.
    pub fn has_tunnel(&self, device: u32) -> bool {
        let attached = self.fabric.run(|| filter::attached(device, Place::ONLY));
        attached.is_ok_and(|attached| matches!(attached, Ok(Some(_))))
    }

    /// Sets the addresses that ports may use and receive frames for. Waits, once, only if a port loses rights by it. Idempotent.
    pub fn set_ports(&mut self, entries: &[(PortId, PortEntry)]) -> Result<(), FastPathError> {
        if let Some((id, _)) = entries.iter().find(|(id, _)| !self.ports.contains_key(id)) {
            return Err(FastPathError::NotAttached(*id));
        }
        let changes = entries.iter().map(|(id, entry)| (*id, Some(*entry)));
        let changes = changes.filter(|(id, entry)| self.ports[id].entry != *entry).collect::<Vec<_>>();
        Ok(self.change(&changes, false)?)
    }

    /// Removes ports. When this returns, the programs send nothing to them, and drop what still comes from their
    /// interfaces. Idempotent.
    pub fn remove_ports(&mut self, ids: &[PortId]) -> Result<(), FastPathError> {
        let present = ids.iter().filter(|id| self.ports.contains_key(id));
        let changes = present.map(|id| (*id, None)).collect::<Vec<_>>();
        for (id, _) in &changes {
            let interfaces = self.ports[id].interfaces;
            self.maps.unlink(interfaces.host_end)?;
            self.maps.unlink(interfaces.tap)?;
        }
        self.change(&changes, !changes.is_empty())?;
        for (id, _) in &changes {
            if let Some(port) = self.ports.remove(id) {
                self.removed.add(self.maps.counts(port.slot)?);
                self.maps.clear_counts(port.slot)?;
            }
        }
        Ok(())
    }

    /// The connections to the outside that the kernel translates.
    pub fn nat(&self) -> Nat {
        self.nat.clone()
    }

    /// Whether the connections to the outside that an earlier process has left are known. If they are not, its programs on this host's
    /// interfaces have to go, see [`FastPath::close_crossing`]: these would still translate what remote ends send.
    pub fn knows_left_connections(&self) -> bool {
        self.knows_left_connections
    }

    /// Sets the ports whose connections to the outside may be translated while they are fast. Those that are translated already go on
    /// until their worker ends them.
    pub fn set_translated(&mut self, ports: BTreeSet<PortId>) {
        self.translated = if self.translates.is_ok() { ports } else { BTreeSet::new() };
        self.publish_translated();
    }

    /// Opens the way between the fabric and this host, the calling thread's network namespace, by a veth pair: its end with the index
    /// [`CROSSING`] is in the fabric, and that with the index `host_end` is here. Idempotent, and restores programs that were removed.
    pub fn open_crossing(&mut self, host_end: u32) -> Result<(), OpenCrossingError> {
        self.translates.clone()?;
        if self.crossing.as_ref().is_none_or(|crossing| crossing.host_end != host_end) {
            let load = |name, instructions: &[_]| {
                Program::load(name, LICENSE, instructions, &self.maps.shared()).map_err(Arc::new)
            };
            self.crossing = Some(Crossing {
                host_end,
                to_uplink: load("vswitch_up", &program::to_uplink())?,
                from_uplink: load("vswitch_down", &program::from_uplink(None, host_end))?,
                to_container: load("vswitch_home", &program::to_container(None))?,
            });
            for uplink in self.nat.uplinks() {
                self.nat.set_uplink(uplink, Uplink::Awaited);
            }
        }
        let Some(crossing) = &self.crossing else { return Ok(()) };
        let keep = |program: &Program, interface, place| match filter::attached(interface, place)? {
            Some(id) if program.id()? == id => Ok(()),
            _ => filter::attach(program, interface, place),
        };
        self.fabric.run(|| keep(&crossing.to_container, CROSSING, Place::ONLY))??;
        keep(&crossing.to_uplink, host_end, Place::ONLY)?;
        for uplink in self.nat.uplinks() {
            match keep(&crossing.from_uplink, uplink, place_in_uplinks(self.fabric.id().inode)) {
                Ok(()) => self.nat.set_uplink(uplink, Uplink::Ready),
                // Another interface may get its index.
                Err(error) if error.raw_os_error() == Some(filter::ENODEV) => self.nat.forget_uplink(uplink),
                Err(_) => self.nat.miss_uplink(uplink),
            }
        }
        self.nat.set_open(true);
        Ok(())
    }

    /// Closes the way between the fabric and this host, and removes the programs from these interfaces of this host. Idempotent.
    pub fn close_crossing(&mut self, interfaces: impl IntoIterator<Item = u32>) -> io::Result<()> {
        self.nat.set_open(false);
        self.crossing = None;
        interfaces.into_iter().try_for_each(|interface| {
            self.nat.forget_uplink(interface);
            self.leave_uplink(interface)
        })
    }

    /// Removes the program from an interface of this host, which stays unused until [`Nat::choose_uplinks`] has it among others.
    /// Idempotent.
    pub fn leave_uplink(&self, interface: u32) -> io::Result<()> {
        remove_uplink_program(interface, self.fabric.id().inode)
    }

    /// Does what has to be done now and then: slots of removed connections are used again.
    pub fn recycle(&self) -> io::Result<()> {
        self.nat.recycle()
    }

    /// Removes the connections to the outside that an earlier process has left of ports that are not `known`.
    pub fn remove_left(&self, is_known: impl Fn(PortId) -> bool) -> io::Result<()> {
        self.nat.remove_left(is_known)
    }

    /// The connections whose replies are diverted to workers.
    pub fn diverted_replies(&self) -> DivertedReplies {
        DivertedReplies::new(Arc::clone(&self.maps))
    }

    /// Attaches a program to the VXLAN device with the index `device`. It accepts only frames to `local`, the address of this
    /// host's tunnel endpoint. Frames that are not for the fast path go to `taps`, each flow to one of them, in the form that
    /// [`vswitch_datapath::frame::tunneled`] reads. What is written to the first of them leaves by the device, see [`direct`].
    /// Idempotent.
    pub fn attach_tunnel(
        &mut self,
        device: u32,
        local: IpAddr,
        taps: &[u32],
    ) -> Result<(), AttachTunnelError> {
        if features::kernel_version() < (6, 0) {
            return Err(AttachTunnelError::Kernel);
        }
        let program = program::from_tunnel(None, Origin::TunnelKey { local }, taps);
        let program = Program::load("vswitch_tunnel", LICENSE, &program, &self.maps.shared())?;
        let probes = program::to_tunnel(device, local.is_ipv6());
        let probes = Program::load("vswitch_probe", LICENSE, &probes, &self.maps.shared())?;
        let postponed = &mut self.postponed;
        Ok(self.fabric.run(|| {
            taps.first().map_or(Ok(()), |tap| filter::attach(&probes, *tap, Place::ONLY))?;
            match to_postpone(postponed, device) {
                Some(postponed) => drop(postponed.insert(device, Postponed::Tunnel(program))),
                None => filter::attach(&program, device, Place::ONLY)?,
            }
            Ok::<(), io::Error>(())
        })??)
    }

    /// Sets the endpoints on other hosts, [`REMOTE_ENDPOINTS_MAX`] of them if there are more, which are reached by the VXLAN
    /// device with the index `device`. Waits, once, only if one of them was removed or has changed. Idempotent.
    pub fn set_remote_endpoints(
        &mut self,
        endpoints: &[((Vni, RemoteName), RemoteEndpoint)],
        device: u32,
    ) -> io::Result<()> {
        let wanted = remote_values(endpoints, device);
        let stale: Vec<EndpointKey> = self
            .remote
            .iter()
            .filter(|(key, value)| wanted.get(*key) != Some(value))
            .map(|(key, _)| *key)
            .collect();
        for key in &stale {
            self.maps.remove_remote(key)?;
            self.remote.remove(key);
        }
        if !stale.is_empty() {
            self.maps.wait_for_programs()?;
        }
        for (key, value) in wanted {
            if !self.remote.contains_key(&key) {
                self.maps.add_remote(&key, &value)?;
                self.remote.insert(key, value);
            }
        }
        Ok(())
    }

    /// Whether the maps in the kernel have these endpoints on other hosts, as after [`FastPath::set_remote_endpoints`].
    pub fn has_remote_endpoints(
        &self,
        endpoints: &[((Vni, RemoteName), RemoteEndpoint)],
        device: u32,
    ) -> io::Result<bool> {
        Ok(self.maps.read_remote()? == remote_values(endpoints, device))
    }

    /// Ports for which the maps in the kernel have something else, unlike after [`FastPath::set_ports`].
    pub fn find_outdated(&self, entries: &[(PortId, PortEntry)]) -> io::Result<Vec<PortId>> {
        let known = self.maps.read_ports()?;
        let is_known = |id, entry: &PortEntry| known.get(id).is_some_and(|port| port.entry == Some(*entry));
        Ok(entries.iter().filter(|(id, entry)| !is_known(id, entry)).map(|(id, _)| *id).collect())
    }

    /// Datagrams that took the fast path to and from other hosts. Their bytes are those of the frames before these were cut.
    pub fn tunnel_counts(&self) -> io::Result<Counts> {
        self.maps.counts(TUNNEL_SLOT)
    }

    /// Frames that took the fast path from and to a port since it was attached; `None` for an unknown port.
    pub fn counts(&self, id: PortId) -> io::Result<Option<Counts>> {
        self.ports.get(&id).map(|port| self.maps.counts(port.slot)).transpose()
    }

    /// Sums over all ports, those included that were removed by this process.
    pub fn totals(&self) -> io::Result<Counts> {
        let mut totals = self.removed;
        for port in self.ports.values() {
            totals.add(self.maps.counts(port.slot)?);
        }
        Ok(totals)
    }

    /// All ports, with what they may do; `None` if only [`FastPath::attach_port`] was called.
    pub fn ports(&self) -> impl Iterator<Item = (PortId, PortInterfaces, Option<PortEntry>)> {
        self.ports.iter().map(|(id, port)| (*id, port.interfaces, port.entry))
    }

    fn free_slot(&self) -> Result<u32, FastPathError> {
        let mut is_used = vec![false; PORTS_MAX as usize];
        self.ports.values().for_each(|port| is_used[port.slot as usize] = true);
        is_used.iter().position(|used| !used).map(|slot| slot as u32).ok_or(FastPathError::Full)
    }

    /// Slot of the port that gets frames for a key by the fast path. If several ports have the key, none does.
    fn owner(&self, key: EndpointKey) -> Option<u32> {
        let mut owners = self.ports.values().filter(|port| port.key() == Some(key));
        owners.next().filter(|port| port.is_fast() && owners.next().is_none()).map(|port| port.slot)
    }

    /// Withdraws what ports and their addresses have lost, waits for the programs that run, and grants the rest. `must_wait` says
    /// that something was removed before.
    fn change(&mut self, changes: &[(PortId, Option<PortEntry>)], mut must_wait: bool) -> io::Result<()> {
        let mut keys = Vec::new();
        for (id, entry) in changes {
            let Some(port) = self.ports.get_mut(id) else { continue };
            let before = *port;
            port.entry = *entry;
            keys.extend([before.key(), port.key()].into_iter().flatten());
            let old = before.value(*id);
            let new = port.value(*id);
            let loses_answers =
                old.host_guard == ONLY_ANSWERS && new.host_guard != ONLY_ANSWERS && !port.is_fast();
            if before.is_fast() || loses_answers {
                // Its connections to the outside may go on meanwhile. The larger guard is the stricter one.
                let host_guard = if loses_answers { 0 } else { old.host_guard.max(new.host_guard) };
                self.maps.write_port(PortValue { network: 0, host_guard, ..old })?;
                must_wait = true;
            }
        }
        for key in &keys {
            let published = self.endpoints.get(key).copied();
            if published.is_some() && published != self.owner(*key) {
                self.maps.remove_endpoint(key)?;
                self.endpoints.remove(key);
                must_wait = true;
            }
        }
        if must_wait {
            self.maps.wait_for_programs()?;
        }
        for (id, _) in changes {
            let Some(value) = self.ports.get(id).map(|port| port.value(*id)) else { continue };
            // A program may see half of the first change, in which the port is slow. The second one is a single word.
            self.maps.write_port(PortValue { network: 0, ..value })?;
            self.maps.write_port(value)?;
        }
        for key in keys {
            if let Some(owner) = self.owner(key).filter(|_| !self.endpoints.contains_key(&key)) {
                self.maps.add_endpoint(&key, owner)?;
                self.endpoints.insert(key, owner);
            }
        }
        self.publish_translated();
        Ok(())
    }

    fn publish_translated(&self) {
        let may_have = self.ports.iter().filter(|(id, port)| port.is_fast() && self.translated.contains(id));
        self.nat.set_host_ends(may_have.map(|(id, port)| (*id, port.interfaces.host_end)).collect());
    }
}

/// The list of postponed programs, if the take-over is not finished and the interface has a program that can forward until then.
fn to_postpone(
    postponed: &mut Option<BTreeMap<u32, Postponed>>,
    interface: u32,
) -> Option<&mut BTreeMap<u32, Postponed>> {
    postponed.as_mut().filter(|_| matches!(filter::attached(interface, Place::ONLY), Ok(Some(_))))
}

/// Removes a fabric's program from an interface of this host, the calling thread's network namespace. `fabric` is the inode of its own
/// namespace, which may have ended. Idempotent.
pub fn remove_uplink_program(interface: u32, fabric: u64) -> io::Result<()> {
    filter::detach(interface, place_in_uplinks(fabric))
}

/// Place of the program in this host's interfaces, the same for each process with this fabric.
fn place_in_uplinks(fabric: u64) -> Place {
    const POSITIVE: u64 = i32::MAX as u64;
    Place::behind_others((fabric & POSITIVE) as u32)
}

/// Writes into a [probe](vswitch_datapath::frame::probe) to which tunnel endpoint the VXLAN device sends it. The source port follows from
/// the hash.
pub fn direct(frame: &mut Vec<u8>, vtep: IpAddr, flow_hash: u32) {
    let way = ProbeWay::new(vtep, flow_hash).to_bytes();
    frame.resize(frame.len().max(WAY_AT + way.len()), 0);
    frame[WAY_AT..][..way.len()].copy_from_slice(&way);
}

/// Endpoints on other hosts as the maps have them, [`REMOTE_ENDPOINTS_MAX`] if there are more.
fn remote_values(
    endpoints: &[((Vni, RemoteName), RemoteEndpoint)],
    device: u32,
) -> HashMap<EndpointKey, Vec<u8>> {
    let key = |vni: Vni, name| match name {
        RemoteName::Mac(mac) => endpoint_key(vni.get(), mac),
        RemoteName::OtherEndOf(port) => wire_key(vni.get(), port),
    };
    let value = |vni: Vni, remote: &RemoteEndpoint| RemoteValue::new(vni, remote, device).to_bytes();
    let mut wanted: Vec<(EndpointKey, Vec<u8>)> =
        endpoints.iter().map(|((vni, name), remote)| (key(*vni, *name), value(*vni, remote))).collect();
    if wanted.len() > REMOTE_ENDPOINTS_MAX as usize {
        // Always the same ones, in whatever order they come.
        wanted.sort_unstable();
        wanted.truncate(REMOTE_ENDPOINTS_MAX as usize);
    }
    wanted.into_iter().collect()
}

/// Tests that load programs into the kernel, which takes root on the machine.
#[cfg(test)]
mod in_kernel;
