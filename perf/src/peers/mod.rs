//! The switches under comparison. Each connects two network namespaces ("containers") through an interface
//! named `eth0`.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fmt, fs};

use anyhow::{Context, anyhow};
use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use tempfile::TempDir;
use vswitch_client::{Call, blocking::Client};
use vswitch_proto::api::{Flow, FlowList};
use vswitch_proto::id::MacAddr;

use crate::lab::inside::Session;
use crate::lab::process::{self, Process};
use crate::lab::{Lab, Netns, find_program, set_sysctl};
use crate::machine::{self, Received};

mod bare;
mod bridge;
mod chain;
pub mod hosts;
mod lan;
mod macvlan;
mod nat;
mod nebula;
pub mod outside;
pub mod ovs;
pub mod user;
pub mod vswitch;
mod vxlan;
pub mod wire;
pub mod wireguard;

pub use wire::Wire;

/// Name of the interface in every container.
pub const INTERFACE: &str = "eth0";

/// The vswitchd flag that selects TAP interfaces.
pub const TAP: [&str; 2] = ["--ports", "tap"];
/// The vswitchd flag that selects veth interfaces.
pub const VETH: [&str; 2] = ["--ports", "veth"];

/// Index of the namespace of [`Peer::neighbor`] in the lab.
const NEIGHBOR: usize = 5;

/// Time allowed for the containers of a newly started switch to reach each other.
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum PeerKind {
    /// vswitch with TAP interfaces (`--ports tap`) and two adopted namespaces
    Vswitch,
    /// Linux bridge with veth pairs
    Bridge,
    /// Linux macvlan interfaces in bridge mode
    Macvlan,
    /// Minimal read/write loop between two TAPs with vnet_hdr, without address lookup
    Bare,
    /// vswitch with `--engine epoll`
    VswitchEpoll,
    /// vswitch with veth interfaces and the kernel fast path
    VswitchVeth,
    /// vswitch-veth in a network with `-o vswitch.fastpath=off`
    VswitchVethSlow,
    /// vswitch-veth in a network with `-o vswitch.big-tcp=on`
    VswitchBigTcp,
    /// vswitch in rootless mode
    VswitchRootless,
    /// vswitch-rootless with `--ports tap`
    VswitchRootlessTap,
    /// Open vSwitch with its userspace datapath (netdev), TAPs and TSO
    OvsTso,
    /// vswitch overlay network between two hosts, over a link that carries GSO frames
    VswitchVxlan,
    /// vswitch-vxlan in rootless mode on both hosts
    VswitchVxlanRootless,
    /// Linux bridge and VXLAN between two hosts, over a link that carries GSO frames
    KernelVxlan,
    /// kernel-vxlan inside a namespace of pasta on each host, which a user can build without root
    PastaVxlan,
    /// vswitch overlay network between two hosts, over a link that requires segmentation
    VswitchVxlanSeg,
    /// vswitch-vxlan-seg in rootless mode on both hosts
    VswitchVxlanSegRootless,
    /// Linux bridge and VXLAN between two hosts, over a link that requires segmentation
    KernelVxlanSeg,
    /// vswitch-vxlan with veth interfaces and the kernel fast path
    VswitchVxlanVeth,
    /// vswitch-vxlan-veth over a link that requires segmentation
    VswitchVxlanVethSeg,
    /// vswitch-vxlan in a network with `-o encrypted`
    VswitchEncrypted,
    /// vswitch-encrypted in rootless mode on both hosts
    VswitchEncryptedRootless,
    /// vswitch-encrypted with one host behind a router that forwards its ports
    VswitchForwarded,
    /// vswitch-encrypted with one host behind a router that forwards no port
    VswitchNat,
    /// vswitch-encrypted with both hosts behind routers, and a third host as their relay
    VswitchRelayed,
    /// wireguard-go between two hosts, with TUN and UDP offloads
    WireguardGo,
    /// Nebula between two hosts, with AES-GCM
    Nebula,
    /// Five routers in a chain of veth pairs
    VethChain,
    /// Five routers in a chain of vswitch wires
    VswitchChain,
    /// vswitch-chain in rootless mode
    VswitchChainRootless,
    /// vswitch-chain-rootless with `--ports tap`
    VswitchChainTap,
    /// vswitch-encrypted with the default interfaces, and with a second container on the first host
    VswitchNeighbor,
    /// vswitch-neighbor in rootless mode
    VswitchNeighborRootless,
    /// A container in a vswitch network with a parent interface, and a machine on the LAN
    VswitchLan,
    /// vswitch-lan in a network with `-o vswitch.fastpath=off`
    VswitchLanSlow,
    /// A container with a macvlan interface, and a machine on the LAN
    MacvlanLan,
    /// The host of vswitch-lan itself, and a machine on the LAN
    VswitchLanHost,
    /// A host without containers, and a machine on the LAN
    LanHost,
    /// vswitch gateway to an external server, proxied through host sockets (`--gateway sockets`)
    VswitchGateway,
    /// vswitch gateway to an external server, offloaded to the kernel (`--gateway auto`)
    VswitchGatewayKernel,
    /// vswitch-gateway-kernel on a host that tracks connections for a masquerading rule, as with Docker
    VswitchGatewayConntrack,
    /// vswitch-gateway in rootless mode
    VswitchGatewayRootless,
    /// Linux bridge with nftables for masquerading and published ports
    KernelNat,
    /// kernel-nat with aardvark-dns, the DNS server of Podman
    Aardvark,
    /// pasta in the container's namespace, with an MTU of 1500
    Pasta,
    /// pasta with its default MTU of 65,520
    #[serde(rename = "pasta-65520")]
    #[value(name = "pasta-65520")]
    PastaLarge,
    /// slirp4netns with an MTU of 65,520
    #[serde(rename = "slirp4netns")]
    #[value(name = "slirp4netns")]
    Slirp,
}

