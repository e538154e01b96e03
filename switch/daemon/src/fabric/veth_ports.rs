//! One interface to the veth ports of a daemon, whichever mechanism forwards their frames.

use std::collections::BTreeMap;

use vswitch_datapath::link::LinkSettings;
use vswitch_datapath::tables::Tables;
use vswitch_dataplane::tap::Tap;
use vswitch_dataplane::worker::Dataplane;
use vswitch_fastpath::Counts;
use vswitch_proto::id::{EndpointId, PortId};

use super::{Fabric, FabricError, NewInterface, Pairs, PortPath, RootlessFabric};

/// The methods are documented at [`Fabric`].
#[derive(Debug, Clone, Copy)]
pub enum VethPorts<'a> {
    /// eBPF programs forward the frames of all kinds of network.
    Programs(&'a Fabric),
    /// The daemon is rootless, and nftables rules forward the frames of networks within this host.
    Rules(&'a RootlessFabric),
}

impl<'a> VethPorts<'a> {
    pub fn pairs(self) -> &'a Pairs {
        match self {
            VethPorts::Programs(fabric) => &fabric.pairs,
            VethPorts::Rules(fabric) => &fabric.pairs,
        }
    }

    pub fn attach(self, new: &NewInterface<'_>, dataplane: &Dataplane) -> Result<Tap, FabricError> {
        match self {
            VethPorts::Programs(fabric) => fabric.attach(new, dataplane),
            VethPorts::Rules(fabric) => fabric.attach(new, dataplane),
        }
    }

    /// Removes a port. Its veth pair stays if `is_kept` is set, but carries no frames.
    pub fn detach(self, port: PortId, is_kept: bool, dataplane: &Dataplane) -> Result<(), FabricError> {
        match self {
            VethPorts::Programs(fabric) if is_kept => {
                let withdrawn = fabric.withdraw(&[port]);
                fabric.pairs.remove_tap(port)?;
                withdrawn
            }
            VethPorts::Programs(fabric) => fabric.detach(port),
            VethPorts::Rules(fabric) => fabric.detach(&[port], is_kept, dataplane),
        }
    }

    /// Stops all forwarding from and to these ports. The caller must then delete their interfaces, or only their TAPs if `is_kept` is
    /// set.
    pub fn withdraw(self, ports: &[PortId], is_kept: bool, dataplane: &Dataplane) -> Result<(), FabricError> {
        match self {
            VethPorts::Programs(fabric) => fabric.withdraw(ports),
            VethPorts::Rules(fabric) => fabric.withdraw(ports, is_kept, dataplane),
        }
    }

    /// Applies new link settings to a port, and then sets its carrier.
    pub fn set_link(
        self,
        port: PortId,
        settings: &LinkSettings,
        dataplane: &Dataplane,
    ) -> Result<(), FabricError> {
        let mut applied = Ok(());
        match self {
            VethPorts::Programs(fabric) => fabric.set_link(port, settings, dataplane),
            VethPorts::Rules(fabric) => applied = fabric.set_link(port, settings, dataplane),
        }
        self.pairs().set_carrier(port, !settings.is_down)?;
        applied
    }

    /// Whether the frames from a worker to the end of a wire on this host pass through the veth driver.
    pub fn wires_use_driver(self) -> bool {
        match self {
            VethPorts::Programs(fabric) => fabric.fast().relay_error().is_none(),
            VethPorts::Rules(_) => true,
        }
    }

    pub fn path(self, port: PortId, tables: &Tables) -> Option<PortPath> {
        match self {
            VethPorts::Programs(fabric) => fabric.path(port, tables),
            VethPorts::Rules(fabric) => fabric.path(port, tables),
        }
    }

    pub fn counts(self, port: PortId) -> Counts {
        match self {
            VethPorts::Programs(fabric) => fabric.counts(port),
            VethPorts::Rules(fabric) => fabric.counts(port),
        }
    }

    pub fn totals(self) -> Counts {
        match self {
            VethPorts::Programs(fabric) => fabric.totals(),
            VethPorts::Rules(fabric) => fabric.totals(),
        }
    }

    pub fn remove_unknown(
        self,
        known: BTreeMap<PortId, EndpointId>,
        dataplane: &Dataplane,
    ) -> Result<(), FabricError> {
        match self {
            VethPorts::Programs(fabric) => fabric.remove_unknown(known),
            VethPorts::Rules(fabric) => fabric.remove_unknown(known, dataplane),
        }
    }

    pub fn finish_take_over(self, dataplane: &Dataplane) {
        match self {
            VethPorts::Programs(fabric) => fabric.finish_take_over(dataplane),
            VethPorts::Rules(fabric) => {
                if let Err(error) = fabric.finish_take_over(dataplane) {
                    tracing::warn!(%error, "cannot take over the ports of the previous vswitchd");
                }
            }
        }
    }

    pub fn repair(self, dataplane: &Dataplane) {
        match self {
            VethPorts::Programs(fabric) => fabric.repair(),
            VethPorts::Rules(fabric) => fabric.repair(dataplane),
        }
    }

    pub fn close(self) {
        match self {
            VethPorts::Programs(fabric) => fabric.close(),
            VethPorts::Rules(fabric) => fabric.close(),
        }
    }
}
