//! The fabric of a rootless daemon, which cannot load eBPF programs. It holds only the ends of wires within this host, and
//! [nftables rules](vswitch_fastpath::wire_rules) forward their frames.
//!
//! # Lifetime
//! The veth pairs exist only as long as the fabric, which must therefore outlive the daemon. It is bind-mounted on a file in the
//! data directory, but a rootless daemon's mounts are private. The shims stay in the mount namespace of the daemon that started
//! them, so the fabric is mounted in each shim's mount namespace too, and the next daemon finds it there.
//!
//! # Separation of wires
//! A rule names its receiver by interface index, which returns when the port's pair is recreated or the store is replaced. No pair is
//! therefore created while a rule may still name a port that is gone.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};

use vswitch_datapath::link::LinkSettings;
use vswitch_datapath::tables::Tables;
use vswitch_dataplane::tap::Tap;
use vswitch_dataplane::worker::Dataplane;
use vswitch_fastpath::Counts;
use vswitch_fastpath::wire_rules::{Route, WireRules};
use vswitch_netlink as netlink;
use vswitch_proto::id::{EndpointId, PortId};
use vswitch_sys::lock;
use vswitch_sys::netns::NetNs;

use super::pairs::{FIRST_INDEX, OpenPort, Pairs, host_end_name, tap_name};
use super::{FabricError, NewInterface, PortPath, other_end, since};

/// Name of the file in the data directory on which the fabric is mounted.
const PIN: &str = "wires.netns";

#[derive(Debug)]
pub struct Wires {
    pub pairs: Pairs,
    pin: PathBuf,
    /// Lock this before the ports of `pairs`.
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    rules: WireRules,
    /// The routes that this process has written.
    routes: BTreeMap<PortId, Route>,
    /// Whether ports that are not open yet may still have the rules of the previous daemon.
    is_taking_over: bool,
    /// Whether the daemon is stopping, so that the fabric must not be mounted again.
    is_closed: bool,
    /// Sum of the counters of the removed ports.
    removed: Counts,
}

impl Wires {
    /// Takes over the fabric of a previous daemon. If there is none, it creates one, or returns `None` if `may_create` is false.
    ///
    /// # Errors
    /// Fails if the kernel lacks a required module.
    pub fn open(data_dir: &Path, may_create: bool) -> Result<Option<Wires>, FabricError> {
        let pin = data_dir.canonicalize()?.join(PIN);
        let found = NetNs::open(&pin).ok().or_else(|| shims(&pin).find_map(|shim| seen_by(shim, &pin)));
        let is_taking_over = found.is_some();
        let namespace = match found {
            Some(namespace) => namespace,
            None if may_create => create_namespace()?,
            None => return Ok(None),
        };
        let rules = WireRules::open(&namespace).map_err(FabricError::NoRules)?;
        // Existing wires need their daemon in any case, and `repair` retries the mount.
        if let Err(error) = mount(&namespace, &pin)
            && !is_taking_over
        {
            return Err(FabricError::Pin { path: pin, error });
        }
        let state = State {
            rules,
            routes: BTreeMap::new(),
            is_taking_over,
            is_closed: false,
            removed: Counts::default(),
        };
        Ok(Some(Wires { pairs: Pairs::new(namespace), pin, state: Mutex::new(state) }))
    }

    /// See [`Fabric::attach`](super::Fabric::attach).
    pub(super) fn attach(&self, new: &NewInterface<'_>, dataplane: &Dataplane) -> Result<Tap, FabricError> {
        if new.config.must_be_new || self.pairs.pair(new.port).is_none() {
            self.finish_take_over(dataplane)?;
        }
        let is_kept = self.pairs.create(new)?;
        let open = || {
            let (tap, interfaces) = self.pairs.open_tap(new, &dataplane.tables())?;
            let mut state = self.state();
            let open = OpenPort::new(interfaces, &new.settings, state.rules.counts(new.port));
            lock(&self.pairs.ports).insert(new.port, open);
            state.routes.remove(&new.port);
            self.write_routes(&mut state, dataplane)?;
            Ok(tap)
        };
        // Report the original error, not a cleanup failure.
        open().inspect_err(|_| _ = self.detach(new.port, is_kept, dataplane))
    }

    /// Removes a port. Its veth pair stays if `is_kept` is set, but carries no frames.
    pub(super) fn detach(
        &self,
        port: PortId,
        is_kept: bool,
        dataplane: &Dataplane,
    ) -> Result<(), FabricError> {
        let mut state = self.state();
        let open = lock(&self.pairs.ports).remove(&port);
        state.routes.remove(&port);
        let blocked = state.rules.block(port).and(self.write_routes(&mut state, dataplane));
        if let Some(open) = open {
            let counts = since(open.before, state.rules.counts(port));
            state.removed.add(counts);
        }
        if !is_kept && let Err(error) = state.rules.remove(port) {
            // The rules are replaced when the port number is used again.
            tracing::debug!(%port, %error, "cannot remove the nftables rules of a port");
        }
        drop(state);
        if is_kept { self.pairs.remove_tap(port) } else { self.pairs.remove_links(port) }?;
        Ok(blocked?)
    }

