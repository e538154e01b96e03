//! Sets up two stations with five routers between them. As in a lab, the links have an MTU of 9500 and no checksum offload.
//!
//! Link N joins the nodes N and N + 1, which have the addresses 10.77.N.1 and 10.77.N.2.

use std::path::Path;

use super::vswitch::{Daemon, version};
use super::{INTERFACE, Parts, Setting, host, need_program};
use crate::lab::process::{self, SHORT};
use crate::lab::{Lab, Netns, set_sysctl};
use crate::machine;

/// Indices of the nodes' namespaces in the lab, from station `a` to station `b`.
const NODES: [usize; 7] = [0, 3, 4, 5, 6, 7, 1];
const LINKS: usize = NODES.len() - 1;
const MTU: usize = 9500;

/// Connects the nodes with veth pairs, as containerlab does.
pub(super) fn set_up_veth(lab: &Lab) -> anyhow::Result<Parts> {
    let ethtool = need_program("ethtool", "ethtool")?;
    for link in 0..LINKS {
        let [(near, name), (far, peer)] = ends(lab, link);
        let far = far.path().display();
        near.ip(&[format!("link add {name} mtu {MTU} type veth peer name {peer} mtu {MTU} netns {far}")])?;
        for (node, interface) in ends(lab, link) {
            let mut command = node.command(&ethtool);
            command.args(["-K", interface, "tx", "off"]);
            process::run(command, SHORT)?;
        }
    }
    add_routes(lab)?;
    Ok(Parts { version: Some(machine::kernel_release()?), switch: Vec::new(), helpers: Vec::new() })
}

/// Starts vswitchd with `args`, and connects the nodes with wires.
pub(super) fn set_up(lab: &mut Lab, dir: &Path, setting: &Setting, args: &[&str]) -> anyhow::Result<Parts> {
    let daemon = Daemon::start(host(lab, 0), dir, setting, args)?;
    let mtu = format!("com.docker.network.driver.mtu={MTU}");
    for link in 0..LINKS {
        let create = ["network", "create", "--wire", "-o", &mtu, "--label", "vswitch.checksum-offload=off"];
        daemon.control().ctl(&[&create[..], &[&format!("wire{link}")]].concat())?;
    }
    for (node, index) in NODES.into_iter().enumerate() {
        let back = node.checked_sub(1).map(|link| format!("--net=name=wire{link},interface={INTERFACE}"));
        let ahead = (node < LINKS).then(|| format!("--net=name=wire{node},interface={}", onward(node)));
        let wires: Vec<&str> = back.iter().chain(&ahead).map(String::as_str).collect();
        daemon.control().add_container(lab, index, &format!("node{node}"), setting, &wires)?;
    }
    add_routes(lab)?;
    Ok(Parts { version: version(host(lab, 0), setting)?, switch: vec![daemon.process], helpers: Vec::new() })
}

/// Returns the name of a node's interface that leads towards station `b`.
fn onward(node: usize) -> &'static str {
    if node == 0 { INTERFACE } else { "eth1" }
}

/// Returns the namespace and the interface at each end of a link.
fn ends(lab: &Lab, link: usize) -> [(&Netns, &'static str); 2] {
    [(&lab.namespaces[NODES[link]], onward(link)), (&lab.namespaces[NODES[link + 1]], INTERFACE)]
}

/// Assigns the addresses, and adds routes to the two stations.
fn add_routes(lab: &Lab) -> anyhow::Result<()> {
    for link in 0..LINKS {
        for ((node, interface), (own, other, last)) in
            ends(lab, link).into_iter().zip([(1, 2, LINKS - 1), (2, 1, 0)])
        {
            node.enter(|| Ok(set_sysctl("net/ipv4/ip_forward", "1")?))?;
            node.ip(&[
                format!("address add 10.77.{link}.{own}/24 dev {interface}"),
                format!("link set dev {interface} up"),
                format!("route add 10.77.{last}.{other} via 10.77.{link}.{other}"),
            ])?;
        }
    }
    Ok(())
}
