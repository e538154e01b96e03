//! Sets up the link between two hosts: a veth pair named `wire`, with addresses 192.168.99.1 and .2.

use super::{host, need_program};
use crate::lab::process::{self, SHORT};
use crate::lab::{Lab, Netns};

/// Name of the interface on both hosts.
pub(super) const INTERFACE: &str = "wire";

const MTU: usize = 1500;

/// MTU of the containers: the link's MTU minus the overhead of VXLAN over IPv4.
pub(super) const INNER_MTU: usize = MTU - 50;

/// Offload capabilities of the link between the hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wire {
    /// The link carries GSO frames between the hosts without segmenting them. Only a virtual link can do this.
    PassesGso,
    /// The link accepts only packets that fit the MTU and have complete checksums, like a NIC without tunnel offloads. The
    /// sender's kernel or switch must segment them. The receiver's kernel may still merge packets with GRO.
    MustSegment,
}

/// `ethtool -K` arguments for [`Wire::MustSegment`], which disable transmit offloads and enable GRO.
const CUT: [&str; 12] = [
    "tx-udp_tnl-segmentation",
    "off",
    "tx-udp_tnl-csum-segmentation",
    "off",
    "tso",
    "off",
    "gso",
    "off",
    "tx",
    "off",
    "gro",
    "on",
];

/// Connects the two hosts.
pub(super) fn lay(lab: &Lab, wire: Wire) -> anyhow::Result<()> {
    let left = host(lab, 0);
    let right = host(lab, 1);
    left.ip(&[format!(
        "link add {INTERFACE} mtu {MTU} type veth peer name {INTERFACE} netns {}",
        right.path().display()
    )])?;
    for (index, host) in [left, right].into_iter().enumerate() {
        if wire == Wire::MustSegment {
            cut_segments(host)?;
        }
        host.ip(&[
            format!("address add {}/24 dev {INTERFACE}", address(index)),
            format!("link set dev {INTERFACE} mtu {MTU} up"),
        ])?;
    }
    Ok(())
}

/// Returns a host's address on the link between the hosts.
pub(super) fn address(index: usize) -> String {
    format!("192.168.99.{}", index + 1)
}

fn cut_segments(host: &Netns) -> anyhow::Result<()> {
    let ethtool = need_program("ethtool", "ethtool")?;
    let mut command = host.command(ethtool);
    command.args(["-K", INTERFACE]).args(CUT);
    process::run(command, SHORT)?;
    Ok(())
}
