//! The way between the fabric and this host for connections that the kernel translates ([`vswitch_fastpath::nat`]): a veth pair, and
//! programs on the interfaces by which this host reaches others. It exists while a network wants it.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::sync::{MutexGuard, PoisonError};

use vswitch_datapath::forward::tables::{Network, Tables};
use vswitch_dataplane::netlink::{self, Interface};
use vswitch_dataplane::worker::Dataplane;
use vswitch_fastpath::nat::{HostInterface, Nat};
use vswitch_fastpath::{CROSSING, FastPath, OpenCrossingError, remove_uplink_program};
use vswitch_proto::id::PortId;
use vswitch_sys::netns::NetNs;

use super::{Fabric, FabricError};

/// Name of the end in the fabric.
pub(super) const FABRIC_END: &str = "crossing";

/// Name of this host's end. The kernel puts the first free number at its end.
const HOST_END: &str = "vswitch%d";

/// Reason why there is no way to this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Obstacle {
    reason: String,
    /// Whether the kernel has refused a program, as it would do each time.
    is_final: bool,
}

impl Fabric {
    /// The connections to the outside that the kernel translates.
    pub fn nat(&self) -> Nat {
        self.fast().nat()
    }

    /// Whether connections beyond their networks may pass the kernel alone.
    pub fn has_crossing(&self) -> bool {
        self.nat().is_open()
    }

    /// Why sockets carry all connections beyond their networks.
    pub fn why_no_crossing(&self) -> String {
        let reason = self.obstacle().as_ref().map(|obstacle| obstacle.reason.clone());
        reason.unwrap_or_else(|| "no network has use for the kernel's way".into())
    }

    /// Whether the kernel may carry new connections of a port beyond its network.
    pub fn has_translated(&self, port: PortId) -> bool {
        let nat = self.nat();
        nat.is_open() && nat.admits(port)
    }

    fn translates(&self, network: &Network) -> bool {
        !network.is_slow && network.kind.has_addresses() && network.is_translated.unwrap_or(self.translates)
    }

