//! Manages this node's tunnel endpoint. It is opened once there is a remote endpoint, and reopened when the address changes. The
//! port for encrypted packets is open only while the cluster has an encrypted network.
//!
//! Behind a one-to-one NAT, the address that the node announces to the cluster is not assigned to the host. The sockets and the
//! fast path then use the private address that the NAT translates it to; see [`Tunnels::local_address`].
//!
//! A failure is retried every second, and is reported in [`Problems`](vswitch_consensus::problems::Problems) until it is
//! resolved.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use vswitch_proto::address::is_public;
use vswitch_proto::api::{ProblemArea, Severity};
use vswitch_proto::wire::encapsulation::Encapsulation;

use super::encryption;
use crate::config::Config;
use crate::shared::{Daemon, UNDERLAY_MTU, blocking, interface_settings};
use mtu::UnderlayMtu;
use vswitch_dataplane::underlay::{Underlay, UnderlayConfig};
use vswitch_netlink as netlink;
use vswitch_state::Snapshot;
use vswitch_state::plan::Settings;
use vswitch_sys::lock;
use vswitch_sys::netns::NetNs;

mod mtu;

/// Minimum underlay MTU that leaves containers the 1280 bytes that IPv6 needs.
const UNDERLAY_MTU_MIN: u32 = 1350;
/// Interval between checks of the tunnel address and the VXLAN device. It is counted in calls of [`Tunnels::recheck`], which
/// is called once a second.
const CHECK_TICKS: u32 = 5;

#[derive(Debug, Default)]
pub struct Tunnels {
    open: Option<IpAddr>,
    wanted: Option<IpAddr>,
    /// The local address for encrypted packets that was last requested, and whether opening it failed.
    encrypted: Option<SocketAddr>,
    has_encryption_failed: bool,
    /// Whether this process has opened or closed the tunnel endpoint at least once. Until then, a previous daemon's VXLAN device
    /// may still exist.
    has_begun: bool,
    /// Whether the node used only encrypted networks at that time.
    required_encryption: bool,
    /// The VXLAN address that this node announces to the cluster, if one of the host's interfaces has ever had it. If such an
    /// address disappears, the daemon assumes that the interface went down, not that the host is behind a NAT.
    seen_locally: Option<IpAddr>,
    mtu: UnderlayMtu,
    failure: Option<String>,
    ticks: u32,
}

impl Tunnels {
    pub fn is_pending(&self) -> bool {
        self.is_vxlan_pending() || self.has_encryption_failed || self.mtu.is_pending()
    }

    fn is_vxlan_pending(&self) -> bool {
        self.open != self.wanted || !self.has_begun
    }

    /// Returns the MTU settings for interfaces, using the measured underlay MTU.
    pub fn settings(&self, config: &Config) -> Settings {
        interface_settings(config, self.mtu.get())
    }

    /// Returns the local address that receives packets sent to `announced`, which is this node's VXLAN address in the cluster.
    fn local_address(&mut self, announced: IpAddr, daemon: &Daemon) -> IpAddr {
        let here = daemon.host_addresses();
        if here.host.iter().any(|prefix| prefix.contains(&announced)) {
            self.seen_locally = Some(announced);
        }
        if self.seen_locally == Some(announced) || nat_address(daemon) != Some(announced) {
            return announced;
        }
        let listen = daemon.cluster.own_address().map(|own| own.listen.ip());
        let candidates = [listen, here.ipv4.map(IpAddr::V4), here.ipv6.map(IpAddr::V6)];
        let fits =
            |ip: &IpAddr| ip.is_ipv6() == announced.is_ipv6() && !ip.is_unspecified() && !ip.is_loopback();
        candidates.into_iter().flatten().find(fits).unwrap_or(announced)
    }

