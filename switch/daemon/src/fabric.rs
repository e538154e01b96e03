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
//!
//! A rootless daemon has a fabric without eBPF programs, for networks within its host; see [`rootless`].

use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use vswitch_datapath::forward::{Verdict, wire_verdict};
use vswitch_datapath::link::LinkSettings;
use vswitch_datapath::tables::{Network, Port, Role, Tables};
use vswitch_dataplane::tap::{RELEASE_PAUSE, Tap, TapConfig, TapError};
use vswitch_dataplane::worker::{AttachError, Dataplane, DetachError};
use vswitch_dataplane::xdp::XdpError;
use vswitch_fastpath::{
    AttachTunnelError, Counts, EnableNatError, FAR_END, FastPath, FastPathError, HOST_GUARD, ONLY_ANSWERS,
    PortEntry, Unsupported, WatchedWireEnd,
};
use vswitch_gateway::Divert;
use vswitch_gateway::host_policy::Inspector;
use vswitch_netlink::{self as netlink, LinkConfig, LinkWatch, NetlinkError};
use vswitch_proto::command::NetworkKind;
use vswitch_proto::command::options::IPV6_MTU_MIN;
use vswitch_proto::id::{EndpointId, PortId};
use vswitch_sys::lock;
use vswitch_sys::netns::{NetNs, NetNsError};

use crate::handover;

mod lan;
mod nat;
mod pairs;
mod path;
mod pin;
mod placement;
mod readings;
mod rootless;
mod tunnel;
mod veth_ports;

pub use lan::WantedLan;
use nat::SetupFailure;
use pairs::OpenPort;
pub use pairs::Pairs;
pub use path::{PortPath, SlowReason};
pub use pin::file_beside;
pub use readings::PortReading;
pub use rootless::RootlessFabric;
pub use veth_ports::VethPorts;

/// Number of seconds between checks of the eBPF programs inside the fabric, which other programs rarely touch.
const MENDED_EVERY_S: u32 = 5;

/// Number of ports whose eBPF programs are checked each time.
const MENDED_AT_ONCE: usize = 64;

/// Length of the queue from a port to its worker, in frames. Each slot takes eight bytes. The queue is shorter than on other TAPs
/// ([`netlink::TX_QUEUE_FRAMES`]), because most frames bypass it. Wires get the longer queue, which holds the bursts of single
/// packets on an impaired link. It cannot be lengthened on demand, because the kernel drops frames during that change.
const SLOW_QUEUE_FRAMES: u32 = 2048;

/// The network namespace of the fast path, and the only writer of its eBPF maps.
#[derive(Debug)]
pub struct Fabric {
    pub pairs: Pairs,
    pin: PathBuf,
    /// The eBPF programs and maps. The lock is held for several milliseconds while a change waits for running programs to finish.
    /// Lock this before the ports of `pairs`.
    fast: Mutex<FastPath>,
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
    pub settings: &'a LinkSettings,
    /// Whether a new interface should be a veth pair instead of a TAP.
    pub wants_veth: bool,
    /// Settings of the TAP. The TAP is either the interface itself or, for a veth pair, a separate device in the fabric.
    pub config: TapConfig,
}

/// Like [`Tap::open`], but also waits for the other users of a multi-queue TAP, which the kernel would let share the device.
/// If the previous daemon passed the TAP on, its descriptors are used instead.
pub fn open_tap(namespace: &NetNs, name: &str, config: TapConfig) -> Result<Tap, TapError> {
    if let Some(tap) = inherited_tap(namespace, name, config) {
        return Ok(tap);
    }

    let deadline = Instant::now() + config.timeout;
    let link = || netlink::link(namespace, name).ok().flatten();
    while !config.must_be_new && link().is_some_and(|link| link.attached_queues > Some(0)) {
        if Instant::now() >= deadline {
            return Err(TapError::InUse(name.into()));
        }
        std::thread::sleep(RELEASE_PAUSE);
    }
    Tap::open(namespace, name, config)
}

