//! The fabric of a rootless daemon, which cannot load eBPF programs. It holds only ports of networks within this host, and
//! [nftables rules](vswitch_fastpath::rules) forward their frames.
//!
//! # Lifetime
//! The veth pairs exist only as long as the fabric, which must therefore outlive the daemon. It is bind-mounted on a file in the
//! data directory, but a rootless daemon's mounts are private. The shims stay in the mount namespace of the daemon that started
//! them, so the fabric is mounted in each shim's mount namespace too, and the next daemon finds it there.
//!
//! # Taking over
//! A worker cannot deliver frames to a port that this process has not opened yet. The rules of the previous daemon therefore stay as they
//! are until recovery ends, or until a new interface or a change of a link cannot wait for that.
//!
//! # Separation of networks
//! The rules name a receiver by interface index, which is reused when the port's pair is recreated or the store is replaced. No pair is
//! therefore created while the rules may still name a port that is gone.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use vswitch_datapath::link::LinkSettings;
use vswitch_datapath::tables::Tables;
use vswitch_dataplane::tap::Tap;
use vswitch_dataplane::worker::Dataplane;
use vswitch_fastpath::Counts;
use vswitch_fastpath::rules::{RulePort, Rules};
use vswitch_gateway::Divert;
use vswitch_netlink as netlink;
use vswitch_proto::id::{EndpointId, PortId};
use vswitch_sys::lock;
use vswitch_sys::netns::NetNs;

use super::pairs::{FIRST_INDEX, OpenPort, Pairs, host_end_name, tap_name};
use super::{FabricError, NewInterface, PortPath, port_entry, since};

/// Name of the file in the data directory on which the fabric is mounted.
const PIN: &str = "wires.netns";

#[derive(Debug)]
pub struct RootlessFabric {
    pub pairs: Pairs,
    pin: PathBuf,
    /// Lock this before the ports of `pairs`.
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    rules: Rules,
    /// The ports whose rules this process has written.
    written: BTreeMap<PortId, RulePort>,
    /// Whether the rules are still those of the previous daemon.
    is_taking_over: bool,
    /// The detached ports whose rules and counters still exist. They can be removed only once the maps no longer name them.
    detached: BTreeSet<PortId>,
    /// Whether the daemon is stopping, so that the fabric must not be mounted again.
    is_closed: bool,
    /// Sum of the counters of the removed ports.
    removed: Counts,
}

impl State {
    fn remove_detached(&mut self) {
        while !self.is_taking_over
            && let Some(port) = self.detached.pop_first()
        {
            if let Err(error) = self.rules.remove(port) {
                // The rules are replaced when the port number is used again.
                tracing::debug!(%port, %error, "cannot remove the nftables rules of a port");
            }
        }
    }
}

impl RootlessFabric {
    /// Takes over the fabric of a previous daemon. If there is none, it creates one, or returns `None` if `may_create` is false.
    ///
    /// # Errors
    /// Fails if the kernel lacks a required module.
    pub fn open(data_dir: &Path, may_create: bool) -> Result<Option<RootlessFabric>, FabricError> {
        let pin = data_dir.canonicalize()?.join(PIN);
        let found = NetNs::open(&pin).ok().or_else(|| shims(&pin).find_map(|shim| seen_by(shim, &pin)));
        let is_taking_over = found.is_some();
        let namespace = match found {
            Some(namespace) => namespace,
            None if may_create => create_namespace()?,
            None => return Ok(None),
        };

        let rules = Rules::open(&namespace).map_err(FabricError::NoRules)?;
        // Existing ports need their daemon in any case, and `repair` retries the mount.
        if let Err(error) = mount(&namespace, &pin)
            && !is_taking_over
        {
            return Err(FabricError::Pin { path: pin, error });
        }

        let state = State {
            rules,
            written: BTreeMap::new(),
            is_taking_over,
            detached: BTreeSet::new(),
            is_closed: false,
            removed: Counts::default(),
        };
        Ok(Some(RootlessFabric { pairs: Pairs::new(namespace.into()), pin, state: Mutex::new(state) }))
    }

    /// See [`Fabric::attach`](super::Fabric::attach).
    pub(super) fn attach(&self, new: &NewInterface<'_>, dataplane: &Dataplane) -> Result<Tap, FabricError> {
        if new.config.must_be_new || self.pairs.pair(new.port).is_none() {
            self.finish_take_over(dataplane)?;
        }

        let is_kept = self.pairs.create(new)?;
        let open = || {
            let (tap, interfaces) = self.pairs.open_tap(new, netlink::TX_QUEUE_FRAMES)?;
            let mut state = self.state();
            let open = OpenPort::new(interfaces, new.settings, state.rules.counts(new.port));
            lock(&self.pairs.ports).insert(new.port, open);

            state.written.remove(&new.port);
            state.detached.remove(&new.port);
            self.write_rules(&mut state, dataplane)?;
            Ok(tap)
        };

        // Report the original error, not a cleanup failure.
        open().inspect_err(|_| _ = self.detach(&[new.port], is_kept, dataplane))
    }