impl PeerKind {
    /// Returns the peer's description from the command-line help.
    pub fn about(self) -> String {
        let value = self.to_possible_value();
        value.and_then(|value| value.get_help().map(ToString::to_string)).unwrap_or_default()
    }

    /// Whether this peer is a variant of vswitch.
    pub const fn is_ours(self) -> bool {
        matches!(
            self,
            PeerKind::Vswitch
                | PeerKind::VswitchEpoll
                | PeerKind::VswitchVeth
                | PeerKind::VswitchVethSlow
                | PeerKind::VswitchBigTcp
                | PeerKind::VswitchVxlan
                | PeerKind::VswitchVxlanSeg
                | PeerKind::VswitchVxlanVeth
                | PeerKind::VswitchVxlanVethSeg
                | PeerKind::VswitchEncrypted
                | PeerKind::VswitchChain
                | PeerKind::VswitchNeighbor
                | PeerKind::VswitchLan
                | PeerKind::VswitchLanSlow
                | PeerKind::VswitchLanHost
                | PeerKind::VswitchGateway
                | PeerKind::VswitchGatewayKernel
                | PeerKind::VswitchGatewayConntrack
        ) || self.is_rootless()
            || self.has_router()
    }

    /// Whether a host of the peer is behind a router.
    const fn has_router(self) -> bool {
        matches!(self, PeerKind::VswitchForwarded | PeerKind::VswitchNat | PeerKind::VswitchRelayed)
    }

    /// Whether vswitchd runs as an unprivileged user.
    pub const fn is_rootless(self) -> bool {
        matches!(
            self,
            PeerKind::VswitchRootless
                | PeerKind::VswitchRootlessTap
                | PeerKind::VswitchVxlanRootless
                | PeerKind::VswitchVxlanSegRootless
                | PeerKind::VswitchEncryptedRootless
                | PeerKind::VswitchChainRootless
                | PeerKind::VswitchChainTap
                | PeerKind::VswitchNeighborRootless
                | PeerKind::VswitchGatewayRootless
        )
    }

    /// Whether this peer connects a container to an external server, instead of to another container.
    pub const fn is_gateway(self) -> bool {
        self as u8 >= PeerKind::VswitchGateway as u8
    }

