//! Creates, recognizes and removes the interfaces of the ports in a fabric: a veth pair and a TAP for each port.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

use nix::errno::Errno;
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::BindToDevice;
use vswitch_datapath::link::LinkSettings;
use vswitch_dataplane::tap::{Tap, TapConfig, TapError};
use vswitch_fastpath::{Counts, PORTS_MAX, PortInterfaces};
use vswitch_netlink::{self as netlink, GSO_BYTES, HostEnd, Link, LinkConfig, NetlinkError};
use vswitch_proto::id::{EndpointId, PortId};
use vswitch_sys::lock;
use vswitch_sys::netns::NetNs;

use super::placement::Placement;
use super::{FabricError, NewInterface, SlowReason, open_tap};

/// Base for the interface indexes of the ports' veth ends in the fast path namespace. Each index is this value plus the port
/// number. The kernel numbers interfaces from 1 in each namespace.
pub(super) const FIRST_INDEX: u32 = 1 << 30;

/// A fabric's network namespace, and the ports that this process has opened in it.
#[derive(Debug)]
pub struct Pairs {
    pub(super) namespace: Arc<NetNs>,
    pub(super) ports: Mutex<BTreeMap<PortId, OpenPort>>,
    /// Lock this before `ports`.
    placement: Placement,
    /// The interface group for the next deletion. It starts at a random value, because a crash may have left interfaces in a group.
    next_group: AtomicU32,
}

/// A switch port that this process has attached to the fast path.
#[derive(Debug, Clone, Copy)]
pub(super) struct OpenPort {
    pub(super) interfaces: PortInterfaces,
    /// The reason why the port's link settings require the slow path, or `None` if they allow the fast path.
    pub(super) slow_because: Option<SlowReason>,
    /// Whether only the frames from the container need the slow path; see [`LinkSettings::is_slow_one_way`].
    pub(super) is_slow_one_way: bool,
    /// The port's fast path counters at the time this process opened it.
    pub(super) before: Counts,
}

impl OpenPort {
    pub(super) fn new(interfaces: PortInterfaces, settings: &LinkSettings, before: Counts) -> OpenPort {
        let slow_because = SlowReason::of_link(settings);
        let is_slow_one_way = settings.is_slow_one_way();
        OpenPort { interfaces, slow_because, is_slow_one_way, before }
    }
}

impl Pairs {
    pub(super) fn new(namespace: Arc<NetNs>) -> Pairs {
        Pairs {
            placement: Placement::new(&namespace),
            namespace,
            ports: Mutex::default(),
            next_group: AtomicU32::new(rand::random_range(1 << 24..1 << 30)),
        }
    }

    /// Creates a port's veth pair, or takes over the existing one. Returns whether it took one over.
    pub(super) fn create(&self, new: &NewInterface<'_>) -> Result<bool, FabricError> {
        let is_kept = self.take_over(new)?;
        if !is_kept {
            self.remove_links(&[new.port])?;
            let name = host_end_name(new.port);
            let host_end = HostEnd { ns: &self.namespace, name: &name, index: FIRST_INDEX + new.port.0 };
            let has_offloads = !new.config.offloads.no_tso;
            netlink::add_veth(&host_end, new.namespace, new.name, new.link, has_offloads)?;
        }
        if is_kept || new.settings.is_down {
            self.set_carrier(new.port, !new.settings.is_down)?;
        }
        Ok(is_kept)
    }

    /// Opens the TAP of a port whose veth pair exists. `tx_queue_frames` is the length of the queue from the port to its worker.
    pub(super) fn open_tap(
        &self,
        new: &NewInterface<'_>,
        tx_queue_frames: u32,
    ) -> Result<(Tap, PortInterfaces), FabricError> {
        let name = tap_name(new.port);
        let tap = open_tap(&self.namespace, &name, TapConfig { must_be_new: false, ..new.config })?;
        let link = LinkConfig {
            addresses: Vec::new(),
            gateways: Vec::new(),
            tx_queue_frames,
            gso_bytes: new.link.gso_bytes.min(GSO_BYTES),
            ..new.link.clone()
        };
        netlink::configure(&self.namespace, &name, &link)?;
        let host_end = self.index_of(&host_end_name(new.port))?;
        let interfaces = PortInterfaces { host_end, tap: self.index_of(&name)? };
        Ok((tap, interfaces))
    }

    /// Records the new link settings of an open port.
    pub(super) fn set_link(&self, port: PortId, settings: &LinkSettings) {
        if let Some(open) = lock(&self.ports).get_mut(&port) {
            *open = OpenPort::new(open.interfaces, settings, open.before);
        }
    }

    /// Returns a port's fast path counters at the time this process opened it.
    pub(super) fn counts_before(&self, port: PortId) -> Counts {
        lock(&self.ports).get(&port).map(|open| open.before).unwrap_or_default()
    }

