//! Creates the ports that connect networks to LANs, and joins each to its parent interface ([`vswitch_fastpath::lan`]).
//!
//! A LAN port is a veth pair whose other end, `vswitch-lanN`, is on the host. The port and its programs outlive the daemon. The
//! alias of the fabric's end records what was done to the parent, so that any later daemon can undo it.
//!
//! With AF_XDP, the workers use the parent directly, and the port has no TAP. The pair is down, and the programs only keep the host
//! off the wire.

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStrExt;
use std::time::{Duration, Instant};

use sha2::{Digest, Sha256};
use vswitch_datapath::link::LinkSettings;
use vswitch_datapath::tables::Tables;
use vswitch_dataplane::tap::TapConfig;
use vswitch_dataplane::worker::Dataplane;
use vswitch_dataplane::xdp::{XdpDevice, XdpError, XdpLink};
use vswitch_fastpath::PortInterfaces;
use vswitch_fastpath::lan::{LanLink, LanMode, LanPrograms, ParentLink, leave_parent};
use vswitch_netlink::{self as netlink, Link, LinkConfig, NetlinkError};
use vswitch_proto::id::{MacAddr, PortId, Vni};
use vswitch_sys::lock;
use vswitch_sys::netns::NetNs;

use super::pairs::{FIRST_INDEX, host_end_name, port_of};
use super::{Fabric, FabricError, NewInterface};

/// Name pattern of the veth pair's end on the host. The kernel replaces `%d` with the first free number.
const HOST_END: &str = "vswitch-lan%d";

/// MAC address of a LAN port's interfaces in the fabric. It never appears in a frame.
const UNUSED_MAC: MacAddr = MacAddr([0x02, 0, 0, 0, 0, 1]);

/// Interval between attempts to use AF_XDP on an unchanged interface. Each attempt may reset the link.
const XDP_RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// Describes the LAN port that a network needs.
#[derive(Debug, Clone)]
pub struct WantedLan {
    pub vni: Vni,
    pub mode: LanMode,
    pub mtu: u32,
    /// The parent interface, or `None` while it is missing or unsuitable.
    pub parent: Option<ParentLink>,
    /// Whether looking up the parent failed, for example for lack of file descriptors.
    pub is_unreadable: bool,
    /// Whether the parent's promiscuous flag is set already.
    pub is_promiscuous: bool,
    pub uses_xdp: bool,
    /// The parent's properties for AF_XDP, or `None` while it is missing or unsuitable.
    pub xdp: Option<XdpLink>,
}

/// A LAN port that exists in the fabric.
#[derive(Debug, Default)]
pub(super) struct LanPort {
    /// Index of the interface that may have the port's programs.
    parent: Option<u32>,
    /// Whether vswitchd set the parent's promiscuous flag, and must clear it.
    owns_promiscuous: bool,
    /// The programs that this process has loaded, with their parameters.
    programs: Option<(LanLink, LanPrograms)>,
    /// The last failure to use AF_XDP, with its time and the interface.
    xdp_failure: Option<(Instant, XdpLink, XdpError)>,
}

type LanPorts = BTreeMap<PortId, LanPort>;

/// Returns the LAN ports that a previous daemon left in a fabric.
pub(super) fn find(fabric: &NetNs) -> Result<LanPorts, NetlinkError> {
    let lan_port = |link: Link| {
        let port = port_of(&link.name).filter(|port| port.lan().is_some() && !link.is_tap)?;
        let (parent, owns_promiscuous) = link.owner.split_once(' ').unwrap_or_default();
        let owns_promiscuous = owns_promiscuous == "true";
        Some((port, LanPort { parent: parent.parse().ok(), owns_promiscuous, ..LanPort::default() }))
    };
    Ok(netlink::links(fabric)?.into_iter().filter_map(lan_port).collect())
}

/// Returns the MAC addresses for which the switch takes frames from LANs: those of all endpoints that are not on the LAN itself.
pub(super) fn members(tables: &Tables) -> impl Iterator<Item = (Vni, MacAddr)> {
    let with_lan =
        tables.networks.iter().filter_map(|(vni, network)| Some((*vni, network, network.lan_port()?)));
    with_lan.flat_map(|(vni, network, lan)| {
        let local = network.endpoints.iter().filter(move |(_, port)| **port != lan).map(|(mac, _)| mac);
        let remote = network.overlay.iter().flat_map(|overlay| overlay.remotes.keys());
        local.chain(remote).map(move |mac| (vni, *mac))
    })
}

