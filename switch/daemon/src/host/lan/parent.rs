//! Finds the interface that a network's `parent` option names, and checks that it can carry the network.

use std::io::ErrorKind;
use std::path::Path;

use ipnet::IpNet;
use vswitch_dataplane::xdp::{XdpError, XdpLink};
use vswitch_fastpath::has_ingress_qdisc;
use vswitch_fastpath::lan::ParentLink;
use vswitch_netlink as netlink;
use vswitch_proto::command::NetworkKind;
use vswitch_proto::id::{InterfaceName, Name};
use vswitch_state::Network;
use vswitch_sys::netns::NetNs;

/// The valid VLAN IDs (IEEE 802.1Q table 9-2).
const VLANS: std::ops::RangeInclusive<u16> = 1..=4094;

/// An interface, or one of its VLANs, that can be the parent of a network.
#[derive(Debug, Clone)]
pub struct Parent {
    pub interface: netlink::Parent,
    pub link: ParentLink,
    /// Whether the network takes all frames of the interface, in every VLAN.
    is_exclusive: bool,
    /// The interface's properties for AF_XDP, if the network uses it. An interface that has become unsuitable for AF_XDP remains
    /// the parent, so that its programs still keep the host off the wire.
    pub xdp: Result<Option<XdpLink>, XdpError>,
}

/// The reason why an interface does not connect a network to a LAN.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ParentError {
    #[error(
        "a parent interface needs vswitchd to run as root with the eBPF fast path ({0}); publish ports instead, or join an \
         overlay network that has its parent on another node"
    )]
    NoFastPath(String),
    #[error("this host has no interface {0}; restore it, or choose a parent from `ip link`")]
    Missing(String),
    #[error("the interface {0} is down; run `ip link set {0} up`")]
    Down(String),
    #[error("the interface {0} has no carrier; check its cable")]
    NoCarrier(String),
    #[error("{0} is not an Ethernet interface; choose a parent from `ip link`")]
    NotEthernet(String),
    #[error("{0} belongs to vswitch, so it would create a loop; choose an interface that leads to the LAN")]
    Ours(String),
    #[error(
        "{0} is a Wi-Fi interface, and access points drop the frames of additional MAC addresses; use a wired interface, or \
         publish ports"
    )]
    Wireless(String),
    #[error("{name} is a member of {master}; use -o parent={master}")]
    Member { name: String, master: String },
    #[error(
        "{0} has an ingress qdisc, which lacks the egress hook that vswitch needs; replace it with a clsact qdisc"
    )]
    IngressQdisc(String),
    #[error(
        "a wire would cut the host off from its address {address} on {name}; remove the address, or use -d macvlan"
    )]
    HasAddress { name: String, address: IpNet },
    #[error(
        "a wire would cut off {upper}, which is stacked on {name}; remove that interface, or use -d macvlan"
    )]
    HasUpper { name: String, upper: String },
    #[error(
        "network {network} already uses {name}; remove that network, or choose another interface or VLAN"
    )]
    InUse { name: String, network: Name },
    #[error(
        "AF_XDP needs a whole interface, but {0} is a VLAN; use the interface itself as the parent, or omit vswitch.af-xdp"
    )]
    XdpOnVlan(String),
    #[error(transparent)]
    Xdp(#[from] XdpError),
    #[error("cannot read the interface {name}: {reason}")]
    Unreadable { name: String, reason: String },
}

