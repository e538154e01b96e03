//! Manages the ports whose frames the kernel may forward. Each is a veth pair with one end in the container.
//!
//! The other end, named `v` plus the port number, is in the *fabric*: a network namespace reserved for this purpose. The port's
//! TAP, named `t` plus the port number, is there too. eBPF programs move frames between these interfaces; see
//! [`vswitch_fastpath`].
//!
//! Frames between hosts also pass through the fabric; see [`tunnel`].
//!
//! The fabric is bind-mounted on a file in /run, and its TAPs are persistent. It therefore keeps forwarding between registered
//! endpoints while no daemon runs, and the next daemon with the same data directory takes it over.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use nix::errno::Errno;
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::BindToDevice;
use vswitch_datapath::forward::{Verdict, wire_verdict};
use vswitch_datapath::link::LinkSettings;
use vswitch_datapath::tables::{Network, Port, Role, Tables};
use vswitch_dataplane::tap::{Tap, TapConfig, TapError};
use vswitch_dataplane::worker::{AttachError, Dataplane, DetachError};
use vswitch_dataplane::xdp::XdpError;
use vswitch_fastpath::{
    AttachTunnelError, Counts, EnableNatError, FAR_END, FastPath, FastPathError, ONLY_ANSWERS, PORTS_MAX,
    PortEntry, PortInterfaces, Unsupported, host_guard,
};
use vswitch_gateway::Divert;
use vswitch_gateway::host_policy::Inspector;
use vswitch_netlink::{self as netlink, GSO_BYTES, HostEnd, Link, LinkConfig, NetlinkError};
use vswitch_proto::command::NetworkKind;
use vswitch_proto::id::{EndpointId, PortId};
use vswitch_proto::wire::encapsulation::Encapsulation;
use vswitch_sys::lock;
use vswitch_sys::netns::{NetNs, NetNsError};

mod lan;
mod nat;
mod path;
mod pin;
mod readings;
mod tunnel;

pub use lan::WantedLan;
use nat::SetupFailure;
pub use path::{PortPath, SlowReason};
pub use pin::{Earlier, file_beside};
pub use readings::PortReading;

/// Base for the interface indexes of the ports' veth ends in the fast path namespace. Each index is this value plus the port
/// number. The kernel numbers interfaces from 1 in each namespace.
const FIRST_INDEX: u32 = 1 << 30;

/// Length of the queue from a port to its worker, in frames. Each slot takes eight bytes. The queue is shorter than on other TAPs
/// ([`netlink::TX_QUEUE_FRAMES`]), because most frames bypass it.
const SLOW_QUEUE_FRAMES: u32 = 2048;

/// Number of seconds between checks of the eBPF programs inside the fabric, which other programs rarely touch.
const MENDED_EVERY_S: u32 = 5;

/// Number of ports whose eBPF programs are checked each time.
const MENDED_AT_ONCE: usize = 64;

/// The network namespace of the fast path, and the only writer of its eBPF maps.
#[derive(Debug)]
pub struct Fabric {
    namespace: NetNs,
    pin: PathBuf,
    /// The eBPF programs and maps. The lock is held for several milliseconds while a change waits for running programs to finish.
    /// Lock this before `ports`.
    fast: Mutex<FastPath>,
    ports: Mutex<BTreeMap<PortId, OpenPort>>,
    /// The forwarding tables that were last written to the eBPF maps for all open ports. Lock this after `fast`.
    followed: Mutex<Arc<Tables>>,
    /// Whether a call to [`Fabric::follow`] is pending and has not read the forwarding tables yet.
    is_follow_pending: AtomicBool,
    /// Interface index of the VXLAN device.
    device: Mutex<Option<u32>>,
    /// The LAN ports, including those that a previous daemon left. Lock this before `fast`.
    lans: Mutex<BTreeMap<PortId, lan::LanPort>>,
    mended: Mutex<Mended>,
    /// Whether outbound connections use kernel NAT by default. A network can override this.
    translates: bool,
    /// Whether any network uses kernel NAT, or a previous daemon left offloaded connections behind.
    needs_nat: Mutex<bool>,
    /// Whether connections over this host's bridges must use host sockets; see [`netlink::rules_apply_to_bridges`].
    leaves_bridges: AtomicBool,
    inspector: Mutex<Inspector>,
    /// The reason why kernel NAT is unavailable, if a network needs it and setting it up failed.
    nat_failure: Mutex<Option<SetupFailure>>,
    /// Whether the previous daemon's eBPF port maps are being replaced, because this version cannot read any of them.
    replaces_maps: bool,
    /// Fast path counters at the time this process started.
    before: Counts,
    /// VXLAN device counters at the time this process started.
    tunnels_before: Counts,
}

