//! The fast path: eBPF programs that forward frames between registered endpoints without leaving the kernel.
//!
//! The programs are written in C, in the crate's `bpf` directory. This library loads them and maintains their maps. A daemon
//! without root uses nftables [`rules`] instead.
//!
//! # Theory of operation
//! A port is a veth pair. One end is in the container. The other end, the *host end*, is in the *fabric*, a dedicated network
//! namespace. The fabric also contains the port's TAP, which a worker thread reads and writes. eBPF programs on the host end and
//! on the TAP redirect the frames:
//!
//! ```text
//! container's eth0 == host end -> from_container ─ fast ─> eth0 of another container
//!                                              └─ slow ─> TAP -> worker: decide, and all that follows
//! container's eth0 <───────────── from_worker <────────── TAP <─ worker
//! ```
//!
//! Frames between hosts pass through the kernel's VXLAN device, which is also in the fabric. A map gives the programs the tunnel
//! endpoint (VTEP) of each endpoint on another host:
//!
//! ```text
//! container's eth0 == host end -> from_container ─ fast ─> VXLAN device ─> other host
//! container's eth0 <─ fast ─ from_tunnel <─ VXLAN device <─ other host
//!                                      └─ slow ─> a worker's TAP, prefixed with the frame's origin
//! ```
//!
//! A frame takes the fast path only if `decide` would forward it to the same port without recording anything. Both endpoints must
//! be registered, and the frame must need no deeper inspection. `bpf/checks.h` lists the conditions. All other frames take the
//! slow path through a worker, which is always correct. A port can be marked as slow, so that all frames from and to it take the
//! slow path. In a wire (a point-to-point network), every frame is forwarded unchanged to the other end.
//!
//! # Order of changes
//! [`FastPath`] is the only writer of the maps, apart from the per-connection maps ([`nat`], [`DivertedReplies`]). It applies a
//! change in three steps. It revokes the old permissions, waits for all running programs to finish (an RCU grace period), and
//! then grants the new permissions. A change therefore applies to every frame sent after the call returns. The wait also ensures
//! that no program still holds a pointer to a map entry whose memory the kernel reuses.
//!
//! # Order of frames
//! Frames on the fast path may overtake frames on the slow path. All frames of a flow therefore take the same path, unless the
//! switch port is reconfigured. `docs/linux.md` lists the exceptions.
//!
//! # Restart
//! The programs and maps live as long as the fabric and its interfaces, so they keep forwarding while no daemon runs. The next
//! daemon finds the maps through the program on the fabric's loopback interface, and replaces the programs with its own. If the
//! new version uses a different map layout, it recreates those maps. The old programs keep forwarding with the old maps until the
//! new maps are filled ([`FastPath::finish_take_over`]). Connections to external hosts are lost only if the layout of the NAT
//! maps has changed.
// These macros panic if the write fails, as it does on a full disk.
#![cfg_attr(not(test), deny(clippy::print_stderr, clippy::print_stdout))]

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsFd;
use std::sync::Arc;

use vswitch_datapath::frame::probe::WAY_AT;
use vswitch_datapath::tables::{Map, Port, Role};
use vswitch_proto::id::{MacAddr, PortId, Vni};
use vswitch_sys::bpf::{LoadError, Program};
use vswitch_sys::features;
use vswitch_sys::netns::NetNs;
use zerocopy::IntoBytes;

use delivery::Delivery;
use filter::Place;
use layout::{
    EndpointKey, LAN_MEMBER, LAN_PORT, PortValue, ProbeRoute, RemoteValue, Settings, TUNNEL_SLOT, TunnelKey,
    endpoint_key, lan_key, wire_key,
};
use maps::Maps;
use nat::{Nat, Uplink};

mod chains;
mod delivery;
mod filter;
pub mod first_packets;
mod host_ports;
pub mod lan;
mod layout;
mod maps;
pub mod nat;
mod program;
mod replies;
pub mod rules;
pub mod xdp;

pub use delivery::WatchedWireEnd;
pub use filter::{has_foreign_filter, has_ingress_qdisc};
pub use layout::{Counts, PORTS_MAX, REMOTE_ENDPOINTS_MAX, REPLIES_MAX, TRANSLATIONS_MAX};
pub use replies::DivertedReplies;

