//! Sets up a two-host cluster with one overlay network, using the documented commands.

use std::fs;
use std::path::Path;

use anyhow::ensure;

use super::vswitch::{Daemon, NETWORK, version};
use super::wire::{self, Wire};
use super::{INTERFACE, NEIGHBOR, Parts, Setting, Station, TAP, TIMEOUT, container, host};
use crate::lab::{Lab, Netns, process};

/// TCP port for cluster traffic.
const PORT: u16 = 7946;

/// MTU of the containers in an encrypted network, whose packets have an additional header and tag of 16 bytes each.
const ENCRYPTED_MTU: usize = wire::INNER_MTU - 32;

/// Sets up an encrypted network with TAP interfaces. Fails if the MTU shows that vswitchd ignored the option.
pub(super) fn set_up_encrypted(lab: &mut Lab, dir: &Path, setting: &Setting) -> anyhow::Result<Parts> {
    let parts = set_up(lab, dir, setting, setting.wire, &TAP, &["-o", "encrypted"])?;
    for index in 0..2 {
        let mtu = &container(lab, index).ip_json(&["link", "show", INTERFACE])?[0]["mtu"];
        ensure!(
            *mtu == ENCRYPTED_MTU,
            "the network is not encrypted: its MTU is {mtu} instead of {ENCRYPTED_MTU}"
        );
    }
    Ok(parts)
}

/// Starts vswitchd with `args` on both hosts, and creates the network with `options`.
pub(super) fn set_up(
    lab: &mut Lab,
    dir: &Path,
    setting: &Setting,
    wire: Wire,
    args: &[&str],
    options: &[&str],
) -> anyhow::Result<Parts> {
    let daemons = start_cluster(lab, dir, setting, wire, args)?;
    connect(lab, setting, daemons, options)
}

/// Sets up an encrypted network with the default interfaces, and with a second container on the first host.
pub(super) fn set_up_with_neighbor(lab: &mut Lab, dir: &Path, setting: &Setting) -> anyhow::Result<Parts> {
    let daemons = start_cluster(lab, dir, setting, setting.wire, &[])?;
    let first = daemons[0].control().clone();
    let parts = connect(lab, setting, daemons, &["-o", "encrypted"])?;
    first.connect(lab, NEIGHBOR, "neighbor", setting, &[])?;
    Station::of(container(lab, NEIGHBOR))?.reach(&Station::of(container(lab, 1))?, TIMEOUT)?;
    Ok(parts)
}

/// Connects the two hosts, and starts a cluster whose leader is the first daemon.
pub fn start_cluster(
    lab: &Lab,
    dir: &Path,
    setting: &Setting,
    wire: Wire,
    args: &[&str],
) -> anyhow::Result<Vec<Daemon>> {
    wire::lay(lab, wire)?;
    let mut daemons = Vec::with_capacity(2);
    for index in 0..2 {
        let listen = format!("{}:{PORT}", wire::address(index));
        daemons.push(start(host(lab, index), index, dir, setting, &[args, &["--listen", &listen]].concat())?);
    }
    daemons[0].control().ctl(&["cluster", "init"])?;
    join(&daemons[1], &daemons[0], &wire::address(0), &[])?;
    Ok(daemons)
}

/// Starts the daemon of the node `hostINDEX`.
pub fn start(
    host: &Netns,
    index: usize,
    dir: &Path,
    setting: &Setting,
    args: &[&str],
) -> anyhow::Result<Daemon> {
    let name = format!("host{index}");
    let own = dir.join(&name);
    fs::create_dir(&own)?;
    Daemon::start(host, &own, setting, &[args, &["--node-name", &name]].concat())
}

/// Joins a node to the cluster of `founder`, which has the given address.
pub fn join(node: &Daemon, founder: &Daemon, address: &str, args: &[&str]) -> anyhow::Result<()> {
    let token = founder.control().ctl(&["cluster", "token", "show", "--quiet"])?;
    node.control().ctl(&[&["cluster", "join", "--token", token.trim(), address], args].concat()).map(drop)
}

/// Creates the network with `options`, and connects a container to each of the first two daemons.
pub(super) fn connect(
    lab: &mut Lab,
    setting: &Setting,
    daemons: Vec<Daemon>,
    options: &[&str],
) -> anyhow::Result<Parts> {
    create_network(&daemons, options)?;
    for (index, name) in ["a", "b"].into_iter().enumerate() {
        daemons[index].control().connect(lab, index, name, setting, &[])?;
    }
    let switch = daemons.into_iter().map(|daemon| daemon.process).collect();
    Ok(Parts { version: version(host(lab, 0), setting)?, switch, helpers: Vec::new() })
}

/// Creates the overlay network with `options` on the first daemon, and waits until the second has it.
pub fn create_network(daemons: &[Daemon], options: &[&str]) -> anyhow::Result<()> {
    let create = ["network", "create", "-d", "overlay", "--subnet", "10.99.0.0/16"];
    daemons[0].control().ctl(&[&create[..], options, &[NETWORK]].concat())?;
    process::wait_until("the network on the other host", TIMEOUT, || {
        Ok(daemons[1].control().ctl(&["network", "inspect", NETWORK]).ok().map(drop))
    })
}