impl LanPort {
    /// Gives the port AF_XDP sockets on its parent, and replaces them if the parent has changed.
    fn keep_xdp(
        &mut self,
        port: PortId,
        link: Option<&XdpLink>,
        dataplane: &Dataplane,
    ) -> Result<(), FabricError> {
        if link.is_some_and(|link| dataplane.has_xdp(port, link)) {
            return Ok(());
        }
        dataplane.detach(port)?;
        let Some(link) = link else { return Ok(()) };
        if let Some((time, failed_link, error)) = &self.xdp_failure
            && failed_link == link
            && time.elapsed() < XDP_RETRY_INTERVAL
        {
            return Err(error.clone().into());
        }
        let opened = XdpDevice::open(link);
        self.xdp_failure = opened.as_ref().err().map(|error| (Instant::now(), link.clone(), error.clone()));
        Ok(dataplane.attach(port, opened?)?)
    }
}

impl Fabric {
    /// Creates, repairs and removes LAN ports so that exactly the `wanted` ones exist. Returns the failures, each with its network.
    pub fn set_lans(&self, wanted: &[WantedLan], dataplane: &Dataplane) -> Vec<(Vni, FabricError)> {
        let mut lans = lock(&self.lans);
        let is_unwanted = |port: &PortId| wanted.iter().all(|lan| PortId::of_lan(lan.vni) != *port);
        for port in lans.keys().copied().filter(is_unwanted).collect::<Vec<_>>() {
            match self.leave_parent(port, &mut lans).and_then(|()| self.remove_lan(port, dataplane)) {
                Ok(()) => drop(lans.remove(&port)),
                Err(error) => {
                    tracing::warn!(%error, "cannot disconnect a removed network from its parent interface");
                }
            }
        }

        // A network keeps a parent that could not be read. Without its programs, the host would be exposed to a wire's device.
        let unreadable: Vec<u32> = wanted
            .iter()
            .filter(|lan| lan.is_unreadable)
            .filter_map(|lan| lans.get(&PortId::of_lan(lan.vni))?.parent)
            .collect();

        wanted
            .iter()
            .filter(|lan| !lan.is_unreadable)
            .filter_map(|lan| Some((lan.vni, self.keep_lan(lan, &unreadable, &mut lans, dataplane).err()?)))
            .collect()
    }

    /// Returns whether any LAN port exists, which includes those that could not be removed yet.
    pub fn has_lans(&self) -> bool {
        // The lock is held only while LAN ports are being changed.
        !self.lans.try_lock().is_ok_and(|lans| lans.is_empty())
    }

    /// Returns the namespace and the interfaces of a network's LAN port. Frames that are sent on its host end go to the LAN. Its TAP
    /// sees the ARP and DHCP packets in both directions.
    pub fn lan_interfaces(&self, network: Vni) -> Option<(&NetNs, PortInterfaces)> {
        Some((&self.pairs.namespace, lock(&self.pairs.ports).get(&PortId::of_lan(network))?.interfaces))
    }