    /// Returns the index of the named interface in the fabric.
    pub(super) fn index_of(&self, name: &str) -> Result<u32, NetlinkError> {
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

    /// Sets whether the interface of a port has a carrier.
    pub fn set_carrier(&self, port: PortId, has_carrier: bool) -> Result<(), NetlinkError> {
        netlink::set_up(&self.namespace, &host_end_name(port), has_carrier)
    }

    /// Sets whether the fabric's end of a port passes GSO frames and partial checksums on to the container.
    pub fn set_offloads(&self, port: PortId, are_on: bool) -> Result<(), NetlinkError> {
        netlink::set_checksum_offload(&self.namespace, &host_end_name(port), are_on)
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

    /// Returns whether the container's end of a switch port's veth pair is in one of these namespaces. Returns `None` if the
    /// veth pair does not exist, or if the interfaces cannot be read.
    pub fn is_in(&self, port: PortId, namespaces: &[&NetNs]) -> Option<bool> {
        let host_end = self.host_end(port)?;
        let mut is_in = None;
        self.placement.record(host_end, || {
            let listed = namespaces.iter().map(|namespace| netlink::links(namespace));
            let Ok(links) = listed.collect::<Result<Vec<Vec<Link>>, _>>() else { return false };
            let Ok(Some(end)) = netlink::link_at(&self.namespace, host_end) else { return false };

            let is_peer = |link: &Link| link.peer == Some(host_end) && end.peer == Some(link.index);
            is_in = Some(links.iter().flatten().any(is_peer));
            is_in == Some(true) && end.has_carrier
        });
        is_in
    }

    /// Returns the ports whose veth pair has been neither moved nor deleted since [`Pairs::is_in`] found it in its container.
    pub fn in_place(&self) -> BTreeSet<PortId> {
        let is_known = self.placement.known();
        let ports = lock(&self.ports);
        ports.iter().filter(|(_, open)| is_known(open.interfaces.host_end)).map(|(port, _)| *port).collect()
    }

    /// Deletes the veth pairs and TAPs of these ports. This blocks for tens of milliseconds, however few they are.
    pub fn remove_links(&self, ports: &[PortId]) -> Result<(), NetlinkError> {
        if ports.is_empty() {
            return Ok(());
        }

        let names: Vec<String> =
            ports.iter().flat_map(|&port| [host_end_name(port), tap_name(port)]).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        netlink::delete_links(&self.namespace, &names, self.next_group.fetch_add(1, Ordering::Relaxed))
    }

    /// Records a port's endpoint in the alias of the fabric's end, which a container cannot change.
    pub fn sign(&self, port: PortId, endpoint: EndpointId) -> Result<(), NetlinkError> {
        netlink::sign(&self.namespace, &host_end_name(port), &endpoint.short())
    }

    /// Returns whether a port has a pair of another endpoint. A crash can leave a pair without a [signature](Pairs::sign). Such a
    /// pair is foreign if it leads to none of these namespaces.
    pub fn is_foreign(
        &self,
        port: PortId,
        endpoint: EndpointId,
        namespaces: &[&NetNs],
    ) -> Result<bool, NetlinkError> {
        let Some(end) = self.pair(port).filter(|_| !self.has(port)) else { return Ok(false) };
        if !end.owner.is_empty() {
            return Ok(end.owner != endpoint.short());
        }
        for namespace in namespaces {
            if netlink::leads_to(&self.namespace, &end, namespace)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the ports whose veth pair was deleted.
    pub fn find_dead(&self) -> Vec<PortId> {
        let in_place = self.in_place();
        let ports: Vec<PortId> =
            lock(&self.ports).keys().copied().filter(|port| !in_place.contains(port)).collect();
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

    /// Deletes a port's TAP but keeps its veth pair.
    pub fn remove_tap(&self, port: PortId) -> Result<(), NetlinkError> {
        netlink::delete_link(&self.namespace, &tap_name(port)).map(drop)
    }

    /// Returns the ports that have an interface in the fabric, whether or not they are open.
    pub(super) fn present(&self) -> Result<BTreeSet<PortId>, NetlinkError> {
        Ok(netlink::links(&self.namespace)?.iter().filter_map(|link| port_of(&link.name)).collect())
    }

    /// Returns the ports that have an interface or are in `left`, but are not in `known`. LAN ports are not included.
    pub(super) fn find_unknown(
        &self,
        mut known: BTreeMap<PortId, EndpointId>,
        mut left: BTreeSet<PortId>,
    ) -> Result<Vec<PortId>, NetlinkError> {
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
        left.extend(links.iter().filter_map(|link| port_of(&link.name)));
        Ok(left.into_iter().filter(|port| !known.contains_key(port) && port.lan().is_none()).collect())
    }

    /// If the fabric has no ports, calls `clean_up` and removes the mount that keeps the fabric alive.
    pub(super) fn unpin_if_unused(&self, pin: &Path, clean_up: impl FnOnce()) {
        if !self.present().is_ok_and(|ports| ports.is_empty()) {
            return;
        }
        clean_up();
        if let Err(error) = NetNs::unpin(pin) {
            tracing::warn!(%error, path = %pin.display(), "cannot remove the fast path's unused network namespace");
        }
    }
}

pub(super) fn host_end_name(port: PortId) -> String {
    format!("v{}", port.0)
}

pub(super) fn tap_name(port: PortId) -> String {
    format!("t{}", port.0)
}

/// Returns the port that an interface in the fabric belongs to, based on its name.
pub(super) fn port_of(name: &str) -> Option<PortId> {
    name.strip_prefix(['v', 't'])?.parse().ok().map(PortId)
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use super::*;

    #[test]
    fn an_interface_is_not_missing_from_a_namespace_that_cannot_be_read() {
        let here = Arc::new(NetNs::current().unwrap());
        let pairs = Pairs::new(Arc::clone(&here));
        // The loopback interface stands for the fabric's end of a pair.
        let interfaces = PortInterfaces { host_end: 1, tap: 0 };
        let open = OpenPort::new(interfaces, &LinkSettings::default(), Counts::default());
        lock(&pairs.ports).insert(PortId(1), open);
        assert_eq!(pairs.is_in(PortId(1), &[&here]), Some(false));

        let unreadable = NetNs::from_file(File::open("/dev/null").unwrap()).unwrap();
        assert_eq!(pairs.is_in(PortId(1), &[&unreadable]), None);
    }
}