    /// Removes ports. Their veth pairs stay if `is_kept` is set, but carry no frames.
    pub(super) fn detach(
        &self,
        ports: &[PortId],
        is_kept: bool,
        dataplane: &Dataplane,
    ) -> Result<(), FabricError> {
        let withdrawn = self.withdraw(ports, is_kept, dataplane);
        if is_kept {
            ports.iter().try_for_each(|port| self.pairs.remove_tap(*port))?;
        } else {
            self.pairs.remove_links(ports)?;
        }
        withdrawn
    }

    /// Removes ports but leaves their interfaces, which then carry no frames. The rules and counters stay if `is_kept` is set.
    pub(super) fn withdraw(
        &self,
        ports: &[PortId],
        is_kept: bool,
        dataplane: &Dataplane,
    ) -> Result<(), FabricError> {
        let mut state = self.state();
        let mut blocked = Ok(());
        let mut closed = Vec::new();
        for &port in ports {
            closed.extend(lock(&self.pairs.ports).remove_entry(&port));
            state.written.remove(&port);
            blocked = blocked.and(state.rules.block(port));
        }
        blocked = blocked.and(self.write_rules(&mut state, dataplane));

        for (port, open) in closed {
            let counts = since(open.before, state.rules.counts(port));
            state.removed.add(counts);
        }
        if !is_kept {
            state.detached.extend(ports);
        }
        state.remove_detached();
        Ok(blocked?)
    }

    /// See [`Fabric::set_link`](super::Fabric::set_link).
    pub(super) fn set_link(
        &self,
        port: PortId,
        settings: &LinkSettings,
        dataplane: &Dataplane,
    ) -> Result<(), FabricError> {
        self.pairs.set_link(port, settings);
        self.finish_take_over(dataplane)
    }

    /// Updates the rules to match the workers' tables.
    pub fn follow(&self, dataplane: &Dataplane) -> io::Result<()> {
        self.write_rules(&mut self.state(), dataplane)
    }

    /// Blocks the ports that the previous daemon left and that are not open yet, and updates the rules of all others.
    pub fn finish_take_over(&self, dataplane: &Dataplane) -> Result<(), FabricError> {
        self.take_over(&mut self.state(), dataplane)
    }

    fn take_over(&self, state: &mut State, dataplane: &Dataplane) -> Result<(), FabricError> {
        if state.is_taking_over {
            let mut left = self.pairs.present()?.into_iter().filter(|port| !self.pairs.has(*port));
            left.try_for_each(|port| state.rules.block(port))?;
            state.is_taking_over = false;
        }
        self.write_rules(state, dataplane)?;
        state.remove_detached();
        Ok(())
    }

    fn write_rules(&self, state: &mut State, dataplane: &Dataplane) -> io::Result<()> {
        if state.is_taking_over {
            return Ok(());
        }

        let wanted = self.wanted(&dataplane.tables());
        let mut result = state.rules.set_receivers(&wanted);
        for (id, port) in wanted {
            if state.written.get(&id) == Some(&port) {
                continue;
            }

            match state.rules.set(id, [&host_end_name(id), &tap_name(id)], port) {
                Ok(()) => {}
                // The container has exited or deleted its interface.
                Err(_) if self.pairs.pair(id).is_none() => _ = state.rules.block(id),
                // The old rules might bypass an impairment.
                Err(error) => {
                    _ = state.rules.block(id);
                    state.written.remove(&id);
                    result = Err(error);
                    continue;
                }
            }
            state.written.insert(id, port);
        }

        result
    }

    /// Returns what the rules of the open ports must be generated from.
    fn wanted(&self, tables: &Tables) -> BTreeMap<PortId, RulePort> {
        let port = |id, open: &OpenPort| RulePort {
            interfaces: open.interfaces,
            entry: port_entry(id, *open, tables),
        };
        lock(&self.pairs.ports).iter().map(|(id, open)| (*id, port(*id, open))).collect()
    }

    /// See [`Fabric::divert`](super::Fabric::divert).
    pub fn divert(&self) -> Divert {
        let diverted = self.state().rules.diverted();
        Divert(Arc::new(move |vni, container, client, is_diverted| {
            diverted.set(vni, container, client, is_diverted)
        }))
    }