    /// Whether this peer is a gateway of vswitch that offloads flows to the kernel.
    pub const fn offloads_flows(self) -> bool {
        matches!(self, PeerKind::VswitchGatewayKernel | PeerKind::VswitchGatewayConntrack)
    }

    /// Whether this peer carries IP packets instead of Ethernet frames.
    pub const fn is_ip_tunnel(self) -> bool {
        matches!(self, PeerKind::WireguardGo | PeerKind::Nebula)
    }

    /// Whether the second station is a machine on the host's LAN.
    pub const fn is_lan(self) -> bool {
        PeerKind::VswitchLan as u8 <= self as u8 && self as u8 <= PeerKind::LanHost as u8
    }

    /// Whether this peer supports published ports.
    pub const fn leads_in(self) -> bool {
        self.is_gateway() && !matches!(self, PeerKind::Slirp)
    }

    /// Whether `run` measures this peer for docs/performance.md. The [encrypted](crate::encryption), [lab](crate::labs) and
    /// [LAN](crate::lan) peers have benchmarks of their own, and the others exist to compare versions and settings.
    pub const fn is_published(self) -> bool {
        let is_variant = matches!(
            self,
            PeerKind::Bare
                | PeerKind::VswitchEpoll
                | PeerKind::VswitchVethSlow
                | PeerKind::VswitchBigTcp
                | PeerKind::VswitchVxlan
                | PeerKind::VswitchVxlanSeg
                | PeerKind::VswitchGateway
                | PeerKind::Pasta
        );
        let is_encrypted = matches!(self, PeerKind::VswitchEncrypted | PeerKind::VswitchEncryptedRootless)
            || self.is_ip_tunnel()
            || self.has_router();
        let is_lab =
            PeerKind::VethChain as u8 <= self as u8 && self as u8 <= PeerKind::VswitchNeighborRootless as u8;

        !is_variant && !is_lab && !is_encrypted && !self.is_lan()
    }

    /// Returns the vswitch variant to compare with this peer, or `None` for the default variant.
    pub const fn counterpart(self) -> Option<PeerKind> {
        match self {
            PeerKind::Bare => Some(PeerKind::VswitchEpoll),
            PeerKind::VswitchEncrypted => Some(PeerKind::VswitchVxlan),
            PeerKind::KernelVxlan | PeerKind::PastaVxlan | PeerKind::VswitchEncryptedRootless => {
                Some(PeerKind::VswitchVxlanRootless)
            }
            PeerKind::KernelVxlanSeg => Some(PeerKind::VswitchVxlanSegRootless),
            _ if self.is_ip_tunnel() => Some(PeerKind::VswitchEncryptedRootless),
            _ if self.is_gateway() => Some(PeerKind::VswitchGatewayRootless),
            _ => None,
        }
    }
}

impl fmt::Display for PeerKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().expect("no peer is hidden").get_name())
    }
}

/// Error for a peer that is skipped because a program or kernel feature is missing. It does not fail the run.
#[derive(Debug)]
pub struct Unavailable(pub String);

impl fmt::Display for Unavailable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Unavailable {}

/// Finds a program, or returns an error that names the package to install.
pub fn need_program(name: &str, package: &str) -> anyhow::Result<PathBuf> {
    find_program(name)
        .ok_or_else(|| anyhow!(Unavailable(format!("{name} is not installed (apt install {package})"))))
}

/// Endpoint of a measurement: a container's namespace and addresses.
#[derive(Debug, Clone)]
pub struct Station {
    pub netns: Netns,
    pub ip: Ipv4Addr,
    /// The global IPv6 address, if there is one.
    pub ipv6: Option<Ipv6Addr>,
    /// The MAC address, or `None` for the interface of an IP tunnel.
    pub mac: Option<MacAddr>,
}

impl Station {
    /// Reads the addresses of `eth0` in a namespace.
    pub fn of(netns: &Netns) -> anyhow::Result<Station> {
        Station::of_interface(netns, INTERFACE)
    }

