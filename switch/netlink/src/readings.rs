//! Reads the carrier state and drop counts of container interfaces. These values change independently of the daemon's state.

use netlink_packet_route::link::{LinkAttribute, LinkFlags, LinkMessage};

use super::{Link, NetlinkError, link_of, list, visit};
use vswitch_sys::netns::NetNs;

/// An interface with its carrier state and drop count.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkReading {
    pub link: Link,
    /// Number of frames dropped because the transmit queue was full, since the interface was created.
    pub lost_frames: u64,
    /// Number of incoming frames that the interface dropped since it was created.
    pub refused_frames: u64,
    /// Whether the interface has a carrier. A veth has no carrier while its peer is down.
    pub has_carrier: bool,
}

/// Reads the status of all TAP and veth interfaces in a namespace.
pub fn link_readings(ns: &NetNs) -> Result<Vec<LinkReading>, NetlinkError> {
    visit(ns, async |handle| {
        let links = list(handle.link().dump().execute(), "interfaces").await?;
        Ok(links.into_iter().filter_map(reading).collect())
    })
}

/// Returns the number of frames that an interface has dropped because its transmit queue was full.
pub fn lost_frames(ns: &NetNs, name: &str) -> Result<u64, NetlinkError> {
    visit(ns, async |handle| {
        let links = list(handle.link().dump().match_name(name).execute(), "interfaces").await?;
        Ok(links
            .iter()
            .find_map(|link| attribute!(link, LinkAttribute::Stats64))
            .map_or(0, |all| all.tx_dropped))
    })
}

fn reading(message: LinkMessage) -> Option<LinkReading> {
    let counters = attribute!(message, LinkAttribute::Stats64)?;
    let lost_frames = counters.tx_dropped;
    let refused_frames = counters.rx_dropped;
    let has_carrier = message.header.flags.contains(LinkFlags::LowerUp);
    let link = link_of(message);
    link.is_port().then_some(LinkReading { link, lost_frames, refused_frames, has_carrier })
}