    /// Opens or closes the tunnel sockets to match the state. A failure is logged and retried.
    pub async fn follow(&mut self, now: &Snapshot, daemon: &Arc<Daemon>) {
        let me = match now.node.and_then(|node| now.shared.node(node)) {
            Some(node) if node.info.is_behind_nat => daemon.cluster.own_address().map(|own| own.listen.ip()),
            node => node.map(|node| self.local_address(node.info.vtep, daemon)),
        };
        let has_peers = now.shared.nodes().nth(1).is_some();
        let has_remotes = || now.shared.networks().any(|network| !network.options.static_vteps.is_empty());
        self.wanted = me.filter(|_| has_peers || has_remotes());

        let automatic = encryption::automatic_address(daemon);
        let unrecorded = unrecorded_endpoint(now, daemon).map(|ip| self.local_address(ip, daemon));
        if let Some(vtep) = unrecorded.or(me) {
            let source = automatic.map_or(vtep, |address| address.ip());
            self.mtu.follow(source, now, &daemon.cluster.alternate_addresses()).await;
        }
        *lock(&daemon.mtu_remedy) = self.mtu.remedy(&daemon.config);

        let own = daemon.cluster.own_address().filter(|_| now.shared.has_encrypted_network());
        let ip = self.wanted.map(|vtep| unrecorded.unwrap_or(vtep));
        let encrypted =
            ip.zip(own).map(|(ip, own)| automatic.unwrap_or(SocketAddr::new(ip, own.listen.port())));
        if self.encrypted != encrypted || self.has_encryption_failed {
            self.has_encryption_failed =
                !daemon.blocking(move |daemon| encryption::open_port(encrypted, daemon)).await;
            self.encrypted = encrypted;
        }
        let others = now.shared.nodes().filter(|node| Some(node.id) != now.node);
        let mut beyond = others.map(|node| node.info.vtep).filter(|vtep| !vtep.is_loopback());
        self.report_underlay(beyond.next(), daemon);
        if self.is_vxlan_pending() || self.required_encryption != daemon.requires_encryption() {
            self.reopen(daemon).await;
        }
    }

    async fn reopen(&mut self, daemon: &Arc<Daemon>) {
        self.required_encryption = daemon.requires_encryption();
        let wanted = self.wanted.filter(|_| !self.required_encryption);

        match daemon.blocking(move |daemon| open(wanted, daemon)).await {
            Ok(()) => {
                if let Some(vtep) = wanted {
                    tracing::info!(%vtep, port = daemon.config.vxlan_port, "opened the VXLAN tunnel endpoint");
                }
                (self.open, self.failure, self.has_begun) = (self.wanted, None, true);
                daemon.problems.clear(ProblemArea::Tunnels);
            }
            Err(failure) => {
                self.open = None;
                let failure = wanted.and_then(|vtep| describe_move(vtep, daemon)).unwrap_or(failure);
                if self.failure.as_ref() != Some(&failure) {
                    tracing::error!("no tunnels to other nodes, retrying: {failure}");
                }

                let message = format!("no tunnels to other nodes: {failure}");
                daemon.problems.set(ProblemArea::Tunnels, Some((Severity::Error, message)));
                self.failure = Some(failure);
            }
        }
    }

    /// Checks that the host still has the tunnel endpoint's address and that the VXLAN device still exists. Call this once a
    /// second.
    pub async fn recheck(&mut self, daemon: &Arc<Daemon>) {
        self.ticks += 1;
        let Some(vtep) = self.open.filter(|vtep| !vtep.is_loopback() && self.ticks >= CHECK_TICKS) else {
            return;
        };

        self.ticks = 0;
        self.mtu.retry();

        let is_broken = |daemon: &Daemon| {
            daemon.fabrics.ebpf.as_ref().is_ok_and(|fabric| fabric.is_tunnel_broken(&daemon.dataplane))
        };
        if daemon.blocking(is_broken).await {
            tracing::warn!("the VXLAN device was removed; recreating it");
            self.has_begun = false;
        }

        // A failed lookup does not mean that the address was removed.
        let gone = matches!(interface_mtu(vtep).await, Ok(None));
        let reason = describe_move(vtep, daemon).unwrap_or_else(|| {
            format!(
                "{vtep} is no longer assigned to this host; restore the address, or restart vswitchd with a different --vtep"
            )
        });
        let message = format!("no tunnels to other nodes: {reason}");
        daemon.problems.set(ProblemArea::Tunnels, gone.then_some((Severity::Error, message)));
    }

