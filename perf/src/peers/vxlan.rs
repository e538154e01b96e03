//! Sets up two connected hosts, each with a Linux bridge and a kernel VXLAN device.

use std::fs;
use std::path::Path;

use super::bridge::{add_bridge, plug};
use super::wire::{self, INNER_MTU, INTERFACE, Wire};
use super::{Parts, Unavailable, configure, container, host, need_program, outside};
use crate::lab::process::Process;
use crate::lab::{Lab, Netns};
use crate::machine;

/// Index of the first of pasta's two namespaces in the lab.
const PASTA_NAMESPACES: usize = 6;

pub(super) fn set_up(lab: &Lab, wire: Wire) -> anyhow::Result<Parts> {
    wire::lay(lab, wire)?;
    for index in 0..2 {
        add_tunnel(lab, host(lab, index), index, &format!("local {} dev {INTERFACE}", wire::address(index)))?;
    }
    Ok(Parts { version: Some(machine::kernel_release()?), switch: Vec::new(), helpers: Vec::new() })
}

/// Puts the bridge and the VXLAN device behind pasta, which forwards the tunnel's UDP port. This is the design of Usernetes.
pub(super) fn set_up_in_pasta(lab: &Lab, dir: &Path, wire: Wire) -> anyhow::Result<Parts> {
    let program = need_program("pasta", "passt")?;
    wire::lay(lab, wire)?;

    let mut switch = Vec::new();
    for index in 0..2 {
        let host = host(lab, index);
        let inner = &lab.namespaces[PASTA_NAMESPACES + index];
        host.ip(&[format!("route add default via {}", wire::address(1 - index))])?;

        let path = dir.join(format!("netns{index}"));
        fs::write(&path, "")?;
        let mut command = outside::with_mounts(host, &[(inner.path(), &path)], &program);
        command.args(outside::PASTA_OPTIONS).args(["--tcp-ports", "none", "--udp-ports", "4789"]);
        command
            .args(["--address", "10.0.2.100", "--netmask", "24", "--gateway", "10.0.2.2", "--netns"])
            .arg(&path);

        let mut process = Process::start("pasta", command, dir)?;
        outside::wait_for_interface(inner, &mut process)?;
        // pasta opens a socket for each source port, and thousands of them make it several times slower.
        add_tunnel(lab, inner, index, "nolearning srcport 50000 50001")?;
        switch.push(process);
    }
    Ok(Parts { version: outside::pasta_version(lab, &program)?, switch, helpers: Vec::new() })
}

/// Creates a bridge in `netns`, with one of the containers and a tunnel to the other host.
fn add_tunnel(lab: &Lab, netns: &Netns, index: usize, options: &str) -> anyhow::Result<()> {
    let other = wire::address(1 - index);
    netns
        .ip(&[format!("link add vxlan0 type vxlan id 99 remote {other} dstport 4789 {options}")])
        .map_err(|error| Unavailable(format!("this kernel cannot create vxlan devices ({error})")))?;

    add_bridge(netns, INNER_MTU)?;
    netns.ip(&[format!("link set dev vxlan0 mtu {INNER_MTU} master br0 up")])?;
    plug(netns, container(lab, index), "port0")?;
    configure(lab, index, INNER_MTU)
}