/// Index of the loopback interface in every network namespace. In the fabric, the nftables relay (see `delivery.rs`) is attached
/// to this interface. So is an eBPF program that lets the next daemon find the maps.
const LOOPBACK: u32 = 1;

/// Interface index, in the fabric, of the veth pair that leads to the host. It cannot collide with a port's interfaces, because
/// the kernel assigns indexes upward from 1.
pub const NAT_LINK: u32 = (1 << 30) - 1;

/// Indexes of a port's two interfaces in the fabric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PortInterfaces {
    /// The end of the veth pair that is outside the container.
    pub host_end: u32,
    pub tap: u32,
}

/// Fast path configuration of a port: its registered addresses, and whether it may use the fast path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PortEntry {
    pub port: Port,
    /// Whether all frames from and to the port take the slow path.
    pub is_slow: bool,
    /// Restricts which frames this switch port receives over the fast path. For the switch port that connects the host to a
    /// network, the value is [`HOST_GUARD`]. For a container's port, it is 0 (no restriction) or [`ONLY_ANSWERS`].
    pub host_guard: u16,
    /// The switch port at the other end if this port is part of a wire, or [`FAR_END`] if the other end is on another host. This
    /// port then receives all frames from the other end, and no other frames.
    pub other_end: Option<PortId>,
    /// Whether the port's network has a LAN port on this host.
    pub has_lan: bool,
}

impl PortEntry {
    /// Returns the map key under which this port is looked up as a destination.
    fn key(&self) -> EndpointKey {
        let vni = self.port.vni.get();
        match self.other_end {
            Some(from) => wire_key(vni, from),
            None if self.port.role == Role::Lan => lan_key(vni),
            None => endpoint_key(vni, self.port.mac),
        }
    }
}

/// Placeholder switch port ID for the end of a wire that is on another host. No real port has this ID.
pub const FAR_END: PortId = PortId::FAR_END;

/// Value of `host_guard` for a port that uses the slow path but keeps its kernel NAT connections. Replies from external hosts are
/// still offloaded, but frames from other containers take the slow path.
pub const ONLY_ANSWERS: u16 = u16::MAX;

/// Value of `host_guard` for the host's own switch port; see [`FastPath::set_open_host_ports`].
pub const HOST_GUARD: u16 = 256;

/// Identifies an endpoint on another host within its network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RemoteName {
    Mac(MacAddr),
    /// The endpoint is the remote end of the wire that this local port belongs to.
    OtherEndOf(PortId),
}

/// An endpoint on another host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RemoteEndpoint {
    /// Address of the other host's VXLAN tunnel endpoint.
    pub vtep: IpAddr,
    pub ipv4: Option<Ipv4Addr>,
    pub ipv6: Option<Ipv6Addr>,
}

/// The reason why the fast path is unavailable on this host.
#[derive(Debug, thiserror::Error)]
pub enum Unsupported {
    #[error("eBPF programs need root (CAP_BPF and CAP_NET_ADMIN)")]
    Rights,
    #[error("this kernel is too old for the eBPF fast path; Linux 5.12 or newer is needed")]
    Old,
    #[error("{0}; Linux 5.12 or newer is needed")]
    Load(#[from] LoadError),
    #[error(
        "cannot attach eBPF programs to interfaces: {0}; the kernel needs CONFIG_NET_CLS_BPF and CONFIG_NET_SCH_INGRESS"
    )]
    Attach(io::Error),
    #[error("cannot create the eBPF maps of the fast path: {0}")]
    Maps(io::Error),
}