    /// See [`Fabric::set_link`](super::Fabric::set_link).
    pub(super) fn set_link(
        &self,
        port: PortId,
        settings: &LinkSettings,
        dataplane: &Dataplane,
    ) -> io::Result<()> {
        self.pairs.set_link(port, settings);
        self.follow(dataplane)
    }

    /// Updates the rules to match the workers' tables.
    pub fn follow(&self, dataplane: &Dataplane) -> io::Result<()> {
        self.write_routes(&mut self.state(), dataplane)
    }

    /// Blocks the ports that the previous daemon left and that are not open yet, and updates the rules of all others.
    pub fn finish_take_over(&self, dataplane: &Dataplane) -> Result<(), FabricError> {
        let mut state = self.state();
        if state.is_taking_over {
            let mut left = self.pairs.present()?.into_iter().filter(|port| !self.pairs.has(*port));
            left.try_for_each(|port| state.rules.block(port))?;
            state.is_taking_over = false;
        }
        Ok(self.write_routes(&mut state, dataplane)?)
    }

    fn write_routes(&self, state: &mut State, dataplane: &Dataplane) -> io::Result<()> {
        let tables = dataplane.tables();
        let ports: Vec<PortId> = lock(&self.pairs.ports).keys().copied().collect();
        let mut result = Ok(());
        for port in ports {
            let Some(route) =
                self.route(port, &tables).filter(|route| state.routes.get(&port) != Some(route))
            else {
                continue;
            };
            // Until the other end is open, no worker could deliver the frames that the previous daemon's rule still forwards.
            let awaits_other_end = || other_end(&tables, port).is_some_and(|other| !self.pairs.has(other));
            if state.is_taking_over && !state.routes.contains_key(&port) && awaits_other_end() {
                continue;
            }
            match state.rules.set(port, [&host_end_name(port), &tap_name(port)], route) {
                Ok(()) => {}
                // The container has exited or deleted its interface. The rule must still let go of its receiver.
                Err(_) if self.pairs.pair(port).is_none() => _ = state.rules.block(port),
                // The old rule might bypass an impairment.
                Err(error) => {
                    _ = state.rules.block(port);
                    state.routes.remove(&port);
                    result = Err(error);
                    continue;
                }
            }
            state.routes.insert(port, route);
        }
        result
    }

    fn route(&self, port: PortId, tables: &Tables) -> Option<Route> {
        let interfaces = lock(&self.pairs.ports).get(&port)?.interfaces;
        let other = other_end(tables, port).filter(|_| self.path(port, tables) == Some(PortPath::Fast));
        Some(Route {
            interfaces,
            receiver: other.and_then(|other| Some((other, self.pairs.host_end(other)?))),
        })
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
        let mut result = Ok(());
        for port in self.pairs.find_unknown(known, BTreeSet::new())? {
            tracing::info!(%port, "removing an interface orphaned by a crash");
            result = result.and(self.detach(port, false, dataplane));
        }
        result
    }

    /// Returns the ports whose rules are missing or were not written for these tables.
    pub fn find_outdated(&self, tables: &Tables) -> Vec<PortId> {
        let state = self.state();
        let mut ports: Vec<PortId> = lock(&self.pairs.ports).keys().copied().collect();
        ports.retain(|&port| {
            let is_current =
                state.routes.get(&port).copied() == self.route(port, tables) && state.rules.has(port);
            !is_current && self.pairs.pair(port).is_some()
        });
        ports
    }

    /// Restores the mount and the rules if another program has removed them, and retries changes that failed.
    pub(super) fn repair(&self, dataplane: &Dataplane) {
        let Ok(mut state) = self.state.try_lock() else { return };
        if !state.is_closed
            && NetNs::open(&self.pin).ok().as_ref() != Some(&self.pairs.namespace)
            && let Err(error) = mount(&self.pairs.namespace, &self.pin)
        {
            tracing::debug!(%error, path = %self.pin.display(), "cannot mount the network namespace of the wires");
        }
        // Other programs remove whole tables, so one port stands for all.
        let sample = state.routes.keys().find(|port| self.pairs.pair(**port).is_some());
        if sample.is_some_and(|port| !state.rules.has(*port)) {
            state.routes.clear();
        }
        if let Err(error) = self.write_routes(&mut state, dataplane) {
            tracing::warn!(%error, "cannot update the nftables rules of the wires");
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
            tracing::debug!(shim, %error, "cannot mount the network namespace of the wires for a shim");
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