/// Position of the periodic repair ([`Fabric::repair`]), which checks a few ports at a time.
#[derive(Debug, Clone, Copy)]
enum Mended {
    /// The port that was checked last, and the number of seconds since then.
    Until(Option<PortId>, u32),
    /// The fabric was closed and must not be repaired.
    Closed,
}

/// A switch port that this process has attached to the fast path.
#[derive(Debug, Clone, Copy)]
struct OpenPort {
    interfaces: PortInterfaces,
    /// The reason why the port's link settings require the slow path, or `None` if they allow the fast path.
    slow_because: Option<SlowReason>,
    /// Whether only the frames from the container need the slow path; see [`LinkSettings::is_slow_one_way`].
    is_slow_one_way: bool,
    /// The port's fast path counters at the time this process opened it.
    before: Counts,
}

/// Describes the interface to create or take over for a port.
#[derive(Debug, Clone, Copy)]
pub struct NewInterface<'a> {
    pub port: PortId,
    /// Namespace in which to create the interface.
    pub namespace: &'a NetNs,
    /// Name of the interface in that namespace.
    pub name: &'a str,
    pub link: &'a LinkConfig,
    /// Settings of the link between the interface and the switch.
    pub settings: LinkSettings,
    /// Settings of the TAP. The TAP is either the interface itself or, for a veth pair, a separate device in the fabric.
    pub config: TapConfig,
}

