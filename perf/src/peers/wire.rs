//! Sets up the link between two hosts: a veth interface named `wire` on each host, with addresses 192.168.99.1 and .2.

use super::bridge::add_bridge;
use super::{host, need_program};
use crate::lab::process::{self, SHORT};
use crate::lab::{Lab, Netns};

/// Name of the interface on both hosts.
pub(super) const INTERFACE: &str = "wire";

const MTU: usize = 1500;

/// MTU of the containers: the link's MTU minus the overhead of VXLAN over IPv4.
pub(super) const INNER_MTU: usize = MTU - 50;

/// Behavior of the link between the hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wire {
    /// The link carries GSO frames between the hosts without segmenting them. Only a virtual link can do this.
    PassesGso,
    /// The link accepts only packets that fit the MTU and have complete checksums, like a NIC without tunnel offloads. The
    /// sender's kernel or switch must segment them. The receiver's kernel may still merge packets with GRO.
    MustSegment,
    /// The link accepts only packets that fit the MTU, and drops 1% of them at random in each direction. Checksums are offloaded.
    Lossy,
}

/// `ethtool -K` arguments that disable all segmentation offloads.
const NO_GSO: &str =
    "tx-udp_tnl-segmentation off tx-udp_tnl-csum-segmentation off tx-udp-segmentation off tso off gso off";

/// The nftables ruleset for [`Wire::Lossy`]. Unlike netem, it adds no queue, and it is available on more kernels.
const LOSS: &str = "table netdev loss {
    chain input {
        type filter hook ingress devices = { port0, port1 } priority 0; numgen random mod 100 < 1 drop;
    }
}
";

/// Connects the two hosts.
pub(super) fn lay(lab: &Lab, wire: Wire) -> anyhow::Result<()> {
    match wire {
        Wire::PassesGso | Wire::MustSegment => add_veth(host(lab, 0), INTERFACE, host(lab, 1))?,
        Wire::Lossy => add_lossy_bridge(lab)?,
    }
    for index in 0..2 {
        configure(host(lab, index), INTERFACE, &address(index), wire)?;
    }
    Ok(())
}

/// Sets the offloads and the address of one end of a link, and brings it up.
pub(super) fn configure(netns: &Netns, interface: &str, address: &str, wire: Wire) -> anyhow::Result<()> {
    match wire {
        Wire::PassesGso => {}
        Wire::MustSegment => disable_gso(netns, interface, &["tx", "off", "gro", "on"])?,
        Wire::Lossy => disable_gso(netns, interface, &["gro", "on"])?,
    }
    netns.ip(&[
        format!("address add {address}/24 dev {interface}"),
        format!("link set dev {interface} mtu {MTU} up"),
    ])
}

/// Creates a veth pair with one end named `name` in `netns`, and the other end as the link of `host`.
pub(super) fn add_veth(netns: &Netns, name: &str, host: &Netns) -> anyhow::Result<()> {
    let host = host.path().display();
    netns.ip(&[format!("link add {name} mtu {MTU} type veth peer name {INTERFACE} netns {host}")])
}

/// Connects the hosts through a bridge that drops packets. A filter on a host would see packets before segmentation or after
/// GRO, and would drop whole groups of them.
fn add_lossy_bridge(lab: &Lab) -> anyhow::Result<()> {
    let nft = need_program("nft", "nftables")?;
    let middle = &lab.namespaces[4];
    add_bridge(middle, MTU)?;
    for index in 0..2 {
        let port = format!("port{index}");
        add_veth(middle, &port, host(lab, index))?;
        // A veth interface applies GRO only if its peer has no TSO.
        disable_gso(middle, &port, &[])?;
        middle.ip(&[format!("link set dev {port} master br0 up")])?;
    }
    let mut command = middle.command(nft);
    command.args(["--file", "-"]);
    process::run_with_input(command, LOSS, SHORT)?;
    Ok(())
}

/// Returns a host's address on the link between the hosts.
pub fn address(index: usize) -> String {
    format!("192.168.99.{}", index + 1)
}

/// Disables the segmentation offloads of an interface, and applies further `ethtool -K` settings.
pub fn disable_gso(netns: &Netns, interface: &str, settings: &[&str]) -> anyhow::Result<()> {
    let ethtool = need_program("ethtool", "ethtool")?;
    let mut command = netns.command(ethtool);
    command.args(["-K", interface]).args(NO_GSO.split(' ')).args(settings);
    process::run(command, SHORT)?;
    Ok(())
}