    /// Reports a problem if the tunnel address or MTU keeps packets from reaching `other`, a node on another host.
    fn report_underlay(&self, other: Option<IpAddr>, daemon: &Daemon) {
        let configured = daemon.config.underlay_mtu;
        let measured = self.mtu.get();
        let mtu = configured.or(measured).unwrap_or(UNDERLAY_MTU);
        let added_bytes = self.encrypted.map_or(0, |_| Encapsulation::Encrypted.added_bytes());
        let mtu_min = UNDERLAY_MTU_MIN + added_bytes;

        let problem = match (self.wanted.filter(IpAddr::is_loopback), other, measured) {
            (Some(vtep), Some(other), _) => Some((
                Severity::Error,
                format!(
                    "the tunnel endpoint {vtep} is a loopback address and cannot reach {other}: start vswitchd with --vtep \
                     set to an address that the other nodes can reach"
                ),
            )),
            _ if self.wanted.is_none() => None,
            (_, _, Some(found)) if configured.is_some_and(|configured| configured > found) => Some((
                Severity::Error,
                format!(
                    "--underlay-mtu {mtu} exceeds the MTU of the interface that carries the tunnels ({found} bytes), so large \
                     packets to other nodes are lost: lower --underlay-mtu, or raise the interface's MTU"
                ),
            )),
            _ if mtu < mtu_min => Some((
                Severity::Warning,
                format!(
                    "the network between the hosts has an MTU of {mtu} bytes, less than the {mtu_min} that \
                     IPv6 inside a tunnel needs: {}",
                    self.mtu.remedy(&daemon.config)
                ),
            )),
            _ => None,
        };

        daemon.problems.set(ProblemArea::Underlay, problem);
    }
}

/// Returns this node's public tunnel endpoint while the cluster state has another one. The node withholds such an endpoint for as long
/// as it would expose an unencrypted network, but encrypted networks use it at once.
pub fn unrecorded_endpoint(seen: &Snapshot, daemon: &Daemon) -> Option<IpAddr> {
    let recorded = &seen.shared.node(seen.node?)?.info;
    let endpoint = daemon.config.vtep.unwrap_or(daemon.cluster.own_address()?.advertised().ip());
    (endpoint != recorded.vtep && !recorded.is_behind_nat && is_public(endpoint)).then_some(endpoint)
}

/// Returns this node's new address if the host has lost the VXLAN address `vtep`, and vswitchd has another.
pub fn moved_to(vtep: IpAddr, daemon: &Daemon) -> Option<IpAddr> {
    let automatic = encryption::automatic_address(daemon).map(|address| address.ip());
    let address = automatic.or_else(|| unrecorded_endpoint(&daemon.snapshot(), daemon))?;
    let is_assigned = daemon.host_addresses().host.iter().any(|prefix| prefix.contains(&vtep));
    (address != vtep && !is_assigned).then_some(address)
}

fn describe_move(vtep: IpAddr, daemon: &Daemon) -> Option<String> {
    let address = moved_to(vtep, daemon)?;
    let condition = match unrecorded_endpoint(&daemon.snapshot(), daemon) {
        Some(_) => "that address is its tunnel endpoint",
        None => "the leader reaches it there",
    };
    Some(format!(
        "this host has moved from {vtep} to {address}, and its unencrypted networks are down until {condition}"
    ))
}

