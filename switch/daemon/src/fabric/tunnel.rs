//! Manages the kernel's VXLAN device, which carries frames between registered endpoints on different hosts without involving a
//! worker.
//!
//! The device owns the VXLAN UDP port, so it receives all frames from other hosts. Frames that are not eligible for the fast path
//! reach the workers through TAPs, one per worker. Workers always send through their own sockets.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use vswitch_datapath::forward::{Verdict, wire_verdict};
use vswitch_datapath::tables::{Map, Network, Tables};
use vswitch_dataplane::tap::{Tap, TapConfig};
use vswitch_dataplane::worker::{Dataplane, PortConfig};
use vswitch_fastpath::{Counts, RemoteEndpoint, RemoteName};
use vswitch_netlink::{self as netlink, GSO_BYTES, LinkConfig, NetlinkError, TX_QUEUE_FRAMES};
use vswitch_proto::command::NetworkKind;
use vswitch_proto::id::{MacAddr, PortId, Vni};
use vswitch_sys::netns::NetNs;
use vswitch_sys::{ethtool, lock};

use super::{Fabric, FabricError, since};

/// Prefix of the VXLAN device's name. The UDP port number is appended.
const DEVICE: &str = "vxlan";

/// MTU of the tunnel TAPs, which only receive packets.
const MTU: u32 = 65_521;

impl Fabric {
    /// Creates the VXLAN device, so that the kernel receives frames from other hosts at `local`, the tunnel endpoint's address
    /// and UDP port. A device left by a previous daemon is reused.
    pub fn open_tunnel(
        &self,
        local: SocketAddr,
        dataplane: &Dataplane,
        workers: u32,
    ) -> Result<(), FabricError> {
        let port = local.port();
        let name = format!("{DEVICE}{port}");
        let links = netlink::links(&self.pairs.namespace)?;
        if !links.iter().any(|link| link.name == name) {
            self.remove_devices()?;
            netlink::add_vxlan(&NetNs::current()?, &self.pairs.namespace, &name, port)?;
        }
        let opened = self.open_taps(&name, local.ip(), dataplane, workers);
        if opened.is_err() {
            // Report the original error, not a cleanup failure.
            let _ = self.close_tunnel(dataplane);
        }
        opened
    }

    fn open_taps(
        &self,
        device: &str,
        local: IpAddr,
        dataplane: &Dataplane,
        workers: u32,
    ) -> Result<(), FabricError> {
        // A virtual link carries a UDP GSO frame whole, and a socket at its other end reports the frame as a batch of datagrams. A
        // container's payload could then pass for VXLAN packets of another network, so segment such frames before encapsulation.
        let disabled =
            self.pairs.namespace.run(|| ethtool::disable_feature(device, "tx-udp-segmentation"))?;
        disabled.map_err(FabricError::UdpSegmentation)?;

        let mut taps = Vec::new();
        for worker in 0..workers {
            let name = format!("worker{worker}");
            let tap = Tap::open(&self.pairs.namespace, &name, TapConfig::default())?;
            let [.., a, b] = worker.to_be_bytes();
            let link = LinkConfig {
                mac: MacAddr([2, 0, 0, 0, a, b]),
                mtu: MTU,
                tx_queue_frames: TX_QUEUE_FRAMES,
                gso_bytes: GSO_BYTES,
                addresses: Vec::new(),
                gateways: Vec::new(),
                route_metric: 0,
            };
            netlink::configure(&self.pairs.namespace, &name, &link)?;

            taps.push(self.pairs.index_of(&name)?);
            let config = PortConfig { is_tunnel: true, ..PortConfig::default() };
            dataplane.attach_with(PortId(PortId::FIRST_TUNNEL + worker), tap, config)?;
        }

        let device = self.pairs.index_of(device)?;
        self.fast().attach_tunnel(device, local, &taps)?;
        *lock(&self.device) = Some(device);
        Ok(())
    }

    /// Closes the tunnel endpoint and releases its UDP port. Idempotent.
    pub fn close_tunnel(&self, dataplane: &Dataplane) -> Result<(), FabricError> {
        // A previous daemon may have left remote endpoints in the maps, even if this process never had a VXLAN device.
        let device = lock(&self.device).take().unwrap_or_default();
        self.fast().set_remote_endpoints(&[], device)?;
        self.close_taps(dataplane)?;
        Ok(self.remove_devices()?)
    }