impl Parent {
    /// Looks up the interface with this name. If there is none and the name is like `eth0.42`, the result is VLAN 42 of `eth0`, or
    /// the kernel's interface for that VLAN if it has another name.
    pub fn find(name: &InterfaceName, kind: NetworkKind, uses_xdp: bool) -> Result<Parent, ParentError> {
        let name = name.as_str();
        let unreadable = |reason: String| ParentError::Unreadable { name: name.into(), reason };
        let here = NetNs::current().map_err(|error| unreadable(error.to_string()))?;
        let look_up =
            |name: &str| netlink::parent(&here, name).map_err(|error| unreadable(error.to_string()));

        let tagged = name.rsplit_once('.').and_then(|(base, vlan)| Some((base, vlan.parse::<u16>().ok()?)));
        let (interface, vlan) =
            match (look_up(name)?, tagged.filter(|(base, vlan)| !base.is_empty() && VLANS.contains(vlan))) {
                (Some(interface), _) => (interface, None),
                (None, Some((base, vlan))) => {
                    let base = look_up(base)?.ok_or(ParentError::Missing(base.into()))?;
                    let other_name = netlink::vlan_name(&here, base.link.index, vlan);
                    match other_name.map_err(|error| unreadable(error.to_string()))? {
                        Some(other) => (look_up(&other)?.ok_or(ParentError::Missing(other))?, None),
                        None => (base, Some(vlan)),
                    }
                }
                (None, None) => return Err(ParentError::Missing(name.into())),
            };

        let name = interface.link.name.clone();
        let index = interface.link.index;
        let Some(mac) = interface.link.mac else { return Err(ParentError::NotEthernet(name)) };
        if interface.link.is_ours && interface.link.is_port() || name.starts_with("vswitch") {
            return Err(ParentError::Ours(name));
        }
        if ["wireless", "phy80211"]
            .iter()
            .any(|file| Path::new("/sys/class/net").join(&name).join(file).exists())
        {
            return Err(ParentError::Wireless(name));
        }

        let master = interface.master.map_or(Ok(None), |master| netlink::link_at(&here, master));
        if let Some(master) = master.map_err(|error| unreadable(error.to_string()))? {
            return Err(ParentError::Member { name, master: master.name });
        }
        if has_ingress_qdisc(index).map_err(|error| unreadable(error.to_string()))? {
            return Err(ParentError::IngressQdisc(name));
        }

        let is_exclusive = kind == NetworkKind::Wire && vlan.is_none();
        if let Some(&address) = interface.addresses.first().filter(|_| is_exclusive) {
            return Err(ParentError::HasAddress { name, address });
        }

        let files = match std::fs::read_dir(Path::new("/sys/class/net").join(&name)) {
            Err(error) if is_exclusive && error.kind() != ErrorKind::NotFound => {
                return Err(unreadable(error.to_string()));
            }
            files => files.into_iter().flatten().flatten(),
        };
        let mut uppers =
            files.filter_map(|file| Some(file.file_name().to_str()?.strip_prefix("upper_")?.to_owned()));
        if let Some(upper) = uppers.next().filter(|_| is_exclusive) {
            return Err(ParentError::HasUpper { name, upper });
        }

        if let Some(vlan) = vlan.filter(|_| uses_xdp) {
            return Err(ParentError::XdpOnVlan(format!("{name}.{vlan}")));
        }

        let xdp = uses_xdp.then(|| XdpLink::new(&name, index, interface.link.mtu)).transpose();
        Ok(Parent { interface, link: ParentLink { index, mac, vlan }, is_exclusive, xdp })
    }

    /// Checks that none of these networks receives the same frames of the interface.
    pub fn check_free(&self, others: &[(&Network, Result<Parent, ParentError>)]) -> Result<(), ParentError> {
        let overlaps = |other: &Parent| {
            other.link.index == self.link.index
                && (other.link.vlan == self.link.vlan || other.is_exclusive || self.is_exclusive)
        };
        match others.iter().find(|(_, other)| other.as_ref().is_ok_and(overlaps)) {
            Some((network, _)) => {
                let name = network.options.parent.as_ref().map(ToString::to_string).unwrap_or_default();
                Err(ParentError::InUse { name, network: network.name.clone() })
            }
            None => Ok(()),
        }
    }

    /// Returns the reason why the interface passes no frames at the moment, if there is one.
    pub fn fault(&self) -> Option<ParentError> {
        let name = self.interface.link.name.clone();
        match (self.interface.link.up, self.interface.has_carrier) {
            (false, _) => Some(ParentError::Down(name)),
            (true, false) => Some(ParentError::NoCarrier(name)),
            (true, true) => self.xdp.clone().err().map(ParentError::Xdp),
        }
    }
}