    pub fn of_interface(netns: &Netns, interface: &str) -> anyhow::Result<Station> {
        let found = netns.ip_json(&["address", "show", "dev", interface])?;
        let link = &found[0];
        let address = |family: &str| {
            let mut addresses = link["addr_info"].as_array()?.iter();
            addresses.find(|info| info["family"] == family && info["scope"] == "global")?["local"].as_str()
        };
        let ip = address("inet").context("the interface has no IPv4 address")?;
        let ipv6 = address("inet6").map(str::parse).transpose()?;
        let mac = link["address"].as_str().map(str::parse).transpose()?;
        Ok(Station { netns: netns.clone(), ip: ip.parse()?, ipv6, mac })
    }

    /// Reads the receive counters of the station's interface.
    pub fn received(&self) -> anyhow::Result<Received> {
        self.netns.enter(|| machine::received(INTERFACE))
    }

    /// Number of frames that the interface received.
    pub fn received_frames(&self) -> anyhow::Result<u64> {
        Ok(self.received()?.frames)
    }

    /// Waits until another station replies to a ping.
    pub fn reach(&self, other: &Station, timeout: Duration) -> anyhow::Result<()> {
        let mut command = self.netns.rig();
        command.args(["ping", "--first", "--to", &other.ip.to_string()]);
        command.args(["--seconds", &timeout.as_secs_f64().to_string()]);
        process::run(command, timeout + process::SHORT)?;
        Ok(())
    }
}

/// A running switch under test. Dropping it tears it down.
#[derive(Debug)]
pub struct Peer {
    pub kind: PeerKind,
    pub version: Option<String>,
    pub a: Station,
    pub b: Station,
    /// Processes that forward frames. The list is empty if the kernel forwards them.
    switch: Vec<Process>,
    // Fields are dropped in this order. Containers exit with the lab, and would write files while the directory is being removed.
    _helpers: Vec<Process>,
    dir: TempDir,
    lab: Lab,
}

/// Version and processes of a newly started switch, before its containers' addresses are read.
struct Parts {
    version: Option<String>,
    switch: Vec<Process>,
    helpers: Vec<Process>,
}

/// Settings for setting up a peer.
#[derive(Debug, Clone)]
pub struct Setting {
    /// Directory that contains vswitchd and vswitchctl.
    pub bin_dir: PathBuf,
    /// Whether vswitchd runs as an unprivileged user.
    pub is_rootless: bool,
    /// Whether the containers of a bridge network also get IPv6 addresses.
    pub has_ipv6: bool,
    /// Link between two hosts, unless the peer's kind specifies a link that requires segmentation.
    pub wire: Wire,
    /// The session in which vswitchd runs.
    pub session: Session,
}

impl Peer {
    pub fn set_up(kind: PeerKind, setting: &Setting) -> anyhow::Result<Peer> {
        let dir = tempfile::Builder::new().prefix("vswitch-perf-").tempdir()?;
        // Two containers, up to two hosts for the switch, a bridge or router between the hosts, and a relay or neighbor. A chain
        // has two containers, a host and five routers.
        let mut lab = Lab::new(8, dir.path())?;
        let setting = &Setting { is_rootless: kind.is_rootless(), ..setting.clone() };
        if setting.has_ipv6 {
            for netns in &lab.namespaces[..2] {
                netns.enter(|| Ok(set_sysctl("net/ipv6/conf/all/disable_ipv6", "0")?))?;
            }
        }

        let parts = start(kind, &mut lab, dir.path(), setting)?;
        let a = Station::of(container(&lab, 0))?;
        let b = Station::of(container(&lab, 1))?;
        let Parts { version, switch, mut helpers } = parts;
        if kind.is_gateway() {
            helpers.extend([outside::serve(&a, dir.path())?, outside::serve(&b, dir.path())?]);
        }

        let peer = Peer { kind, version, a, b, switch, _helpers: helpers, lab, dir };
        peer.connect(TIMEOUT).context("the containers cannot reach each other")?;
        if !kind.is_gateway() {
            peer.b.reach(&peer.a, TIMEOUT).context("the containers cannot reach each other")?;
        }
        Ok(peer)
    }