    pub(super) fn path(&self, port: PortId, tables: &Tables) -> Option<PortPath> {
        self.pairs.path(port, tables, false)
    }

    /// See [`Fabric::counts`](super::Fabric::counts).
    pub(super) fn counts(&self, port: PortId) -> Counts {
        self.counts_in(&self.state(), port)
    }

    fn counts_in(&self, state: &State, port: PortId) -> Counts {
        since(self.pairs.counts_before(port), state.rules.counts(port))
    }

    /// See [`Fabric::totals`](super::Fabric::totals).
    pub(super) fn totals(&self) -> Counts {
        let state = self.state();
        let ports: Vec<PortId> = lock(&self.pairs.ports).keys().copied().collect();
        let mut totals = state.removed;
        ports.into_iter().for_each(|port| totals.add(self.counts_in(&state, port)));
        totals
    }

    /// See [`Fabric::remove_unknown`](super::Fabric::remove_unknown).
    pub(super) fn remove_unknown(
        &self,
        known: BTreeMap<PortId, EndpointId>,
        dataplane: &Dataplane,
    ) -> Result<(), FabricError> {
        let left = self.pairs.find_unknown(known, BTreeSet::new())?;
        if left.is_empty() {
            return Ok(());
        }

        for port in &left {
            tracing::info!(%port, "removing an interface orphaned by a crash");
        }
        self.detach(&left, false, dataplane)
    }

    /// Returns the ports whose rules are missing or were not written for these tables.
    pub fn find_outdated(&self, tables: &Tables) -> Vec<PortId> {
        let state = self.state();
        let mut ports = self.wanted(tables);
        ports.retain(|id, port| {
            let is_current = state.written.get(id) == Some(port) && state.rules.has(*id);
            !is_current && self.pairs.pair(*id).is_some()
        });
        ports.into_keys().collect()
    }

    /// Restores the mount and the rules if another program has removed them, and retries changes that failed. Call this only
    /// after recovery.
    pub(super) fn repair(&self, dataplane: &Dataplane) {
        let Ok(mut state) = self.state.try_lock() else { return };
        if !state.is_closed
            && NetNs::open(&self.pin).ok().as_ref() != Some(&self.pairs.namespace)
            && let Err(error) = mount(&self.pairs.namespace, &self.pin)
        {
            tracing::debug!(%error, path = %self.pin.display(), "cannot mount the fast path's network namespace");
        }

        // Other programs remove whole tables, so one port stands for all.
        let sample = state.written.keys().find(|port| self.pairs.pair(**port).is_some());
        if sample.is_some_and(|port| !state.rules.has(*port)) {
            state.written.clear();
            state.rules.forget_receivers();
        }

        if let Err(error) = self.take_over(&mut state, dataplane) {
            tracing::warn!(%error, "cannot update the nftables rules of the fast path");
        }
    }

    /// See [`Fabric::close`](super::Fabric::close).
    pub(super) fn close(&self) {
        self.state().is_closed = true;
        self.pairs.unpin_if_unused(&self.pin, || ());
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

/// Returns the PIDs of the running shims of the data directory that contains `pin`.
fn shims(pin: &Path) -> impl Iterator<Item = i32> + use<> {
    vswitch_runtime::running_shims(&pin.with_file_name("containers"))
}

/// Opens the network namespace that is mounted on `pin` in a shim's mount namespace.
fn seen_by(shim: i32, pin: &Path) -> Option<NetNs> {
    NetNs::open(&Path::new(&format!("/proc/{shim}/root")).join(pin.strip_prefix("/").ok()?)).ok()
}

/// Mounts the fabric for this process and for each shim, unless it is mounted there.
fn mount(namespace: &NetNs, pin: &Path) -> io::Result<()> {
    if NetNs::open(pin).ok().as_ref() != Some(namespace) {
        namespace.pin(pin)?;
    }
    for shim in shims(pin).filter(|shim| seen_by(*shim, pin).as_ref() != Some(namespace)) {
        if let Err(error) = namespace.pin_for(shim, pin) {
            // The shim may have just exited.
            tracing::debug!(shim, %error, "cannot mount the fast path's network namespace for a shim");
        }
    }
    Ok(())
}

/// Creates a fabric, and checks that the kernel supports veth pairs.
fn create_namespace() -> Result<NetNs, FabricError> {
    let namespace = NetNs::create()?;
    netlink::disable_ipv6(&namespace)?;
    // The pair stays, because deleting an interface takes far longer than creating it.
    netlink::add_nat_link(&namespace, "probe", FIRST_INDEX - 1, &namespace, "probe-peer")?;
    Ok(namespace)
}