    /// Removes the TAPs through which workers receive frames from other hosts. Idempotent.
    pub fn close_taps(&self, dataplane: &Dataplane) -> Result<(), FabricError> {
        let mut taps = PortId::FIRST_TUNNEL..;
        while let Some(tap) = dataplane.detach(PortId(taps.next().unwrap_or(u32::MAX)))? {
            tap.delete()?;
        }
        Ok(())
    }

    fn remove_devices(&self) -> Result<(), NetlinkError> {
        let links = netlink::links(&self.pairs.namespace)?;
        let mut devices = links.iter().filter(|link| link.name.starts_with(DEVICE));
        devices.try_for_each(|device| netlink::delete_link(&self.pairs.namespace, &device.name).map(drop))
    }

    /// Returns whether another program has removed the VXLAN device, its eBPF program or one of the tunnel TAPs.
    pub fn is_tunnel_broken(&self, dataplane: &Dataplane) -> bool {
        let Some(device) = *lock(&self.device) else { return false };
        let is_dead = |port: PortId| port.0 >= PortId::FIRST_TUNNEL;
        !self.fast().has_tunnel(device) || dataplane.find_dead().into_iter().any(is_dead)
    }

    /// Returns whether the kernel's VXLAN device receives the frames from other hosts.
    pub fn has_tunnel(&self) -> bool {
        lock(&self.device).is_some()
    }

    /// Sends a [probe](vswitch_datapath::frame::probe) through the kernel's VXLAN device. Returns `None` if there is no such
    /// device.
    pub fn send_probe(
        &self,
        dataplane: &Dataplane,
        to: IpAddr,
        flow_hash: u32,
        mut frame: Vec<u8>,
    ) -> Option<std::io::Result<()>> {
        (*lock(&self.device))?;
        vswitch_fastpath::direct(&mut frame, to, flow_hash);
        dataplane.write_uncounted(PortId(PortId::FIRST_TUNNEL), &frame)
    }

    /// Returns the VXLAN device's fast path counters since this process started.
    pub fn tunnel_counts(&self) -> Counts {
        since(self.tunnels_before, self.fast().tunnel_counts().unwrap_or_default())
    }
}

/// Returns the registered endpoints on other hosts that the fast path may exchange frames with. The eBPF programs send to
/// and accept from no others, so this function decides for both directions.
pub(super) fn far_endpoints(tables: &Tables) -> Vec<((Vni, RemoteName), RemoteEndpoint)> {
    let mut all = Vec::new();
    let is_fast = |network: &Network| !network.is_slow && network.encapsulation.may_use_kernel();
    for (&vni, network) in tables.networks.iter().filter(|(_, network)| is_fast(network)) {
        let Some(overlay) = &network.overlay else { continue };
        if network.kind == NetworkKind::Wire {
            let ends = network.ports.iter().filter_map(|port| far_end(tables, *port));
            all.extend(ends.map(|(name, end)| ((vni, name), end)));
            continue;
        }

        let addresses = addresses(network);
        let is_far =
            |mac: &MacAddr, vtep| tables.accepts(network, vtep) && !network.endpoints.contains_key(mac);
        let remotes = overlay.remotes.iter().filter(|(mac, vtep)| is_far(mac, **vtep));
        all.extend(remotes.map(|(mac, &vtep)| {
            let (ipv4, ipv6) = addresses.get(mac).copied().unwrap_or_default();
            ((vni, RemoteName::Mac(*mac)), RemoteEndpoint { vtep, ipv4, ipv6 })
        }));
    }

    all
}

/// Returns the other end of a port's wire, if that end is on another host.
fn far_end(tables: &Tables, port: PortId) -> Option<(RemoteName, RemoteEndpoint)> {
    let Some(Verdict::Tunnel(vtep)) = wire_verdict(tables, port) else { return None };
    Some((RemoteName::OtherEndOf(port), RemoteEndpoint { vtep, ipv4: None, ipv6: None }))
}

/// Maps the MAC address of each endpoint on another host to its IP addresses.
fn addresses(network: &Network) -> Map<MacAddr, (Option<Ipv4Addr>, Option<Ipv6Addr>)> {
    let mut addresses = Map::<MacAddr, (Option<Ipv4Addr>, Option<Ipv6Addr>)>::default();
    for (ip, mac) in network.neighbors.iter().filter(|(_, mac)| !network.endpoints.contains_key(mac)) {
        let (ipv4, ipv6) = addresses.entry(*mac).or_default();
        match ip {
            IpAddr::V4(ip) => *ipv4 = Some(*ip),
            IpAddr::V6(ip) => *ipv6 = Some(*ip),
        }
    }
    addresses
}