    /// Returns the namespace of the second container on the first host, for the peers that have one.
    pub fn neighbor(&self) -> &Netns {
        container(&self.lab, NEIGHBOR)
    }

    /// Waits until the stations reach each other in the directions that the peer allows.
    fn connect(&self, timeout: Duration) -> anyhow::Result<()> {
        if !self.kind.is_gateway() {
            return self.a.reach(&self.b, timeout);
        }
        outside::visit(&self.a.netns, self.b.ip, timeout)?;
        if self.kind.leads_in() {
            outside::visit(&self.b.netns, outside::host_address(), timeout)?;
        }
        Ok(())
    }

    /// Sets the congestion control algorithm for new TCP connections in both containers.
    pub fn set_congestion_control(&self, name: &str) -> anyhow::Result<()> {
        const SETTING: &str = "/proc/sys/net/ipv4/tcp_congestion_control";
        for station in [&self.a, &self.b] {
            let set = || {
                fs::write(SETTING, name)
                    .with_context(|| format!("{name} is not in net.ipv4.tcp_allowed_congestion_control"))
            };
            station.netns.enter(set)?;
        }
        Ok(())
    }

    /// Sets the congestion control algorithm on the first host, where a gateway opens its sockets.
    pub fn set_host_congestion_control(&self, name: &str) -> anyhow::Result<()> {
        host(&self.lab, 0).enter(|| Ok(set_sysctl("net/ipv4/tcp_congestion_control", name)?))
    }

    /// Refreshes the switch's forwarding table and the stations' neighbor entries.
    pub fn warm(&mut self) -> anyhow::Result<()> {
        self.switch.iter_mut().try_for_each(Process::check_running)?;
        self.connect(TIMEOUT)
    }

    /// Lists the flows of a peer that is a gateway of vswitch.
    pub fn flows(&self) -> anyhow::Result<Vec<Flow>> {
        let client = Client::new(self.dir.path().join(vswitch::SOCKET))?;
        let list: FlowList = client.fetch(Call::get(&["flows"]))?;
        Ok(list.flows)
    }

    /// Kills the switch's processes, so that dropping the peer does not wait for their shutdown.
    pub fn kill_switch(&mut self) {
        self.switch.iter_mut().for_each(Process::kill);
    }

    /// CPU time of the switch's processes in seconds; `None` if the kernel forwards.
    pub fn switch_cpu_s(&self) -> anyhow::Result<Option<f64>> {
        self.sum(machine::process_cpu_s)
    }

    /// Resident memory of the switch's processes in KiB; `None` if the kernel forwards.
    pub fn switch_rss_kib(&self) -> anyhow::Result<Option<f64>> {
        self.sum(|pid| Ok(machine::process_rss_kib(pid)? as f64))
    }

    fn sum(&self, of: impl Fn(u32) -> anyhow::Result<f64>) -> anyhow::Result<Option<f64>> {
        if self.switch.is_empty() {
            return Ok(None);
        }
        let mut sum = 0.0;
        for process in &self.switch {
            sum += of(process.pid())?;
        }
        Ok(Some(sum))
    }
}