    /// Ports of networks whose connections to the outside the kernel may translate.
    pub(super) fn translated<'a>(&self, tables: &'a Tables) -> BTreeSet<PortId> {
        let networks = tables.networks.values().map(|network| &**network);
        let networks = networks.filter(|network| self.translates(network));
        let of_containers = |network: &'a Network| {
            network.ports.iter().copied().filter(|port| network.host_port != Some(*port))
        };
        networks.flat_map(of_containers).collect()
    }

    /// Opens or closes the way as the networks want it, and has workers end the connections that are no longer allowed.
    pub(super) fn follow_crossing(&self, dataplane: &Dataplane) {
        // Several changes may be followed at the same time. The last one to be here sees the newest tables.
        let mut is_needed = self.needs_crossing();
        let is_wanted = dataplane.tables().networks.values().any(|network| self.translates(network));
        let was_needed = std::mem::replace(&mut *is_needed, is_wanted);
        if is_wanted && !self.has_crossing() {
            self.restore_crossing();
        }
        if (is_wanted || was_needed)
            && let Err(error) = dataplane.check_flows()
        {
            tracing::warn!(%error, "connections beyond their networks are not checked");
        }
        if was_needed && !is_wanted {
            self.close_crossing();
        }
    }

    /// Restores what others have removed of the way, and prepares further interfaces of this host.
    pub(super) fn mend_crossing(&self) {
        if *self.needs_crossing() {
            self.restore_crossing();
        }
    }

    /// Publishes the host's current configuration to the workers, if any network wants the kernel path.
    pub fn inspect_host(&self, is_firewall_changed: bool) {
        let is_needed = *self.needs_crossing();
        if is_needed {
            self.publish_policy(&self.nat(), is_firewall_changed);
        }
    }

    fn publish_policy(&self, nat: &Nat, is_firewall_changed: bool) {
        let mut inspector = self.inspector.lock().unwrap_or_else(PoisonError::into_inner);
        if is_firewall_changed || inspector.has_read_failed() {
            inspector.read_firewall();
        }
        let policy = inspector.policy(&nat.uplinks());
        if policy != *nat.policy() {
            nat.set_policy(policy);
        }
    }

    /// Returns the index of this host's end of the veth pair. Creates the pair if it is missing or that end was moved to another namespace,
    /// and sets that end up.
    fn require_pair(&self, here: &NetNs) -> Result<u32, FabricError> {
        let fabric_end = netlink::link(&self.namespace, FABRIC_END)?;
        let host_end =
            fabric_end.as_ref().and_then(|link| link.peer).map(|index| netlink::link_at(here, index));
        if let Some(host_end) = host_end.transpose()?.flatten().filter(|link| link.peer == Some(CROSSING)) {
            if !host_end.up {
                tracing::warn!(interface = host_end.name, "the interface was set down; setting it up again");
                netlink::set_up(here, &host_end.name, true)?;
            }
            return Ok(host_end.index);
        }
        if fabric_end.is_some() {
            netlink::delete_link(&self.namespace, FABRIC_END)?;
        }
        Ok(netlink::add_crossing(&self.namespace, FABRIC_END, CROSSING, here, HOST_END)?)
    }

    fn needs_crossing(&self) -> MutexGuard<'_, bool> {
        self.needs_crossing.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn obstacle(&self) -> MutexGuard<'_, Option<Obstacle>> {
        self.obstacle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Opens the way, or restores it. Sockets serve without it, so a reason against it is not a fault, and is logged once.
    fn restore_crossing(&self) {
        if self.obstacle().as_ref().is_some_and(|obstacle| obstacle.is_final) {
            return;
        }
        let obstacle = self.open_crossing().err().map(|error| Obstacle {
            reason: error.to_string(),
            is_final: matches!(error, FabricError::OpenCrossing(OpenCrossingError::Load(_))),
        });
        let before = std::mem::replace(&mut *self.obstacle(), obstacle.clone());
        if let Some(Obstacle { reason, is_final }) = obstacle.filter(|found| before.as_ref() != Some(found)) {
            tracing::info!("connections beyond their networks do not pass the kernel alone: {reason}");
            if is_final {
                self.close_crossing();
            }
        }
    }

    fn open_crossing(&self) -> Result<(), FabricError> {
        let here = NetNs::current()?;
        let mut fast = self.fast();
        let host_end = self.require_pair(&here)?;
        let nat = fast.nat();
        let leaves_bridges = netlink::rules_apply_to_bridges();
        let has_changed = self.leaves_bridges.load(Ordering::Relaxed) != leaves_bridges;
        if has_changed || !nat.is_open() || nat.lacks_uplink() {
            let found = netlink::interfaces(&here)?;
            // The programs would know the ends of no connection that the host's address translation changes, nor of IPv6 packets of more
            // than 64 KiB, which have another header.
            let is_left = |interface: &Interface| {
                leaves_bridges && interface.is_bridge || interface.gro_bytes > netlink::GSO_BYTES
            };
            let chosen = found.iter().map(|interface| HostInterface {
                index: interface.index,
                is_fit: interface.is_ethernet && !is_left(interface),
                is_usual: interface.is_usual,
            });
            nat.choose_uplinks(&chosen.collect::<Vec<_>>());
            found.iter().filter(|found| is_left(found)).try_for_each(|left| fast.leave_uplink(left.index))?;
            self.leaves_bridges.store(leaves_bridges, Ordering::Relaxed);
            // No connection may use an interface before its filters are known.
            self.publish_policy(&nat, !nat.is_open());
        }
        fast.open_crossing(host_end)?;
        Ok(fast.recycle()?)
    }

    /// Removes the way, see [`remove`].
    pub(super) fn close_crossing(&self) {
        remove(&self.namespace, &mut self.fast());
    }
}

/// Removes the way between a fabric and this host, and the programs from this host's interfaces.
pub(super) fn remove(fabric: &NetNs, fast: &mut FastPath) {
    let mut close = || {
        // An earlier process may have used any of them.
        let interfaces = netlink::interfaces(&NetNs::current()?)?;
        fast.close_crossing(interfaces.into_iter().map(|interface| interface.index))?;
        netlink::delete_link(fabric, FABRIC_END)?;
        Ok::<_, FabricError>(())
    };
    if let Err(error) = close() {
        tracing::warn!(%error, "a part of the way from the fast path to this host is left");
    }
}

/// Removes the programs of an earlier fabric, which has ended, from this host's interfaces. They would still take what remote ends send to
/// its connections, also if those ends are another connection's by then. `fabric` is the inode of its namespace.
pub(super) fn remove_programs_of(fabric: u64) {
    let remove = || {
        let found = netlink::interfaces(&NetNs::current()?)?;
        found.iter().try_for_each(|interface| remove_uplink_program(interface.index, fabric))?;
        Ok::<_, FabricError>(())
    };
    if let Err(error) = remove() {
        tracing::warn!(%error, "programs of an earlier fast path are left on this host's interfaces");
    }
}