/// An error from updating the fast path.
#[derive(Debug, thiserror::Error)]
pub enum FastPathError {
    #[error("the fast path has reached its limit of {PORTS_MAX} ports")]
    Full,
    #[error("port {0} is not attached to the fast path")]
    NotAttached(PortId),
    #[error("cannot attach the eBPF program to the interface with index {interface}: {source}")]
    Attach { interface: u32, source: io::Error },
    #[error("cannot update the eBPF maps of the fast path: {0}")]
    Map(#[from] io::Error),
}

/// The reason why VXLAN frames from other hosts cannot use the fast path.
#[derive(Debug, thiserror::Error)]
pub enum AttachTunnelError {
    #[error(
        "this kernel does not report the destination address of VXLAN packets to eBPF programs; Linux 6.0 or newer is needed"
    )]
    Kernel,
    #[error(transparent)]
    Load(#[from] LoadError),
    #[error("cannot attach the eBPF program that receives VXLAN packets: {0}")]
    Attach(#[from] io::Error),
}

/// The reason why connections to external hosts cannot be offloaded to the kernel.
#[derive(Debug, thiserror::Error)]
pub enum EnableNatError {
    #[error(transparent)]
    Load(#[from] Arc<LoadError>),
    #[error("cannot attach the eBPF programs for kernel NAT: {0}")]
    Attach(#[from] io::Error),
}

/// Owns the eBPF programs and maps of a fabric. Only one instance may exist per fabric.
#[derive(Debug)]
pub struct FastPath {
    fabric: Arc<NetNs>,
    maps: Arc<Maps>,
    from_container: Program,
    from_worker: Program,
    delivery: Delivery,
    ports: BTreeMap<PortId, AttachedPort>,
    /// Userspace copy of the eBPF map of local endpoints, which gives each endpoint's index in the port array.
    endpoints: HashMap<EndpointKey, u32>,
    /// Userspace copy of the eBPF map of endpoints on other hosts.
    remote: Map<EndpointKey, RemoteValue>,
    /// Userspace copy of the eBPF map of endpoints in networks with a LAN port.
    lan_members: HashSet<EndpointKey>,
    /// Accumulated counters of the ports that were removed.
    removed: Counts,
    nat: Nat,
    /// See [`FastPath::has_inherited_connections`].
    has_inherited_connections: bool,
    /// The eBPF programs to attach once the new maps are filled, by interface index. They replace the previous daemon's programs.
    /// `None` if no such takeover is in progress.
    postponed: Option<BTreeMap<u32, Postponed>>,
    /// Result of loading the variant of `from_container` that includes NAT.
    translates: Result<(), Arc<LoadError>>,
    /// Ports whose connections to external hosts may use kernel NAT.
    translated: BTreeSet<PortId>,
    nat_programs: Option<NatPrograms>,
}

/// An eBPF program to attach once the takeover from the previous daemon is finished. The variants stand for `from_container`,
/// `from_worker` and `from_tunnel`.
#[derive(Debug)]
enum Postponed {
    Container,
    Switch,
    Tunnel(Program),
}

/// The veth pair that links the fabric to the host (`vswitch0`), and the NAT programs that use it.
#[derive(Debug)]
struct NatPrograms {
    /// Index of the pair's interface in the host's namespace.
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
    fn key(&self) -> Option<EndpointKey> {
        self.entry.map(|entry| entry.key())
    }

    fn is_fast(&self) -> bool {
        self.entry.is_some_and(|entry| !entry.is_slow)
    }

    fn value(&self, id: PortId) -> PortValue {
        let port = self.entry.map(|entry| entry.port);
        let vni = port.map_or(0, |port| port.vni.get());
        PortValue {
            slot: self.slot as u16,
            lan: match self.entry {
                Some(entry) if entry.port.role == Role::Lan => LAN_PORT,
                Some(entry) if entry.has_lan => LAN_MEMBER,
                _ => 0,
            },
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
            // Before Linux 5.11, maps count as locked memory, and that limit is low even for root.
            io::ErrorKind::PermissionDenied if features::kernel_version() < (5, 11) => Unsupported::Old,
            io::ErrorKind::PermissionDenied => Unsupported::Rights,
            _ => Unsupported::Maps(error),
        }
    }
}

impl FastPath {
    /// Loads the eBPF programs for a fabric. If a previous daemon left maps behind, they are reused, and [`FastPath::ports`]
    /// lists the ports found in them.
    pub fn open(fabric: Arc<NetNs>) -> Result<FastPath, Unsupported> {
        let found = fabric.run(|| filter::attached(LOOPBACK, Place::ONLY))??;
        let left = found.map(|id| Program::open(id)?.maps()).transpose()?.unwrap_or_default();
        let (maps, taken_over) = Maps::take_over(&left)?;
        let maps = Arc::new(maps);

        // The connections with diverted replies closed when the previous daemon exited.
        maps.forget_replies().and_then(|()| maps.set_diverted(0))?;

        let load = |function, name| maps.load(function, name, &Settings::default());
        // If the kernel rejects the larger program with NAT, the fast path still works within networks.
        let (from_container, translates) = match load("from_container", "vswitch_out") {
            Ok(program) => (program, Ok(())),
            Err(error) => (load("from_container_without_nat", "vswitch_out")?, Err(Arc::new(error))),
        };
        let from_worker = load("from_worker", "vswitch_in")?;

        let delivery = Delivery::start(&fabric, Arc::clone(&maps))?;
        fabric
            .run(|| filter::attach(&from_container, LOOPBACK, Place::ONLY))?
            .map_err(Unsupported::Attach)?;

        let ports = maps.read_ports()?;
        let remote = maps.read_remote()?;
        let lan_members = maps.read_lan_members()?;
        let nat = Nat::load(Arc::clone(&maps))?;
        let mut fast = FastPath {
            fabric,
            maps,
            from_container,
            from_worker,
            delivery,
            ports,
            endpoints: HashMap::new(),
            remote,
            lan_members,
            removed: Counts::default(),
            nat,
            has_inherited_connections: taken_over.connections,
            postponed: (!taken_over.ports).then(BTreeMap::new),
            translates,
            translated: BTreeSet::new(),
            nat_programs: None,
        };

        let keys: Vec<_> = fast.ports.values().filter_map(AttachedPort::key).collect();
        fast.endpoints = keys.into_iter().filter_map(|key| Some((key, fast.owner(key)?))).collect();
        fast.complete_changes()?;
        Ok(fast)
    }

    /// Completes any map update that was interrupted when the previous daemon exited. Otherwise a port could receive frames meant
    /// for a removed port that had the same index in the port array.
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

    /// Adds a port and attaches the programs to its interfaces, which must exist. The port uses the slow path until it is
    /// configured with [`FastPath::set_ports`]. Idempotent.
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
        // A previous daemon may have configured the port as the end of a wire.
        self.add_relay(id, self.ports[&id].entry)?;

        let programs = [
            (interfaces.host_end, &self.from_container, Postponed::Container),
            (interfaces.tap, &self.from_worker, Postponed::Switch),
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

    /// Gives a port its own relay rule if `entry` makes it one end of a wire within this host.
    fn add_relay(&mut self, id: PortId, entry: Option<PortEntry>) -> io::Result<()> {
        if entry.and_then(|entry| entry.other_end).is_none_or(|other| other == FAR_END) || id.lan().is_some()
        {
            return Ok(());
        }
        self.delivery.add_wire_end(&self.fabric, id, self.ports[&id].interfaces.host_end)
    }

    /// Lets the frames for the end of a wire skip the veth driver. `index` is the end's interface index in its container, and
    /// `socket` is an rtnetlink socket there that has joined `RTMGRP_LINK`. The socket keeps receiving all its messages.
    ///
    /// Returns `None` if the port is not attached, or if the interface's counters would miss such frames on this kernel.
    pub fn watch_wire_end(
        &self,
        id: PortId,
        socket: impl AsFd,
        index: u32,
    ) -> io::Result<Option<WatchedWireEnd>> {
        // The frames are counted since Linux 6.7, and in the long-term series 6.1 and 6.6.
        let version = features::kernel_version();
        let port = self.ports.get(&id).filter(|_| version == (6, 1) || version >= (6, 6));
        port.map(|port| self.delivery.watch_wire_end(port.slot, socket.as_fd(), index)).transpose()
    }

    /// Replaces the programs of a previous daemon whose maps could not be reused. Idempotent.
    ///
    /// Call this after the ports and remote endpoints are set. With incomplete maps, the new programs would pass frames to
    /// workers that cannot deliver them yet.
    pub fn finish_take_over(&mut self) -> io::Result<()> {
        let postponed = self.postponed.take().unwrap_or_default();
        let replace = |(interface, later): (&u32, &Postponed)| {
            let program = match later {
                Postponed::Container => &self.from_container,
                Postponed::Switch => &self.from_worker,
                Postponed::Tunnel(program) => program,
            };
            match filter::attach(program, *interface, Place::ONLY) {
                Err(error) if error.raw_os_error() == Some(filter::ENODEV) => Ok(()),
                done => done,
            }
        };
        // Try every interface, so that one failure does not leave outdated programs on the others.
        self.fabric.run(|| postponed.iter().map(replace).collect::<Vec<_>>())?.into_iter().collect()
    }

    /// Reattaches any programs that are missing from the loopback interface or from the given ports, and restores the relay.
    pub fn repair(&mut self, ids: &[PortId]) -> io::Result<()> {
        self.delivery.restore_relay()?;
        for (id, _, entry) in self.ports().collect::<Vec<_>>() {
            self.add_relay(id, entry)?;
        }

        let ports = ids.iter().filter_map(|id| self.ports.get(id)).map(|port| port.interfaces);
        let of_ports =
            ports.flat_map(|port| [(port.host_end, &self.from_container), (port.tap, &self.from_worker)]);
        let wanted: Vec<_> = [(LOOPBACK, &self.from_container)].into_iter().chain(of_ports).collect();

        self.fabric.run(|| {
            for (interface, program) in wanted {
                // Skip interfaces that no longer exist. They are recreated together with their port.
                if let Ok(None) = filter::attached(interface, Place::ONLY) {
                    filter::attach(program, interface, Place::ONLY)?;
                }
            }
            Ok(())
        })?
    }

    /// Returns the error that prevented setting up the nftables relay, if any. Without the relay, generic XDP programs in
    /// containers miss some frames.
    pub fn relay_error(&self) -> Option<&io::Error> {
        self.delivery.relay_error()
    }

    /// Returns whether the VXLAN device with the index `device` exists and has a program attached.
    pub fn has_tunnel(&self, device: u32) -> bool {
        let attached = self.fabric.run(|| filter::attached(device, Place::ONLY));
        attached.is_ok_and(|attached| matches!(attached, Ok(Some(_))))
    }

    /// Updates the fast path configuration of the given switch ports, including their registered addresses. If any port loses a
    /// permission, this blocks for one RCU grace period. Idempotent.
    pub fn set_ports(&mut self, entries: &[(PortId, PortEntry)]) -> Result<(), FastPathError> {
        if let Some((id, _)) = entries.iter().find(|(id, _)| !self.ports.contains_key(id)) {
            return Err(FastPathError::NotAttached(*id));
        }
        let changes = entries.iter().map(|(id, entry)| (*id, Some(*entry)));
        let changes = changes.filter(|(id, entry)| self.ports[id].entry != *entry).collect::<Vec<_>>();
        if changes.is_empty() {
            return Ok(());
        }
        // Apply the changes even if a rule is missing, because they may revoke permissions. `repair` adds the rule later.
        let relayed = changes.iter().try_for_each(|(id, entry)| self.add_relay(*id, *entry));
        Ok(self.change(&changes, false).and(relayed)?)
    }

    /// Removes ports. After this returns, the programs forward nothing to these ports and drop any frames from their interfaces.
    /// Idempotent.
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
                self.delivery.remove_port(*id, port.slot)?;
                self.removed.add(self.maps.counts(port.slot)?);
                self.maps.clear_counts(port.slot)?;
            }
        }

        Ok(())
    }

    /// Returns a handle to the table of connections that use kernel NAT.
    pub fn nat(&self) -> Nat {
        self.nat.clone()
    }

    /// Returns whether the NAT maps of the previous daemon were reused. If not, that daemon's eBPF programs would keep
    /// translating inbound packets, and must be detached from the host's interfaces with [`FastPath::disable_nat`].
    pub fn has_inherited_connections(&self) -> bool {
        self.has_inherited_connections
    }

    /// Sets the ports that may use kernel NAT while they are on the fast path. Connections that are already translated continue
    /// until their worker closes them.
    pub fn set_translated(&mut self, ports: BTreeSet<PortId>) {
        if self.translates.is_ok() && ports != self.translated {
            self.translated = ports;
            self.publish_translated();
        }
    }

    /// Enables kernel NAT by attaching its programs to the host's external interfaces and to the veth pair between the fabric and
    /// the host. Calling it again restores any programs that were removed.
    ///
    /// The calling thread must be in the host's network namespace. The pair has the index [`NAT_LINK`] in the fabric and the
    /// index `host_end` on the host.
    pub fn enable_nat(&mut self, host_end: u32) -> Result<(), EnableNatError> {
        self.translates.clone()?;

        if self.nat_programs.as_ref().is_none_or(|nat_programs| nat_programs.host_end != host_end) {
            let settings = Settings { nat_link: host_end, ..Settings::default() };
            let load = |function, name| self.maps.load(function, name, &settings).map_err(Arc::new);
            self.nat_programs = Some(NatPrograms {
                host_end,
                to_uplink: load("to_uplink", "vswitch_up")?,
                from_uplink: load("from_uplink", "vswitch_down")?,
                to_container: load("to_container", "vswitch_home")?,
            });
            for uplink in self.nat.uplinks() {
                self.nat.set_uplink(uplink, Uplink::Awaited);
            }
        }

        let Some(nat_programs) = &self.nat_programs else { return Ok(()) };
        let keep = |program: &Program, interface, place| match filter::attached(interface, place)? {
            Some(id) if program.id()? == id => Ok(()),
            _ => filter::attach(program, interface, place),
        };
        self.fabric.run(|| keep(&nat_programs.to_container, NAT_LINK, Place::ONLY))??;
        keep(&nat_programs.to_uplink, host_end, Place::ONLY)?;

        for uplink in self.nat.uplinks() {
            match keep(&nat_programs.from_uplink, uplink, place_in_uplinks(self.fabric.id().inode)) {
                Ok(()) => self.nat.set_uplink(uplink, Uplink::Ready),
                // The interface was deleted, and a new interface may reuse its index.
                Err(error) if error.raw_os_error() == Some(filter::ENODEV) => self.nat.forget_uplink(uplink),
                Err(_) => self.nat.miss_uplink(uplink),
            }
        }

        self.nat.set_open(true);
        Ok(())
    }

    /// Disables kernel NAT for new connections, and detaches the NAT program from the given host interfaces. Idempotent.
    pub fn disable_nat(&mut self, interfaces: impl IntoIterator<Item = u32>) -> io::Result<()> {
        self.nat.set_open(false);
        self.nat_programs = None;
        interfaces.into_iter().try_for_each(|interface| {
            self.nat.forget_uplink(interface);
            self.leave_uplink(interface)
        })
    }

    /// Detaches the NAT program from a host interface. Kernel NAT does not use the interface until [`Nat::choose_uplinks`]
    /// selects it again. Idempotent.
    pub fn leave_uplink(&self, interface: u32) -> io::Result<()> {
        remove_uplink_program(interface, self.fabric.id().inode)
    }

    /// Frees the slots of removed NAT connections for reuse. Call this periodically.
    pub fn recycle(&self) -> io::Result<()> {
        self.nat.recycle()
    }

    /// Removes the kernel NAT connections that the previous daemon left behind. A connection is kept if `is_known` returns true
    /// for its switch port.
    pub fn remove_left(&self, is_known: impl Fn(PortId) -> bool) -> io::Result<()> {
        self.nat.remove_left(is_known)
    }

    /// Returns a handle to the set of connections whose replies are diverted to workers.
    pub fn diverted_replies(&self) -> DivertedReplies {
        DivertedReplies::new(Arc::clone(&self.maps))
    }

    /// Attaches the receive program to the VXLAN device with the index `device`. Idempotent.
    ///
    /// `local` is the address of this host's tunnel endpoint. All packets are sent from it, and only packets sent to it are
    /// accepted. Frames that need the slow path are spread over `taps` by flow hash, in the format that
    /// [`vswitch_datapath::frame::tunneled`] parses. Frames written to the first TAP are sent through the VXLAN device (see
    /// [`direct`]).
    pub fn attach_tunnel(
        &mut self,
        device: u32,
        local: IpAddr,
        taps: &[u32],
    ) -> Result<(), AttachTunnelError> {
        if features::kernel_version() < (6, 0) {
            return Err(AttachTunnelError::Kernel);
        }

        let settings = Settings::of_tunnel(device, local, taps);
        self.maps.set_source(&settings.local_vtep)?;
        let program = self.maps.load("from_tunnel", "vswitch_tunnel", &settings)?;
        let probes = self.maps.load("send_probe", "vswitch_probe", &settings)?;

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

    /// Sets the endpoints on other hosts, which are reached through the VXLAN device with the index `device`. At most
    /// [`REMOTE_ENDPOINTS_MAX`] are stored. If any endpoint was removed or changed, this blocks for one RCU grace period.
    /// Idempotent.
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

    /// Returns whether the kernel's map holds exactly what [`FastPath::set_remote_endpoints`] would write for these endpoints.
    pub fn has_remote_endpoints(
        &self,
        endpoints: &[((Vni, RemoteName), RemoteEndpoint)],
        device: u32,
    ) -> io::Result<bool> {
        Ok(self.maps.read_remote()? == remote_values(endpoints, device))
    }

    /// Returns the ports whose entries in the kernel's maps differ from what [`FastPath::set_ports`] would write.
    pub fn find_outdated(&self, entries: &[(PortId, PortEntry)]) -> io::Result<Vec<PortId>> {
        let known = self.maps.read_ports()?;
        let is_known = |id, entry: &PortEntry| known.get(id).is_some_and(|port| port.entry == Some(*entry));
        Ok(entries.iter().filter(|(id, entry)| !is_known(id, entry)).map(|(id, _)| *id).collect())
    }

    /// Returns the counters for VXLAN packets that took the fast path to and from other hosts. Bytes are counted from the frames
    /// before segmentation.
    pub fn tunnel_counts(&self) -> io::Result<Counts> {
        self.maps.counts(TUNNEL_SLOT)
    }

    /// Returns the counters for frames that took the fast path from and to a port since it was attached, or `None` for an unknown
    /// port.
    pub fn counts(&self, id: PortId) -> io::Result<Option<Counts>> {
        self.ports.get(&id).map(|port| self.maps.counts(port.slot)).transpose()
    }

    /// Returns the counters summed over all ports, including ports that this process has removed.
    pub fn totals(&self) -> io::Result<Counts> {
        let mut totals = self.removed;
        for port in self.ports.values() {
            totals.add(self.maps.counts(port.slot)?);
        }
        Ok(totals)
    }

    /// Lists all ports with their interfaces and configuration. The configuration is `None` if only [`FastPath::attach_port`] was
    /// called for the port.
    pub fn ports(&self) -> impl Iterator<Item = (PortId, PortInterfaces, Option<PortEntry>)> {
        self.ports.iter().map(|(id, port)| (*id, port.interfaces, port.entry))
    }

    fn free_slot(&self) -> Result<u32, FastPathError> {
        let mut is_used = vec![false; PORTS_MAX as usize];
        self.ports.values().for_each(|port| is_used[port.slot as usize] = true);
        is_used.iter().position(|used| !used).map(|slot| slot as u32).ok_or(FastPathError::Full)
    }

    /// Returns the port array index of the port that an endpoint key refers to. Returns `None` if that port uses the slow path or
    /// several ports share the key.
    fn owner(&self, key: EndpointKey) -> Option<u32> {
        let mut owners = self.ports.values().filter(|port| port.key() == Some(key));
        owners.next().filter(|port| port.is_fast() && owners.next().is_none()).map(|port| port.slot)
    }

    /// Applies port changes: revokes the old permissions, waits for running programs to finish, and grants the new permissions.
    /// The caller sets `must_wait` if it has already removed map entries.
    fn change(&mut self, changes: &[(PortId, Option<PortEntry>)], must_wait: bool) -> io::Result<()> {
        let written = self.write_changes(changes, must_wait);
        self.publish_translated();
        written
    }

    fn write_changes(
        &mut self,
        changes: &[(PortId, Option<PortEntry>)],
        mut must_wait: bool,
    ) -> io::Result<()> {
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
                // The port's NAT connections may continue during the change. The larger `host_guard` keeps both
                // `ONLY_ANSWERS` and the checks for the host in force until it is complete.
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
            // An eBPF program may see a partly written entry. So first write the entry with `network` set to 0, which keeps the
            // port on the slow path. Then set `network`, which is a single word.
            self.maps.write_port(PortValue { network: 0, ..value })?;
            self.maps.write_port(value)?;
        }

        for key in keys {
            if let Some(owner) = self.owner(key).filter(|_| !self.endpoints.contains_key(&key)) {
                self.maps.add_endpoint(&key, owner)?;
                self.endpoints.insert(key, owner);
            }
        }

        Ok(())
    }

    fn publish_translated(&self) {
        let may_have = self.ports.iter().filter(|(id, port)| port.is_fast() && self.translated.contains(id));
        self.nat.set_host_ends(may_have.map(|(id, port)| (*id, port.interfaces.host_end)).collect());
    }
}

/// Returns the list of programs to attach later, if attaching to `interface` must be postponed. That is the case during a
/// takeover from the previous daemon, while its eBPF program still forwards the interface's frames.
fn to_postpone(
    postponed: &mut Option<BTreeMap<u32, Postponed>>,
    interface: u32,
) -> Option<&mut BTreeMap<u32, Postponed>> {
    postponed.as_mut().filter(|_| matches!(filter::attached(interface, Place::ONLY), Ok(Some(_))))
}

/// Detaches a fabric's NAT program from an interface in the calling thread's network namespace. `fabric` is the inode number of
/// the fabric's namespace, which may no longer exist. Idempotent.
pub fn remove_uplink_program(interface: u32, fabric: u64) -> io::Result<()> {
    filter::detach(interface, place_in_uplinks(fabric))
}

/// Returns the tc handle and priority of the NAT program on the host's interfaces. They depend only on the fabric, so they stay
/// the same across daemon restarts.
fn place_in_uplinks(fabric: u64) -> Place {
    const POSITIVE: u64 = i32::MAX as u64;
    Place::behind_others((fabric & POSITIVE) as u32)
}

/// Writes the destination tunnel endpoint and the flow hash into a [probe](vswitch_datapath::frame::probe) for the VXLAN device.
/// The device derives the UDP source port from the hash.
pub fn direct(frame: &mut Vec<u8>, vtep: IpAddr, flow_hash: u32) {
    let route = ProbeRoute { flow_hash, tunnel: TunnelKey::new(0, vtep) };
    frame.resize(frame.len().max(WAY_AT + size_of::<ProbeRoute>()), 0);
    frame[WAY_AT..][..size_of::<ProbeRoute>()].copy_from_slice(route.as_bytes());
}

/// Encodes the endpoints on other hosts as map entries, keeping at most [`REMOTE_ENDPOINTS_MAX`].
fn remote_values(
    endpoints: &[((Vni, RemoteName), RemoteEndpoint)],
    device: u32,
) -> Map<EndpointKey, RemoteValue> {
    let key = |vni: Vni, name| match name {
        RemoteName::Mac(mac) => endpoint_key(vni.get(), mac),
        RemoteName::OtherEndOf(port) => wire_key(vni.get(), port),
    };
    let value = |vni: Vni, remote: &RemoteEndpoint| RemoteValue::new(vni, remote, device);
    let mut wanted: Vec<(EndpointKey, RemoteValue)> =
        endpoints.iter().map(|((vni, name), remote)| (key(*vni, *name), value(*vni, remote))).collect();
    if wanted.len() > REMOTE_ENDPOINTS_MAX as usize {
        // Sort first, so that the same endpoints are kept regardless of their input order.
        wanted.sort_unstable_by(|(a, _), (b, _)| a.as_bytes().cmp(b.as_bytes()));
        wanted.truncate(REMOTE_ENDPOINTS_MAX as usize);
    }
    wanted.into_iter().collect()
}

/// Tests that load eBPF programs into the kernel. They require root on the machine.
#[cfg(test)]
mod in_kernel;