/// Returns this node's advertised cluster address if the node is behind a NAT. A NAT is assumed if the address is not assigned to
/// this host.
pub fn nat_address(daemon: &Daemon) -> Option<IpAddr> {
    let advertised = daemon.cluster.own_address()?.advertise?.ip();
    let here = daemon.host_addresses();
    // The list is empty until the addresses of this host have been read.
    let is_foreign = !here.host.is_empty() && !here.host.iter().any(|prefix| prefix.contains(&advertised));
    is_foreign.then_some(advertised)
}

/// Opens the tunnel sockets. The old sockets are closed first, since they may use the same port.
fn open(vtep: Option<IpAddr>, daemon: &Daemon) -> Result<(), String> {
    let dataplane = &daemon.dataplane;
    dataplane.set_underlay(None).map_err(|error| error.to_string())?;
    daemon.problems.clear(ProblemArea::Offloads);

    let kernel_receives = follow_in_kernel(vtep, daemon);
    let Some(vtep) = vtep else { return Ok(()) };

    let config = UnderlayConfig {
        vtep,
        port: daemon.config.vxlan_port,
        sockets: UnderlayConfig::sockets_for(daemon.config.workers as usize),
        receivers: if kernel_receives { 0 } else { daemon.config.workers.max(1) as usize },
        gso: daemon.config.udp_gso,
        gro: daemon.config.udp_gro,
    };

    let underlay = Underlay::open(config).map_err(|error| error.to_string())?;
    report_offloads(&config, &underlay, daemon);
    dataplane.set_underlay(Some(underlay)).map_err(|error| error.to_string())
}

/// Creates or removes the kernel's VXLAN device. Returns `true` if that device receives the frames from other hosts, and `false`
/// if the workers do.
fn follow_in_kernel(vtep: Option<IpAddr>, daemon: &Daemon) -> bool {
    let (Ok(fabric), config) = (&daemon.fabrics.ebpf, &daemon.config) else { return false };
    if let Err(error) = fabric.close_taps(&daemon.dataplane) {
        tracing::warn!(%error, "cannot remove the TAPs that receive frames from other hosts");
    }

    let has_offloads = config.udp_gso && config.udp_gro && config.coalesce;
    // The device would bind the port on all loopback addresses, which other daemons on the same host may be using.
    let local = vtep.filter(|vtep| !vtep.is_loopback() && daemon.makes_veth() && has_offloads);
    let Some(local) = local else {
        if let Err(error) = fabric.close_tunnel(&daemon.dataplane) {
            tracing::warn!(%error, "cannot remove the fast path's VXLAN device");
        }
        return false;
    };

    let opened = fabric.open_tunnel((local, config.vxlan_port).into(), &daemon.dataplane, config.workers);
    if let Err(error) = &opened {
        tracing::warn!("frames between hosts are not forwarded in the kernel: {error}");
    }
    opened.is_ok()
}

/// Logs and reports offloads that are enabled but not supported by the kernel.
fn report_offloads(config: &UnderlayConfig, underlay: &Underlay, daemon: &Daemon) {
    let mut missing = Vec::new();
    if config.gso && !underlay.has_gso() {
        missing.push("the kernel lacks UDP GSO (UDP_SEGMENT), so each packet is sent separately");
    }
    if config.gro && !underlay.has_gro() {
        missing.push("the kernel lacks UDP GRO (UDP_GRO), so each packet is received separately");
    }
    missing.iter().for_each(|lack| tracing::warn!("{lack}"));
    let message = format!("tunnels are slower than they could be: {}", missing.join("; "));
    daemon.problems.set(ProblemArea::Offloads, (!missing.is_empty()).then_some((Severity::Warning, message)));
}

/// Returns the MTU of the interface that has this address, or `None` if no interface on this host has it.
async fn interface_mtu(vtep: IpAddr) -> Result<Option<u32>, String> {
    blocking(move || {
        let here = NetNs::current().map_err(|error| error.to_string())?;
        netlink::mtu_at(&here, vtep).map_err(|error| error.to_string())
    })
    .await
}