/// Starts a peer's switch in the namespaces of `lab`, and connects the containers to it.
fn start(kind: PeerKind, lab: &mut Lab, dir: &Path, setting: &Setting) -> anyhow::Result<Parts> {
    let wire = setting.wire;
    match kind {
        PeerKind::Vswitch | PeerKind::VswitchRootlessTap => vswitch::set_up(lab, dir, setting, &TAP, &[]),
        PeerKind::VswitchRootless => vswitch::set_up(lab, dir, setting, &[], &[]),
        PeerKind::VswitchEpoll => {
            vswitch::set_up(lab, dir, setting, &[&TAP[..], &["--engine", "epoll"]].concat(), &[])
        }
        PeerKind::VswitchVeth => vswitch::set_up(lab, dir, setting, &VETH, &[]),
        PeerKind::VswitchVethSlow => {
            vswitch::set_up(lab, dir, setting, &VETH, &["-o", "vswitch.fastpath=off"])
        }
        PeerKind::VswitchBigTcp => vswitch::set_up(lab, dir, setting, &VETH, &["-o", "vswitch.big-tcp=on"]),
        PeerKind::Bridge => bridge::set_up(lab, setting.has_ipv6),
        PeerKind::Macvlan => macvlan::set_up(lab),
        PeerKind::Bare => bare::set_up(lab, dir),
        PeerKind::OvsTso => ovs::set_up(lab, dir),
        PeerKind::VswitchVxlan => hosts::set_up(lab, dir, setting, wire, &TAP, &[]),
        PeerKind::VswitchVxlanRootless => hosts::set_up(lab, dir, setting, wire, &[], &[]),
        PeerKind::VswitchVxlanSegRootless => hosts::set_up(lab, dir, setting, Wire::MustSegment, &[], &[]),
        PeerKind::VswitchVxlanSeg => hosts::set_up(lab, dir, setting, Wire::MustSegment, &TAP, &[]),
        PeerKind::VswitchVxlanVeth => hosts::set_up(lab, dir, setting, wire, &VETH, &[]),
        PeerKind::VswitchVxlanVethSeg => hosts::set_up(lab, dir, setting, Wire::MustSegment, &VETH, &[]),
        PeerKind::KernelVxlan => vxlan::set_up(lab, wire),
        PeerKind::PastaVxlan => vxlan::set_up_in_pasta(lab, dir, wire),
        PeerKind::KernelVxlanSeg => vxlan::set_up(lab, Wire::MustSegment),
        PeerKind::VswitchEncrypted | PeerKind::VswitchEncryptedRootless => {
            hosts::set_up_encrypted(lab, dir, setting)
        }
        PeerKind::WireguardGo => wireguard::set_up(lab, dir, wire),
        PeerKind::Nebula => nebula::set_up(lab, dir, wire),
        PeerKind::VethChain => chain::set_up_veth(lab),
        PeerKind::VswitchChain | PeerKind::VswitchChainRootless => chain::set_up(lab, dir, setting, &[]),
        PeerKind::VswitchChainTap => chain::set_up(lab, dir, setting, &TAP),
        PeerKind::VswitchNeighbor | PeerKind::VswitchNeighborRootless => {
            hosts::set_up_with_neighbor(lab, dir, setting)
        }
        _ if kind.has_router() => nat::set_up(kind, lab, dir, setting),
        _ if kind.is_lan() => lan::set_up(kind, lab, dir, setting),
        _ => outside::set_up(kind, lab, dir, setting),
    }
}

fn container(lab: &Lab, index: usize) -> &Netns {
    &lab.namespaces[index]
}

fn host(lab: &Lab, index: usize) -> &Netns {
    &lab.namespaces[2 + index]
}

/// Makes the two hosts the endpoints of the measurements, for tunnels that connect hosts instead of containers.
fn use_hosts_as_containers(lab: &mut Lab) {
    for index in 0..2 {
        lab.namespaces[index] = host(lab, index).clone();
    }
}

/// Returns a container's IP address, for switches that do not assign addresses.
fn ip(index: usize) -> String {
    format!("10.99.0.{}", index + 1)
}

/// Returns [`ip`] with its prefix length.
fn address(index: usize) -> String {
    format!("{}/24", ip(index))
}

/// Assigns an address to a container's interface and brings the interface up.
fn configure(lab: &Lab, index: usize, mtu: usize) -> anyhow::Result<()> {
    container(lab, index).ip(&[
        format!("address add {} dev {INTERFACE}", address(index)),
        format!("link set dev {INTERFACE} mtu {mtu} up"),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_and_arguments_have_the_same_names() {
        for kind in PeerKind::value_variants() {
            assert_eq!(serde_json::to_string(kind).unwrap(), format!("\"{kind}\""));
            assert!(!kind.about().is_empty());
        }
    }
}