#[derive(Debug, thiserror::Error)]
pub enum FabricError {
    #[error("cannot create the fast path's network namespace: {0}")]
    Namespace(#[from] NetNsError),
    #[error("cannot mount the fast path's network namespace at {}: {error}", path.display())]
    Pin { path: PathBuf, error: std::io::Error },
    #[error(transparent)]
    Unsupported(#[from] Unsupported),
    #[error(transparent)]
    Netlink(#[from] NetlinkError),
    #[error(transparent)]
    Tap(#[from] TapError),
    #[error(transparent)]
    Xdp(#[from] XdpError),
    #[error("cannot check whether the parent interface can be shared with another network; try again later")]
    ParentUnreadable,
    #[error("cannot turn off UDP segmentation offload on the VXLAN device: {0}")]
    UdpSegmentation(std::io::Error),
    #[error(transparent)]
    FastPath(#[from] FastPathError),
    #[error(transparent)]
    AttachTunnel(#[from] AttachTunnelError),
    #[error(transparent)]
    EnableNat(#[from] EnableNatError),
    #[error(transparent)]
    Attach(#[from] AttachError),
    #[error(transparent)]
    Detach(#[from] DetachError),
    #[error("cannot update the fast path: {0}")]
    Io(#[from] std::io::Error),
}

impl Fabric {
    /// Returns whether a previous daemon left a fast path namespace for this data directory.
    pub fn exists(data_dir: &Path) -> bool {
        NetNs::open(&pin::path(data_dir)).is_ok()
    }

    /// Takes over the fast path namespace of a previous daemon, or creates a new one.
    ///
    /// `translates` sets whether outbound connections use kernel NAT in networks that do not override it.
    ///
    /// # Errors
    /// Fails if the kernel lacks a required feature or this process lacks the privileges.
    pub fn open(data_dir: &Path, translates: bool) -> Result<Fabric, FabricError> {
        let pin = pin::path(data_dir);
        let pin_failed = |error| FabricError::Pin { path: pin.clone(), error };
        let found = NetNs::open(&pin).ok();
        let is_new = found.is_none();
        let namespace = match found {
            Some(namespace) => namespace,
            None => {
                let namespace = NetNs::create()?;
                netlink::disable_ipv6(&namespace)?;
                namespace
            }
        };
        netlink::mark(&namespace)?;
        let mut fast = FastPath::load(&namespace)?;
        if let Some(error) = fast.relay_error() {
            tracing::warn!(
                "generic XDP programs in containers will miss broadcast and multicast frames, because nftables cannot duplicate \
                 packets: {error}; load the module nft_dup_netdev and restart vswitchd, or use --ports tap"
            );
        }
        if is_new {
            if let Some(lost) = pin::lost(&pin) {
                nat::remove_programs_of(lost);
            }
            pin::mount(&namespace, &pin).map_err(pin_failed)?;
        } else if !fast.has_inherited_connections() {
            // Removing kernel NAT ends the offloaded connections. The host then rejects their inbound packets, and the workers
            // reject their outbound packets.
            nat::remove(&namespace, &mut fast);
        }
        let has_nat = netlink::link(&namespace, nat::FABRIC_END)?.is_some();
        let before = fast.totals().unwrap_or_default();
        let tunnels_before = fast.tunnel_counts().unwrap_or_default();
        Ok(Fabric {
            lans: Mutex::new(lan::find(&namespace)?),
            replaces_maps: !is_new && fast.ports().next().is_none(),
            namespace,
            pin,
            fast: Mutex::new(fast),
            ports: Mutex::default(),
            followed: Mutex::default(),
            is_follow_pending: AtomicBool::new(false),
            device: Mutex::default(),
            mended: Mutex::new(Mended::Until(None, 0)),
            translates,
            needs_nat: Mutex::new(has_nat),
            leaves_bridges: AtomicBool::new(false),
            inspector: Mutex::new(Inspector::open()),
            nat_failure: Mutex::default(),
            before,
            tunnels_before,
        })
    }

    /// Returns a callback that starts or stops diverting a connection's replies from the fast path to a worker.
    pub fn divert(&self) -> Divert {
        let taken = self.fast().diverted_replies();
        Divert(Arc::new(move |vni, container, client, is_taken| taken.set(vni, container, client, is_taken)))
    }

    /// Creates a port's veth pair, or takes over the existing one, and opens its TAP. The caller configures the container's end.
    /// On failure, a newly created interface is removed again.
    ///
    /// # Errors
    /// Returns [`TapError::Taken`] if the container has an unrelated interface with this name.
    pub fn attach(&self, new: &NewInterface<'_>, dataplane: &Dataplane) -> Result<Tap, FabricError> {
        let is_kept = self.take_over(new)?;
        if !is_kept {
            self.remove_links(new.port)?;
            let name = host_end_name(new.port);
            let host_end = HostEnd { ns: &self.namespace, name: &name, index: FIRST_INDEX + new.port.0 };
            let has_offloads = !new.config.offloads.no_tso;
            netlink::add_veth(&host_end, new.namespace, new.name, new.link, has_offloads)?;
        }
        if is_kept || new.settings.is_down {
            self.set_carrier(new.port, !new.settings.is_down)?;
        }
        let opened = self.open_tap(new, dataplane);
        if opened.is_err() && !is_kept {
            // Report the original error, not a cleanup failure.
            let _ = self.detach(new.port);
        }
        opened
    }

    fn open_tap(&self, new: &NewInterface<'_>, dataplane: &Dataplane) -> Result<Tap, FabricError> {
        let name = tap_name(new.port);
        let tap = Tap::open(&self.namespace, &name, TapConfig { must_be_new: false, ..new.config })?;
        let link = LinkConfig {
            addresses: Vec::new(),
            gateways: Vec::new(),
            tx_queue_frames: SLOW_QUEUE_FRAMES,
            gso_bytes: new.link.gso_bytes.min(GSO_BYTES),
            ..new.link.clone()
        };
        netlink::configure(&self.namespace, &name, &link)?;
        let host_end = self.index_of(&host_end_name(new.port))?;
        let interfaces = PortInterfaces { host_end, tap: self.index_of(&name)? };
        let mut fast = self.fast();
        fast.attach_port(new.port, interfaces)?;
        let before = fast.counts(new.port).ok().flatten().unwrap_or_default();
        let open = OpenPort {
            interfaces,
            slow_because: SlowReason::of_link(&new.settings),
            is_slow_one_way: new.settings.is_slow_one_way(),
            before,
        };
        fast.nat().set_kept(new.port, keeps_connections(&new.settings));
        lock(&self.ports).insert(new.port, open);
        // Read the forwarding tables only after inserting the port, so that no table update is missed.
        let tables = dataplane.tables();
        // Also update the other end of a wire, which was on the slow path while this end was missing.
        let changed = [Some(new.port), other_end(&tables, new.port)].into_iter().flatten();
        let known = |port| Some((port, entry(&fast, port, *lock(&self.ports).get(&port)?, &tables)?));
        let entries: Vec<_> = changed.filter_map(known).collect();
        // `follow` reports a failure, which concerns only networks with a parent interface.
        _ = fast.set_lan_members(lan::members(&tables));
        fast.set_ports(&entries)?;
        fast.set_translated(self.translated(&tables));
        Ok(tap)
    }

    /// Returns the index of the host's end of a veth pair whose other end has this name and index in the fabric, and brings it up.
    /// Returns `None` if the pair is missing or the host's end was moved to another namespace.
    fn host_peer(&self, name: &str, index: u32, here: &NetNs) -> Result<Option<u32>, NetlinkError> {
        let Some(peer) = netlink::link(&self.namespace, name)?.and_then(|link| link.peer) else {
            return Ok(None);
        };
        let Some(host_end) = netlink::link_at(here, peer)?.filter(|link| link.peer == Some(index)) else {
            return Ok(None);
        };
        if !host_end.up {
            tracing::warn!(
                interface = host_end.name,
                "an interface of vswitchd was down; bringing it back up"
            );
            netlink::set_up(here, &host_end.name, true)?;
        }
        Ok(Some(host_end.index))
    }

    /// Returns the index of the named interface in the fabric.
    fn index_of(&self, name: &str) -> Result<u32, NetlinkError> {
        let found = netlink::link(&self.namespace, name)?;
        found.map(|link| link.index).ok_or_else(|| NetlinkError::NoLink(name.into()))
    }

    /// Reuses the container's existing interface if its veth peer is in the fast path namespace, and returns whether it did. An
    /// interface that was orphaned by a crash and cannot be reused is deleted.
    fn take_over(&self, new: &NewInterface<'_>) -> Result<bool, FabricError> {
        let must_be_new = new.config.must_be_new;
        // The port's own pair is kept even if the user moved the interface to another namespace.
        if !must_be_new
            && !self.has(new.port)
            && let Some(end) = self.pair(new.port)
        {
            if end.mtu < new.link.mtu {
                self.set_mtu(new.port, new.link.mtu);
            }
            return Ok(true);
        }
        let Some(link) = netlink::link(new.namespace, new.name)? else { return Ok(false) };
        match self.far_end(new.namespace, &link)? {
            Some(end) if !must_be_new && !self.is_open(&end) => {
                let name = host_end_name(new.port);
                if end.name != name {
                    netlink::delete_link(&self.namespace, &name)?;
                    netlink::rename_link(&self.namespace, &end.name, &name)?;
                }
                Ok(true)
            }
            // Deleting the host end also deletes the container's end.
            Some(end) if !self.is_open(&end) => {
                netlink::delete_link(&self.namespace, &end.name)?;
                Ok(false)
            }
            // The interface's veth peer was in a fast path namespace that no longer exists.
            None if !must_be_new && link.is_ours && !link.is_tap && link.mac == Some(new.link.mac) => {
                netlink::delete_link(new.namespace, new.name)?;
                Ok(false)
            }
            _ => Err(TapError::Taken(new.name.into()).into()),
        }
    }

    /// Returns the veth peer of an interface in `namespace`, if that peer is in the fabric.
    fn far_end(&self, namespace: &NetNs, link: &Link) -> Result<Option<Link>, NetlinkError> {
        let leads_here = netlink::leads_to(namespace, link, &self.namespace)?;
        let Some(index) = link.peer.filter(|_| leads_here) else { return Ok(None) };
        let end = netlink::link_at(&self.namespace, index)?;
        Ok(end.filter(|end| end.peer == Some(link.index) && port_of(&end.name).is_some()))
    }

    /// Returns the port that an interface in `namespace` leads to, if its veth peer is in the fabric.
    pub fn port_behind(&self, namespace: &NetNs, link: &Link) -> Option<PortId> {
        port_of(&self.far_end(namespace, link).ok()??.name)
    }

    /// Returns the fabric's end of a port's veth pair, which a previous daemon may have created.
    pub fn pair(&self, port: PortId) -> Option<Link> {
        netlink::link(&self.namespace, &host_end_name(port)).ok()?
    }

    fn is_open(&self, host_end: &Link) -> bool {
        lock(&self.ports).values().any(|open| open.interfaces.host_end == host_end.index)
    }

    /// Applies new link settings to a port, moving it to the slow path or back to the fast path as needed.
    pub fn set_link(&self, port: PortId, settings: &LinkSettings, dataplane: &Dataplane) {
        let is_slow = settings.is_slow();
        if is_slow {
            self.nat().set_kept(port, keeps_connections(settings));
        }
        if let Some(open) = lock(&self.ports).get_mut(&port) {
            open.slow_because = SlowReason::of_link(settings);
            open.is_slow_one_way = settings.is_slow_one_way();
        }
        self.follow_with(Some(port), dataplane);
        if !is_slow {
            self.nat().set_kept(port, false);
        }
    }

    /// Sets whether the interface of a port has a carrier.
    pub fn set_carrier(&self, port: PortId, has_carrier: bool) -> Result<(), NetlinkError> {
        netlink::set_up(&self.namespace, &host_end_name(port), has_carrier)
    }

    /// Sets the size of the largest packet that a port's container can send. The kernel may refuse it if the container has a
    /// native XDP program. Larger packets are [counted](PortReading::oversized_frames).
    pub fn set_mtu(&self, port: PortId, mtu: u32) {
        if let Err(error) = netlink::set_mtu(&self.namespace, &host_end_name(port), mtu) {
            // A container can cause this at any rate. `doctor` reports the frames that are lost.
            tracing::debug!(%port, %error, "cannot change the MTU of a port");
        }
    }

    /// Returns whether the fabric has reached its maximum number of ports.
    pub fn is_full(&self) -> bool {
        lock(&self.ports).len() >= PORTS_MAX as usize
    }

    /// Returns whether a port has an interface in the fabric.
    pub fn has(&self, port: PortId) -> bool {
        lock(&self.ports).contains_key(&port)
    }

    /// Returns the interface index of a port's veth end in the fast path namespace, or `None` if the port has none.
    pub fn host_end(&self, port: PortId) -> Option<u32> {
        lock(&self.ports).get(&port).map(|open| open.interfaces.host_end)
    }

    /// Returns whether the container's end of a switch port's veth pair is among the interfaces in `links`. Returns `None` if the
    /// veth pair does not exist.
    pub fn is_among(&self, port: PortId, links: &[Link]) -> Option<bool> {
        let host_end = self.host_end(port)?;
        let end = netlink::link_at(&self.namespace, host_end).ok()??;
        Some(links.iter().any(|link| link.peer == Some(host_end) && end.peer == Some(link.index)))
    }

    /// Removes a port and its interfaces. Once this returns, no frame is in flight to the port. Idempotent.
    pub fn detach(&self, port: PortId) -> Result<(), FabricError> {
        let withdrawn = self.withdraw(port);
        self.remove_links(port)?;
        withdrawn
    }

    /// Removes a port but leaves its interface in the container. The interface then neither sends nor receives frames.
    pub fn detach_kept(&self, port: PortId) -> Result<(), FabricError> {
        let withdrawn = self.withdraw(port);
        netlink::delete_link(&self.namespace, &tap_name(port))?;
        withdrawn
    }

    fn withdraw(&self, port: PortId) -> Result<(), FabricError> {
        let mut fast = self.fast();
        lock(&self.ports).remove(&port);
        fast.nat().set_kept(port, false);
        Ok(fast.remove_ports(&[port])?)
    }

    fn remove_links(&self, port: PortId) -> Result<(), NetlinkError> {
        let names = [host_end_name(port), tap_name(port)];
        // Add 1, because interface group 0 is the default group.
        netlink::delete_links(&self.namespace, &names.each_ref().map(String::as_str), port.0 + 1)
    }

    /// Records a port's endpoint in the alias of the fabric's end, which a container cannot change.
    pub fn sign(&self, port: PortId, endpoint: EndpointId) -> Result<(), NetlinkError> {
        netlink::sign(&self.namespace, &host_end_name(port), &endpoint.short())
    }

    /// Removes the interfaces and map entries that a previous daemon left for ports that are not in `known`. LAN ports are
    /// left to [`Fabric::set_lans`].
    pub fn remove_unknown(&self, mut known: BTreeMap<PortId, EndpointId>) -> Result<(), FabricError> {
        let links = netlink::links(&self.namespace)?;
        // A daemon with another store may have used the same port number. Taking its interface over would put that interface's
        // container into the wrong network.
        for link in links.iter().filter(|link| !link.owner.is_empty()) {
            if let Some(port) = port_of(&link.name)
                && known.get(&port).is_some_and(|endpoint| endpoint.short() != link.owner)
            {
                known.remove(&port);
            }
        }
        let mut left: BTreeSet<PortId> = links.iter().filter_map(|link| port_of(&link.name)).collect();
        left.extend(self.fast().ports().map(|(port, ..)| port));
        let left: Vec<PortId> =
            left.into_iter().filter(|port| !known.contains_key(port) && port.lan().is_none()).collect();
        self.fast().remove_ports(&left)?;
        for port in left {
            tracing::info!(%port, "removing an interface orphaned by a crash");
            self.remove_links(port)?;
        }
        Ok(())
    }

    /// Requests an update of the eBPF maps, and returns whether the caller must call [`Fabric::follow`]. Returns `false` if an
    /// earlier call is still waiting for the lock, since that call will apply the newest tables.
    pub fn request_follow(&self) -> bool {
        !self.is_follow_pending.swap(true, Ordering::SeqCst)
    }

    /// Updates the eBPF maps to match the workers' tables. If the update restricts a port's traffic, this blocks until the eBPF
    /// programs that were already running have finished.
    pub fn follow(&self, dataplane: &Dataplane) {
        self.follow_with(None, dataplane);
    }

    /// Updates the eBPF maps like [`Fabric::follow`]. The map entry of the switch port `also` is rewritten even if the forwarding
    /// tables did not change for that port.
    fn follow_with(&self, also: Option<PortId>, dataplane: &Dataplane) {
        let mut fast = self.fast();
        self.is_follow_pending.store(false, Ordering::SeqCst);
        let tables = dataplane.tables();
        let before = std::mem::replace(&mut *lock(&self.followed), Arc::clone(&tables));
        let is_same = Arc::ptr_eq(&before, &tables);
        let changed = if is_same { Some(Vec::new()) } else { tables.changed_ports(&before) };
        let ports: BTreeMap<PortId, OpenPort> = match changed {
            Some(changed) => {
                let open = lock(&self.ports);
                changed.into_iter().chain(also).filter_map(|port| Some((port, *open.get(&port)?))).collect()
            }
            None => lock(&self.ports).clone(),
        };
        let entries =
            ports.into_iter().filter_map(|(port, open)| Some((port, entry(&fast, port, open, &tables)?)));
        let entries: Vec<(PortId, PortEntry)> = entries.collect();
        if let Err(error) = fast.set_lan_members(lan::members(&tables)) {
            tracing::warn!(%error, "some containers will not receive frames from their LAN");
        }
        if let Err(error) = fast.set_ports(&entries) {
            tracing::warn!(%error, "cannot apply a change to the fast path");
            // The next call updates all ports.
            *lock(&self.followed) = Arc::default();
        }
        let device = *lock(&self.device);
        let far = device.map(|device| fast.set_remote_endpoints(&tunnel::far_endpoints(&tables), device));
        if let Some(Err(error)) = far {
            tracing::warn!(%error, "cannot update the fast path's remote endpoints");
        }
        if !is_same {
            fast.set_translated(self.translated(&tables));
        }
        // Containers that exited while no daemon was running may be detected only after startup.
        if let Err(error) = fast.remove_left(|port| tables.ports.contains_key(&port)) {
            tracing::warn!(%error, "cannot remove the kernel NAT entries of removed containers");
        }
        drop(fast);
        self.update_nat(dataplane);
    }

    /// Returns whether the previous daemon's eBPF maps are being replaced. If so, attach all ports before calling
    /// [`Fabric::finish_take_over`]. Any other port loses frames until it is attached.
    pub fn replaces_maps(&self) -> bool {
        self.replaces_maps
    }

    /// Completes the takeover from an older daemon whose eBPF maps could not be reused, by replacing its eBPF programs.
    pub fn finish_take_over(&self, dataplane: &Dataplane) {
        self.follow(dataplane);
        if let Err(error) = self.fast().finish_take_over() {
            tracing::warn!(%error, "an interface still has the fast path program of an earlier vswitchd");
        }
    }

    /// Returns the ports whose eBPF map entries differ from `tables`.
    ///
    /// # Errors
    /// Fails if the eBPF maps cannot be read.
    pub fn find_outdated(&self, tables: &Tables) -> std::io::Result<Vec<PortId>> {
        let fast = self.fast();
        let ports = lock(&self.ports).clone();
        let entries =
            ports.into_iter().filter_map(|(port, open)| Some((port, entry(&fast, port, open, tables)?)));
        fast.find_outdated(&entries.collect::<Vec<_>>())
    }

    /// Returns whether the remote endpoints in the eBPF maps match `tables`.
    ///
    /// # Errors
    /// Fails if the eBPF maps cannot be read.
    pub fn knows_far_endpoints(&self, tables: &Tables) -> std::io::Result<bool> {
        let fast = self.fast();
        let device = *lock(&self.device);
        device.map_or(Ok(true), |device| fast.has_remote_endpoints(&tunnel::far_endpoints(tables), device))
    }

    /// Returns the ports whose veth pair was deleted.
    pub fn find_dead(&self) -> Vec<PortId> {
        let ports: Vec<PortId> = lock(&self.ports).keys().copied().collect();
        if ports.is_empty() {
            return ports;
        }
        let dead = self.namespace.run(|| {
            // Binding one socket to each name is several times cheaper than if_nametoindex(3), which opens a socket for each.
            let Ok(socket) = UnixDatagram::unbound() else { return Vec::new() };
            let bind = |port: PortId| setsockopt(&socket, BindToDevice, &host_end_name(port).into());
            ports.into_iter().filter(|port| bind(*port) == Err(Errno::ENODEV)).collect()
        });
        let dead = dead.unwrap_or_default();
        // Ignore ports that were detached in the meantime.
        let ports = lock(&self.ports);
        dead.into_iter().filter(|port| ports.contains_key(port)).collect()
    }

    /// Returns the path (fast or slow) that a port's frames take to other registered endpoints. Returns `None` if the port has no
    /// interface in the fast path namespace.
    pub fn path(&self, port: PortId, tables: &Tables) -> Option<PortPath> {
        let open = *lock(&self.ports).get(&port)?;
        let network = tables.port(port).map(|(_, network)| network);
        Some(match (open.slow_because, network) {
            (Some(reason), _) => PortPath::Slow(reason),
            (_, Some(network)) if network.kind == NetworkKind::Unaddressed => {
                PortPath::Slow(SlowReason::Unaddressed)
            }
            (_, Some(network)) if network.is_isolated => PortPath::Slow(SlowReason::Isolated),
            (_, Some(network)) if network.is_slow => PortPath::Slow(SlowReason::NetworkOption),
            (_, Some(network)) if leads_to_host(network) => PortPath::Slow(SlowReason::WireToHost),
            (_, Some(network)) if network.kind == NetworkKind::Wire => {
                self.path_of_wire(port, network, tables)
            }
            _ => PortPath::Fast,
        })
    }

    /// Returns whether frames from one end of a wire take the fast or the slow path, which depends on the other end. The caller
    /// has already checked the link settings and network options of `port`.
    fn path_of_wire(&self, port: PortId, network: &Network, tables: &Tables) -> PortPath {
        match other_end(tables, port).map(|other| (other, lock(&self.ports).get(&other).copied())) {
            None => PortPath::Slow(SlowReason::LinkDown),
            Some((FAR_END, _)) if network.encapsulation == Encapsulation::Encrypted => {
                PortPath::Slow(SlowReason::Encrypted)
            }
            Some((FAR_END, _)) if self.has_tunnel() => PortPath::Fast,
            Some((FAR_END, _)) => PortPath::Slow(SlowReason::UserspaceTunnel),
            Some((other, None)) if other.lan().is_some() => PortPath::Slow(SlowReason::OtherEndUsesXdp),
            Some((_, None)) => PortPath::Slow(SlowReason::OtherEndIsTap),
            Some((_, Some(other))) if other.slow_because.is_some() => {
                PortPath::Slow(SlowReason::OtherEndIsSlow)
            }
            Some(_) => PortPath::Fast,
        }
    }

    /// Returns a port's fast path counters since this process opened the port.
    pub fn counts(&self, port: PortId) -> Counts {
        let before = lock(&self.ports).get(&port).map(|open| open.before).unwrap_or_default();
        since(before, self.fast().counts(port).ok().flatten().unwrap_or_default())
    }

    /// Returns the fast path counters of all ports since this process started.
    pub fn totals(&self) -> Counts {
        since(self.before, self.fast().totals().unwrap_or_default())
    }

    /// Restores parts of the fast path that other programs have removed. Call this once a second.
    ///
    /// Each call checks kernel NAT, and the bind mount that keeps the namespace alive after this process exits. Every
    /// [`MENDED_EVERY_S`] seconds, it also checks the eBPF programs of the next [`MENDED_AT_ONCE`] ports.
    pub fn repair(&self) {
        // An earlier call may still be blocked by a change in progress.
        let Ok(mut mended) = self.mended.try_lock() else { return };
        let Mended::Until(last, age_s) = *mended else { return };
        let mut restored = Ok(());
        if NetNs::open(&self.pin).ok().as_ref() != Some(&self.namespace) {
            tracing::warn!(path = %self.pin.display(), "the fast path's network namespace was unmounted; mounting it again");
            restored = pin::mount(&self.namespace, &self.pin);
        }
        *mended = Mended::Until(last, age_s + 1);
        if age_s + 1 == MENDED_EVERY_S {
            let after = last.map_or(Bound::Unbounded, Bound::Excluded);
            let next: Vec<PortId> = lock(&self.ports)
                .range((after, Bound::Unbounded))
                .take(MENDED_AT_ONCE)
                .map(|(port, _)| *port)
                .collect();
            *mended = Mended::Until(next.last().copied().filter(|_| next.len() == MENDED_AT_ONCE), 0);
            restored = restored.and_then(|()| self.fast().repair(&next));
        }
        if let Err(error) = restored {
            tracing::warn!(%error, "cannot repair the fast path");
        }
        self.repair_nat();
    }

    /// Removes the namespace if it has no ports, so that nothing is left on the host.
    pub fn close(&self) {
        *lock(&self.mended) = Mended::Closed;
        let links = netlink::links(&self.namespace).unwrap_or_default();
        if links.iter().any(|link| port_of(&link.name).is_some()) {
            return;
        }
        self.close_nat();
        if let Err(error) = NetNs::unpin(&self.pin) {
            tracing::warn!(%error, path = %self.pin.display(), "cannot remove the fast path's unused network namespace");
        }
    }

    fn fast(&self) -> MutexGuard<'_, FastPath> {
        lock(&self.fast)
    }
}

/// Returns whether a container's kernel NAT connections stay open under these link settings. They do if the link is down, which
/// only stalls them. They also do if only the frames sent by the container need the slow path.
fn keeps_connections(settings: &LinkSettings) -> bool {
    settings.is_down || settings.is_slow_one_way()
}

/// Builds a port's eBPF map entry. A port that was removed from the tables is marked slow, so the kernel forwards nothing to or
/// from it.
fn entry(fast: &FastPath, id: PortId, open: OpenPort, tables: &Tables) -> Option<PortEntry> {
    if let Some((port, network)) = tables.port(id) {
        let host_guard = match port.role {
            Role::Host => host_guard(&tables.outside),
            _ if open.is_slow_one_way => ONLY_ANSWERS,
            _ => 0,
        };
        let other_end = other_end(tables, id);
        let is_alone = network.kind == NetworkKind::Wire && other_end.is_none();
        // A wire to another host carries VLAN-tagged frames too, so the limit is the tunnel's MTU.
        let mtu = if other_end == Some(FAR_END) { tables.tunnel_mtu } else { port.mtu };
        // The eBPF programs would accept the port's registered address without further checks.
        let mut addresses = port.ipv4.map(Into::into).into_iter().chain(port.ipv6.map(Into::into));
        let is_reserved =
            network.lan.as_ref().is_some_and(|lan| addresses.any(|ip| lan.reserves(&tables.outside, ip)));
        return Some(PortEntry {
            port: Port { mtu, ..*port },
            is_slow: open.slow_because.is_some()
                || network.is_slow
                || is_alone
                || is_reserved
                || leads_to_host(network),
            host_guard,
            other_end,
            has_lan: network.lan_port().is_some(),
        });
    }
    let known = fast.ports().find(|(port, ..)| *port == id).and_then(|(_, _, entry)| entry);
    known.map(|entry| PortEntry { is_slow: true, host_guard: 0, ..entry })
}

/// Returns whether a network is a wire with the host itself at one end. Workers must filter the frames on such a wire.
fn leads_to_host(network: &Network) -> bool {
    network.kind == NetworkKind::Wire && network.host.is_some()
}

/// Returns the port at the other end of a wire, or [`FAR_END`] if that end is on another host. Returns `None` if the port is not
/// on a wire or the other end is missing.
fn other_end(tables: &Tables, port: PortId) -> Option<PortId> {
    match wire_verdict(tables, port)? {
        Verdict::Port(other) => Some(other),
        Verdict::Tunnel(_) => Some(FAR_END),
        _ => None,
    }
}

fn since(before: Counts, now: Counts) -> Counts {
    Counts {
        sent_frames: now.sent_frames.saturating_sub(before.sent_frames),
        sent_bytes: now.sent_bytes.saturating_sub(before.sent_bytes),
        received_frames: now.received_frames.saturating_sub(before.received_frames),
        received_bytes: now.received_bytes.saturating_sub(before.received_bytes),
    }
}

fn host_end_name(port: PortId) -> String {
    format!("v{}", port.0)
}

fn tap_name(port: PortId) -> String {
    format!("t{}", port.0)
}

/// Returns the port that an interface in the fabric belongs to, based on its name.
fn port_of(name: &str) -> Option<PortId> {
    name.strip_prefix(['v', 't'])?.parse().ok().map(PortId)
}
