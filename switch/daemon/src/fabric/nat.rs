//! Connects the fabric to this host for kernel NAT ([`vswitch_fastpath::nat`]). The connection consists of a veth pair
//! (`vswitch0` on the host) and eBPF programs on the host's external interfaces. It exists only while a network uses kernel NAT.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use vswitch_datapath::tables::{Network, Tables};
use vswitch_dataplane::worker::Dataplane;
use vswitch_fastpath::nat::{HostInterface, Nat};
use vswitch_fastpath::{EnableNatError, FastPath, NAT_LINK, remove_uplink_program};
use vswitch_netlink::{self as netlink, Interface};
use vswitch_proto::id::PortId;
use vswitch_sys::lock;
use vswitch_sys::netns::NetNs;

use super::{Fabric, FabricError};

/// Name of the veth pair's end in the fabric.
pub(super) const FABRIC_END: &str = "crossing";

/// Name pattern of the veth pair's end on the host. The kernel replaces `%d` with the first free number.
const HOST_END: &str = "vswitch%d";

/// The reason why kernel NAT could not be set up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SetupFailure {
    reason: String,
    /// Whether the kernel rejected an eBPF program, in which case retrying is pointless.
    is_final: bool,
}

impl Fabric {
    /// Returns the handle to the connections that are offloaded to kernel NAT.
    pub fn nat(&self) -> Nat {
        self.fast().nat()
    }

    /// Returns whether kernel NAT is set up, so that outbound connections can be offloaded.
    pub fn has_nat(&self) -> bool {
        self.nat().is_open()
    }

    /// Returns the reason why kernel NAT is not set up and all outbound connections use host sockets.
    pub fn why_no_nat(&self) -> String {
        let reason = lock(&self.nat_failure).as_ref().map(|nat_failure| nat_failure.reason.clone());
        reason.unwrap_or_else(|| "no network uses kernel NAT".into())
    }

    /// Returns whether a port's new outbound connections may be offloaded to the kernel.
    pub fn has_translated(&self, port: PortId) -> bool {
        let nat = self.nat();
        nat.is_open() && nat.admits(port)
    }

    fn translates(&self, network: &Network) -> bool {
        !network.is_slow && network.kind.has_addresses() && network.is_translated.unwrap_or(self.translates)
    }