/// Takes over a TAP from the previous daemon, with the frames in its queues. If the descriptors do not suit `config`, they are closed,
/// so that the TAP can be opened again.
fn inherited_tap(namespace: &NetNs, name: &str, config: TapConfig) -> Option<Tap> {
    if config.must_be_new {
        return None;
    }

    let mut descriptors = handover::take_tap(namespace, name).into_iter();
    let first = descriptors.next()?;
    let others: Vec<_> = descriptors.collect();

    // A single-queue device keeps its one queue. A multi-queue device must have the wanted number, and no other users.
    if let Some(attached) = netlink::link(namespace, name).ok()??.attached_queues
        && (others.len().max(1) != config.queues || attached as usize != 1 + others.len())
    {
        return None;
    }
    Tap::inherit(name, first, others, config).ok()
}

#[derive(Debug, thiserror::Error)]
pub enum FabricError {
    #[error("cannot create the fast path's network namespace: {0}")]
    Namespace(#[from] NetNsError),
    #[error("cannot mount the fast path's network namespace at {}: {error}", path.display())]
    Pin { path: PathBuf, error: std::io::Error },
    #[error(transparent)]
    Unsupported(#[from] Unsupported),
    #[error(
        "cannot create nftables rules: {0}; the kernel needs nftables with counters and the module nft_dup_netdev"
    )]
    NoRules(std::io::Error),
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
        // After a downgrade, 1.0.0-rc.1 could move or unmount a fabric without the mark.
        netlink::mark(&namespace)?;