    fn keep_lan(
        &self,
        wanted: &WantedLan,
        unreadable: &[u32],
        lans: &mut LanPorts,
        dataplane: &Dataplane,
    ) -> Result<(), FabricError> {
        let here = NetNs::current()?;
        let WantedLan { vni, mode, parent, .. } = *wanted;
        let port = PortId::of_lan(vni);

        let index = parent.map(|parent| parent.index);
        if lans.entry(port).or_default().parent != index {
            self.leave_parent(port, lans)?;
            if index.is_some_and(|index| unreadable.contains(&index)) {
                return Err(FabricError::ParentUnreadable);
            }
        }

        let pair = self.require_lan_pair(port, &here, dataplane)?;
        let link = LanLink { vni, mode, pair, parent, handle: self.handle(port) };
        let is_owned = lans.values().any(|other| other.parent == index && other.owns_promiscuous);
        let lan = lans.entry(port).or_default();

        let lacks_flag = index.is_some() && !wanted.is_promiscuous;
        if lacks_flag || lan.programs.as_ref().is_none_or(|(loaded, _)| *loaded != link) {
            (lan.parent, lan.owns_promiscuous) = (index, is_owned || lacks_flag);
            let record = index.map(|index| format!("{index} {}", lan.owns_promiscuous)).unwrap_or_default();
            netlink::sign(&self.pairs.namespace, &host_end_name(port), &record)?;
            if wanted.uses_xdp {
                netlink::set_up(&self.pairs.namespace, &host_end_name(port), false)?;
            }
            lan.programs = Some((link, self.fast().load_lan(&link)?));
        }

        lan.programs.iter().try_for_each(|(_, programs)| programs.attach())?;
        if let Some(index) = index.filter(|_| lacks_flag) {
            netlink::set_promiscuous(&here, index, true)?;
        }

        if wanted.uses_xdp {
            return lan.keep_xdp(port, wanted.xdp.as_ref(), dataplane);
        }
        if self.pairs.has(port) { Ok(()) } else { self.open_lan(port, wanted.mtu, dataplane) }
    }

    /// Returns the index of the host's end of a LAN port's veth pair, and brings that end up. Recreates a missing pair.
    fn require_lan_pair(
        &self,
        port: PortId,
        here: &NetNs,
        dataplane: &Dataplane,
    ) -> Result<u32, FabricError> {
        let name = host_end_name(port);
        let index = FIRST_INDEX + port.0;
        if let Some(host_end) = self.host_peer(&name, index, here)? {
            return Ok(host_end);
        }
        self.remove_lan(port, dataplane)?;
        Ok(netlink::add_nat_link(&self.pairs.namespace, &name, index, here, HOST_END)?)
    }

    /// Opens a LAN port's TAP and gives it to the workers.
    fn open_lan(&self, port: PortId, mtu: u32, dataplane: &Dataplane) -> Result<(), FabricError> {
        let name = host_end_name(port);
        let link = LinkConfig {
            mac: UNUSED_MAC,
            mtu,
            tx_queue_frames: netlink::TX_QUEUE_FRAMES,
            gso_bytes: netlink::GSO_BYTES,
            addresses: Vec::new(),
            gateways: Vec::new(),
            route_metric: netlink::ROUTE_METRIC,
        };
        netlink::prepare(&self.pairs.namespace, &name, &link)?;

        let config = TapConfig { persistent: true, ..TapConfig::default() };
        let settings = &LinkSettings::default();
        let new = NewInterface {
            port,
            namespace: &self.pairs.namespace,
            name: &name,
            link: &link,
            settings,
            wants_veth: true,
            config,
        };

        let opened = self.open_tap(&new, dataplane).and_then(|tap| Ok(dataplane.attach(port, tap)?));
        // Withdraw the port after a failure, so that the next call tries again.
        opened.inspect_err(|_| drop(self.withdraw(&[port])))
    }

    fn remove_lan(&self, port: PortId, dataplane: &Dataplane) -> Result<(), FabricError> {
        let detached = dataplane.detach(port).map(drop);
        self.detach(port)?;
        Ok(detached?)
    }

    /// Detaches a LAN port's programs from its parent. The last network to leave clears the promiscuous flag, if vswitchd set it.
    fn leave_parent(&self, port: PortId, lans: &mut LanPorts) -> Result<(), FabricError> {
        let Some(&LanPort { parent: Some(index), owns_promiscuous, .. }) = lans.get(&port) else {
            return Ok(());
        };
        leave_parent(index, self.handle(port))?;
        if owns_promiscuous && lans.iter().all(|(other, lan)| *other == port || lan.parent != Some(index)) {
            netlink::set_promiscuous(&NetNs::current()?, index, false)?;
        }
        lans.insert(port, LanPort::default());
        Ok(())
    }

    /// Returns the tc handle of a LAN port's programs. It differs between daemons on one host, and survives the loss of the fabric,
    /// so that a new fabric's programs replace the old ones.
    fn handle(&self, port: PortId) -> u32 {
        let digest = Sha256::digest(self.pin.as_os_str().as_bytes());
        // A handle must be positive. The ports differ only in their lower 24 bits.
        (u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]]) ^ port.0) & i32::MAX as u32
            | 1 << 30
    }
}