    /// Returns the switch ports of the containers in all networks that use kernel NAT.
    pub(super) fn translated<'a>(&self, tables: &'a Tables) -> BTreeSet<PortId> {
        let networks = tables.networks.values().map(|network| &**network);
        let networks = networks.filter(|network| self.translates(network));
        let of_containers =
            |network: &'a Network| network.ports.iter().copied().filter(|port| network.host != Some(*port));
        networks.flat_map(of_containers).collect()
    }

    /// Sets up or removes kernel NAT as the networks require, and instructs the workers to close connections that are no longer
    /// allowed.
    pub(super) fn update_nat(&self, dataplane: &Dataplane) {
        // Several changes may be applied concurrently. The last one to take this lock sees the newest tables.
        let mut is_needed = lock(&self.needs_nat);
        let is_wanted = dataplane.tables().networks.values().any(|network| self.translates(network));
        let was_needed = std::mem::replace(&mut *is_needed, is_wanted);

        if is_wanted && !self.has_nat() {
            self.restore_nat();
        }

        if (is_wanted || was_needed)
            && let Err(error) = dataplane.check_flows()
        {
            tracing::warn!(%error, "cannot check the open outbound connections");
        }

        if was_needed && !is_wanted {
            self.close_nat();
        }
    }

    /// Restores parts of kernel NAT that other programs have removed, and attaches to additional host interfaces.
    pub(super) fn repair_nat(&self) {
        if *lock(&self.needs_nat) {
            self.restore_nat();
        }
    }

    /// Publishes the host's current firewall and routing policy to the workers, if any network uses kernel NAT.
    pub fn inspect_host(&self, is_firewall_changed: bool) {
        let is_needed = *lock(&self.needs_nat);
        if is_needed {
            self.publish_policy(&self.nat(), is_firewall_changed);
        }
    }

    fn publish_policy(&self, nat: &Nat, is_firewall_changed: bool) {
        let mut inspector = lock(&self.inspector);
        if is_firewall_changed || inspector.has_read_failed() {
            inspector.read_firewall();
        }
        let policy = inspector.policy(&nat.uplinks());
        if policy != *nat.policy() {
            nat.set_policy(policy);
        }
    }

    /// Returns the interface index of the veth pair's host end, and brings that end up. Recreates the pair if it is missing or
    /// the host end was moved to another namespace.
    fn require_pair(&self, here: &NetNs) -> Result<u32, FabricError> {
        if let Some(host_end) = self.host_peer(FABRIC_END, NAT_LINK, here)? {
            return Ok(host_end);
        }
        netlink::delete_link(&self.pairs.namespace, FABRIC_END)?;
        Ok(netlink::add_nat_link(&self.pairs.namespace, FABRIC_END, NAT_LINK, here, HOST_END)?)
    }

    /// Sets up or repairs kernel NAT. A failure is only logged once, since connections fall back to host sockets.
    fn restore_nat(&self) {
        if lock(&self.nat_failure).as_ref().is_some_and(|nat_failure| nat_failure.is_final) {
            return;
        }

        let nat_failure = self.open_nat().err().map(|error| SetupFailure {
            reason: error.to_string(),
            is_final: matches!(error, FabricError::EnableNat(EnableNatError::Load(_))),
        });

        let before = std::mem::replace(&mut *lock(&self.nat_failure), nat_failure.clone());
        if let Some(SetupFailure { reason, is_final }) =
            nat_failure.filter(|found| before.as_ref() != Some(found))
        {
            tracing::info!("outbound connections cannot be offloaded to the kernel: {reason}");
            if is_final {
                self.close_nat();
            }
        }
    }

    fn open_nat(&self) -> Result<(), FabricError> {
        let here = NetNs::current()?;
        let mut fast = self.fast();
        let host_end = self.require_pair(&here)?;

        let nat = fast.nat();
        let leaves_bridges = netlink::rules_apply_to_bridges();
        let has_changed = self.leaves_bridges.load(Ordering::Relaxed) != leaves_bridges;
        if has_changed || !nat.is_open() || nat.lacks_uplink() {
            let found = netlink::interfaces(&here)?;

            // Exclude interfaces on which the eBPF programs cannot match packets to connections. On bridges, the host's own NAT
            // may rewrite addresses. On interfaces that allow packets above 64 KiB, IPv6 packets have an extra header.
            let is_left = |interface: &Interface| {
                leaves_bridges && interface.is_bridge || interface.gro_bytes > netlink::GSO_BYTES
            };
            let chosen = found.iter().map(|interface| HostInterface {
                index: interface.index,
                is_suitable: interface.is_ethernet && !is_left(interface),
                is_usual: interface.is_usual,
            });
            nat.choose_uplinks(&chosen.collect::<Vec<_>>());

            found.iter().filter(|found| is_left(found)).try_for_each(|left| fast.leave_uplink(left.index))?;
            self.leaves_bridges.store(leaves_bridges, Ordering::Relaxed);

            // Check the interfaces for other programs' tc filters before any connection is offloaded to them.
            self.publish_policy(&nat, !nat.is_open());
        }

        fast.enable_nat(host_end)?;
        Ok(fast.recycle()?)
    }

    /// Tears down kernel NAT; see [`remove`].
    pub(super) fn close_nat(&self) {
        remove(&self.pairs.namespace, &mut self.fast());
    }
}

/// Removes the veth pair between a fabric and this host, and the eBPF programs on the host's interfaces.
pub(super) fn remove(fabric: &NetNs, fast: &mut FastPath) {
    let mut close = || {
        // A previous daemon may have attached to any of the interfaces.
        let interfaces = netlink::interfaces(&NetNs::current()?)?;
        fast.disable_nat(interfaces.into_iter().map(|interface| interface.index))?;
        netlink::delete_link(fabric, FABRIC_END)?;
        Ok::<_, FabricError>(())
    };
    if let Err(error) = close() {
        tracing::warn!(%error, "cannot remove all kernel NAT interfaces and eBPF programs");
    }
}

/// Removes the eBPF programs that a destroyed fast path namespace left on this host's interfaces. `fabric` is the inode number of
/// that namespace. The programs would otherwise intercept the packets of any new connection that reuses an old connection's
/// addresses and ports.
pub(super) fn remove_programs_of(fabric: u64) {
    let remove = || {
        let found = netlink::interfaces(&NetNs::current()?)?;
        found.iter().try_for_each(|interface| remove_uplink_program(interface.index, fabric))?;
        Ok::<_, FabricError>(())
    };
    if let Err(error) = remove() {
        tracing::warn!(%error, "cannot remove old eBPF programs from this host's interfaces");
    }
}