        let namespace = Arc::new(namespace);
        let mut fast = FastPath::open(Arc::clone(&namespace))?;
        if let Some(error) = fast.relay_error() {
            // The kernel loads the module by itself if it has it. Some kernels, such as WSL2's, do not, and few users run XDP.
            tracing::info!(
                "generic XDP programs in containers will miss broadcast and multicast frames, because nft_dup_netdev is not \
                 available in this kernel: {error}; if you run such programs, use --ports tap"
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
            pairs: Pairs::new(namespace),
            pin,
            fast: Mutex::new(fast),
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
    /// On failure, a newly created interface is removed again. The calling thread may be in the container's network namespace.
    ///
    /// # Errors
    /// Returns [`TapError::Taken`] if the container has an unrelated interface with this name.
    pub fn attach(&self, new: &NewInterface<'_>, dataplane: &Dataplane) -> Result<Tap, FabricError> {
        let is_kept = self.pairs.create(new)?;
        let opened = self.open_tap(new, dataplane);
        if opened.is_err() && !is_kept {
            // Report the original error, not a cleanup failure.
            let _ = self.detach(new.port);
        }
        opened
    }

    fn open_tap(&self, new: &NewInterface<'_>, dataplane: &Dataplane) -> Result<Tap, FabricError> {
        let is_wire =
            dataplane.tables().port(new.port).is_some_and(|(_, network)| network.kind == NetworkKind::Wire);
        let queue_frames = if is_wire { netlink::TX_QUEUE_FRAMES } else { SLOW_QUEUE_FRAMES };
        let (tap, interfaces) = self.pairs.open_tap(new, queue_frames)?;

        let mut fast = self.fast();
        fast.attach_port(new.port, interfaces)?;
        let before = fast.counts(new.port).ok().flatten().unwrap_or_default();
        let open = OpenPort::new(interfaces, new.settings, before);
        fast.nat().set_kept(new.port, keeps_connections(new.settings));
        lock(&self.pairs.ports).insert(new.port, open);

        // Read the forwarding tables only after inserting the port, so that no table update is missed.
        let tables = dataplane.tables();
        if !Arc::ptr_eq(&lock(&self.followed), &tables) {
            // The pending `follow` would skip this port if its entry changes back meanwhile, so let it update all ports.
            *lock(&self.followed) = Arc::default();
        }

        // Also update the other end of a wire, which was on the slow path while this end was missing.
        let changed = [Some(new.port), other_end(&tables, new.port)].into_iter().flatten();
        let known = |port| Some((port, entry(&fast, port, *lock(&self.pairs.ports).get(&port)?, &tables)?));
        let entries: Vec<_> = changed.filter_map(known).collect();

        // `follow` reports a failure, which concerns only networks with a parent interface.
        _ = fast.set_lan_members(lan::members(&tables));
        set_ports(&mut fast, &entries, &tables)?;
        fast.set_translated(self.translated(&tables));
        Ok(tap)
    }

    /// Returns the index of the host's end of a veth pair whose other end has this name and index in the fabric, and brings it up.
    /// Returns `None` if the pair is missing or the host's end was moved to another namespace.
    fn host_peer(&self, name: &str, index: u32, here: &NetNs) -> Result<Option<u32>, NetlinkError> {
        let Some(peer) = netlink::link(&self.pairs.namespace, name)?.and_then(|link| link.peer) else {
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

    /// Applies new link settings to a port, moving it to the slow path or back to the fast path as needed.
    pub fn set_link(&self, port: PortId, settings: &LinkSettings, dataplane: &Dataplane) {
        let is_slow = settings.is_slow();
        if is_slow {
            self.nat().set_kept(port, keeps_connections(settings));
        }
        self.pairs.set_link(port, settings);
        self.follow_with(Some(port), dataplane);
        if !is_slow {
            self.nat().set_kept(port, false);
        }
    }

    /// Speeds up the frames for the end of a wire; see [`FastPath::watch_wire_end`].
    pub fn watch_wire_end(&self, port: PortId, watch: &LinkWatch, index: u32) -> Option<WatchedWireEnd> {
        self.fast().watch_wire_end(port, watch, index).unwrap_or_else(|error| {
            tracing::warn!(%port, %error, "cannot enable direct delivery in a wire, which will be slower");
            None
        })
    }

    /// Removes a port and its interfaces. Idempotent.
    pub fn detach(&self, port: PortId) -> Result<(), FabricError> {
        let withdrawn = self.withdraw(&[port]);
        self.pairs.remove_links(&[port])?;
        withdrawn
    }

    /// Removes ports but leaves their interfaces, which then neither send nor receive frames. Once this returns, no frame is in
    /// flight to the ports. Idempotent.
    fn withdraw(&self, ports: &[PortId]) -> Result<(), FabricError> {
        let mut fast = self.fast();
        for port in ports {
            lock(&self.pairs.ports).remove(port);
            fast.nat().set_kept(*port, false);
        }
        Ok(fast.remove_ports(ports)?)
    }

    /// Removes the interfaces and map entries that a previous daemon left for ports that are not in `known`. LAN ports are
    /// left to [`Fabric::set_lans`].
    pub fn remove_unknown(&self, known: BTreeMap<PortId, EndpointId>) -> Result<(), FabricError> {
        let in_maps = self.fast().ports().map(|(port, ..)| port).collect();
        let left = self.pairs.find_unknown(known, in_maps)?;
        self.fast().remove_ports(&left)?;
        for port in &left {
            tracing::info!(%port, "removing an interface orphaned by a crash");
        }
        Ok(self.pairs.remove_links(&left)?)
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
                let open = lock(&self.pairs.ports);
                changed.into_iter().chain(also).filter_map(|port| Some((port, *open.get(&port)?))).collect()
            }
            None => lock(&self.pairs.ports).clone(),
        };

        let entries =
            ports.into_iter().filter_map(|(port, open)| Some((port, entry(&fast, port, open, &tables)?)));
        let entries: Vec<(PortId, PortEntry)> = entries.collect();

        if let Err(error) = fast.set_lan_members(lan::members(&tables)) {
            tracing::warn!(%error, "some containers will not receive frames from their LAN");
        }
        if let Err(error) = set_ports(&mut fast, &entries, &tables) {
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

    /// See [`FastPath::close_host_ports`].
    ///
    /// # Errors
    /// Fails if the eBPF map cannot be changed.
    pub fn close_host_ports(&self, ports: &[u16]) -> std::io::Result<()> {
        self.fast().close_host_ports(ports)
    }

    /// Returns the ports whose eBPF map entries differ from `tables`.
    ///
    /// # Errors
    /// Fails if the eBPF maps cannot be read.
    pub fn find_outdated(&self, tables: &Tables) -> std::io::Result<Vec<PortId>> {
        let fast = self.fast();
        let ports = lock(&self.pairs.ports).clone();
        let entries =
            ports.into_iter().filter_map(|(port, open)| Some((port, entry(&fast, port, open, tables)?)));
        let entries: Vec<_> = entries.collect();

        let mut outdated = fast.find_outdated(&entries)?;
        if !fast.has_open_host_ports(&tables.outside)? {
            outdated.extend(host_switch_ports(&entries));
            outdated.sort();
            outdated.dedup();
        }
        Ok(outdated)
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

    /// Returns the path (fast or slow) that a port's frames take to other registered endpoints. Returns `None` if the port has no
    /// interface in the fast path namespace.
    pub fn path(&self, port: PortId, tables: &Tables) -> Option<PortPath> {
        self.pairs.path(port, tables, self.has_tunnel())
    }

    /// Returns a port's fast path counters since this process opened the port.
    pub fn counts(&self, port: PortId) -> Counts {
        since(self.pairs.counts_before(port), self.fast().counts(port).ok().flatten().unwrap_or_default())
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
        if NetNs::open(&self.pin).ok().as_ref() != Some(&*self.pairs.namespace) {
            tracing::warn!(path = %self.pin.display(), "the fast path's network namespace was unmounted; mounting it again");
            restored = pin::mount(&self.pairs.namespace, &self.pin);
        }

        *mended = Mended::Until(last, age_s + 1);
        if age_s + 1 == MENDED_EVERY_S {
            let after = last.map_or(Bound::Unbounded, Bound::Excluded);
            let next: Vec<PortId> = lock(&self.pairs.ports)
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
        self.pairs.unpin_if_unused(&self.pin, || self.close_nat());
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

/// Writes the entries of ports, and the port numbers that the host accepts if one of them is the host's. When these
/// numbers change, [`Tables::changed_ports`] asks for all entries.
fn set_ports(
    fast: &mut FastPath,
    entries: &[(PortId, PortEntry)],
    tables: &Tables,
) -> Result<(), FastPathError> {
    if host_switch_ports(entries).next().is_some()
        && let Err(error) = fast.set_open_host_ports(&tables.outside)
    {
        // Only the workers know the right port numbers now.
        let mut entries = entries.to_vec();
        for (_, entry) in &mut entries {
            entry.is_slow |= entry.host_guard == HOST_GUARD;
        }
        fast.set_ports(&entries)?;
        return Err(error.into());
    }

    fast.set_ports(entries)
}

fn host_switch_ports(entries: &[(PortId, PortEntry)]) -> impl Iterator<Item = PortId> {
    entries.iter().filter(|(_, entry)| entry.host_guard == HOST_GUARD).map(|(id, _)| *id)
}

/// Builds a port's eBPF map entry. A port that was removed from the tables is marked slow, so the kernel forwards nothing to or
/// from it.
fn entry(fast: &FastPath, id: PortId, open: OpenPort, tables: &Tables) -> Option<PortEntry> {
    port_entry(id, open, tables).or_else(|| {
        let known = fast.ports().find(|(port, ..)| *port == id).and_then(|(_, _, entry)| entry);
        known.map(|entry| PortEntry { is_slow: true, host_guard: 0, ..entry })
    })
}

/// Returns what the eBPF programs or the nftables rules must know about a port, or `None` if the port is not in the tables.
fn port_entry(id: PortId, open: OpenPort, tables: &Tables) -> Option<PortEntry> {
    let (port, network) = tables.port(id)?;
    let host_guard = match port.role {
        Role::Host => HOST_GUARD,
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

    Some(PortEntry {
        port: Port { mtu, ..*port },
        is_slow: open.slow_because.is_some()
            || network.is_slow
            || is_alone
            || is_reserved
            || leads_to_host(network)
            || is_too_small_for_ipv6(port),
        host_guard,
        other_end,
        has_lan: network.lan_port().is_some(),
    })
}

/// Returns whether a network is a wire with the host itself at one end. Workers must filter the frames on such a wire.
fn leads_to_host(network: &Network) -> bool {
    network.kind == NetworkKind::Wire && network.host.is_some()
}

/// Returns whether a port's MTU has fallen below the minimum that its interface keeps for IPv6. Workers must split its packets.
fn is_too_small_for_ipv6(port: &Port) -> bool {
    port.ipv6.is_some() && port.mtu < IPV6_MTU_MIN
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
