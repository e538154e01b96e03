//! Derives the MAC addresses of containers on a LAN. They are stable, because a DHCP server recognizes a client by its MAC address.

use sha2::{Digest, Sha256};
use vswitch_proto::id::{MacAddr, Name};
use vswitch_state::{Container, Network};

use crate::shared::Daemon;

/// First byte of the addresses of unnamed Docker containers. It marks them as locally administered.
const UNNAMED: u8 = 0x76;

/// Returns the first candidate that no container in the network has.
fn first_unused(
    daemon: &Daemon,
    network: &Network,
    mut candidates: impl Iterator<Item = MacAddr>,
) -> MacAddr {
    let state = daemon.state();
    let taken: Vec<MacAddr> =
        state.containers().filter_map(|other| other.attachment(&network.id)?.mac).collect();
    candidates.find(|mac| !taken.contains(mac)).expect("there are fewer containers than candidates")
}

/// Derives a locally administered address from the names of the node, the network and the container.
pub fn from_name(daemon: &Daemon, network: &Network, container: &Name) -> MacAddr {
    // A renamed container keeps the address of its former name, so the first attempt may be taken.
    first_unused(daemon, network, (0..).map(|attempt| of_name(daemon, network, container, attempt)))
}

fn of_name(daemon: &Daemon, network: &Network, container: &Name, attempt: u32) -> MacAddr {
    let digest = Sha256::digest(format!("{}/{}/{container}/{attempt}", daemon.cluster.name(), network.name));
    MacAddr([digest[0] & 0xfc | 0x02, digest[1], digest[2], digest[3], digest[4], digest[5]])
}

/// Returns whether vswitchd derived a container's address, so that the container would get another one on another host.
pub fn is_derived(daemon: &Daemon, network: &Network, container: &Container, mac: MacAddr) -> bool {
    container.owner().is_some() && mac.0[0] == UNNAMED || mac == of_name(daemon, network, &container.name, 0)
}

/// Returns the source address of ARP probes that are not sent on behalf of a container.
pub fn for_probes(daemon: &Daemon) -> MacAddr {
    let [a, b, c, d] = daemon.dhcp_leases.seed().to_be_bytes();
    MacAddr([0x7a, 0, a, b, c, d])
}

/// Derives the address of a Docker container from its exposed ports, which are all that Docker reveals about it before it starts.
/// Containers with the same ports are numbered in the last byte. Addresses for which `is_starting` returns true are skipped.
pub fn from_ports(
    daemon: &Daemon,
    network: &Network,
    ports: &str,
    is_starting: impl Fn(MacAddr) -> bool,
) -> MacAddr {
    let parent = network.options.parent.as_ref().map_or("", |parent| parent.as_str());
    let identity = format!("{}/{}/{parent}/{ports}", daemon.dhcp_leases.seed(), daemon.cluster.name());
    let derive = |attempt: u32| {
        let digest = Sha256::digest(format!("{identity}/{}", attempt >> 8));
        MacAddr([UNNAMED, digest[0], digest[1], digest[2], digest[3], attempt as u8])
    };
    first_unused(daemon, network, (0..).map(derive).filter(|mac| !is_starting(*mac)))
}

/// Returns whether two containers may swap these addresses, because [`from_ports`] derived both from the same ports.
pub fn is_interchangeable(one: MacAddr, other: MacAddr) -> bool {
    one.0[0] == UNNAMED && one.0[..5] == other.0[..5]
}
