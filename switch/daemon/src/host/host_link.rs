//! Sets up the [`HostLink`], through which containers' flows to this host pass its firewall.
//!
//! The link's namespace is bind-mounted on a file in /run. The interface therefore keeps its name and index during a restart, and
//! the kernel can still deliver the streams that containers have finished.

use std::fs;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, bail};
use vswitch_gateway::{HostLink, LinkNumber};
use vswitch_netlink::{self as netlink, HostPair, NetlinkError};
use vswitch_sys::netns::NetNs;

use super::interface::host_endpoint::signature;
use crate::config::Config;
use crate::fabric::file_beside;
use crate::shared::Daemon;

/// Takes over the previous daemon's link, or creates one. Returns `None` if flows to the host use the loopback interface instead.
pub fn open(config: &Config) -> Option<Arc<HostLink>> {
    if config.is_of_user {
        return None;
    }
    if config.bypasses_host_firewall {
        unpin(config);
        return None;
    }

    match set_up(config) {
        Ok(link) => Some(Arc::new(link)),
        Err(error) => {
            unpin(config);
            tracing::warn!(
                "containers bypass the host's firewall when they connect to this host: {error:#}; fix that and restart vswitchd, \
                 or accept it with `bypass-host-firewall = true`"
            );
            None
        }
    }
}

fn set_up(config: &Config) -> anyhow::Result<HostLink> {
    let host = NetNs::current()?;
    let namespace = match NetNs::open(&pin(config)) {
        Ok(namespace) => namespace,
        Err(_) => {
            let namespace = NetNs::create()?;
            if let Err(error) = namespace.pin(&pin(config)) {
                tracing::info!(%error, "the link to this host will be recreated at each start");
            }
            namespace
        }
    };

    let number = claim_number(config, &host, &namespace)?;
    let pair = pair(number, &host, &namespace, false);
    netlink::sign(&host, &pair.name, &owner(config))?;
    pair.configure()?;
    Ok(HostLink::new(number, namespace, host))
}

/// Finds the pair that leads to `namespace`, or creates the first one whose name and addresses are free.
fn claim_number(config: &Config, host: &NetNs, namespace: &NetNs) -> anyhow::Result<LinkNumber> {
    for link in netlink::links(host)? {
        let Some(number) = LinkNumber::all().find(|number| number.interface() == link.name) else { continue };
        if netlink::leads_to(host, &link, namespace)? {
            return Ok(number);
        }

        // The kernel destroys the previous daemon's namespace in the background.
        if link.owner == owner(config) {
            netlink::delete_link(host, &link.name)?;
        }
    }

    let local = netlink::addresses(host)?.local;
    for number in LinkNumber::all() {
        let ends = [IpAddr::V4(number.host_address()), number.sources()[0]];
        if local.iter().any(|prefix| ends.contains(&prefix.addr())) {
            continue;
        }

        match pair(number, host, namespace, false).create() {
            Err(NetlinkError::Request { source, .. })
                if source.kind() == std::io::ErrorKind::AlreadyExists => {}
            created => return created.map(|()| number).context("the kernel may lack the module veth"),
        }
    }
    bail!("other daemons use all interfaces named vsw-host-NUMBER")
}

/// Restores the link if another program has changed or removed it. Until then, containers cannot reach the host's services.
/// `has_ipv6` is whether the host has an IPv6 address that containers can connect to.
pub fn repair(daemon: &Daemon, has_ipv6: bool) -> Result<(), NetlinkError> {
    let Some(link) = daemon.dataplane.host_link() else { return Ok(()) };
    let pair = pair(link.number, &link.host, &link.namespace, has_ipv6);
    if pair.is_routed()? {
        return Ok(());
    }

    if !pair.exists()? {
        pair.create()?;
        netlink::sign(&link.host, &pair.name, &owner(&daemon.config))?;
    }
    pair.configure()
}

/// Removes the link at shutdown, unless a container or a connection still needs it.
pub fn close(daemon: &Daemon) {
    let Some(link) = daemon.dataplane.host_link() else { return };
    let has_containers = daemon.state().containers().any(|container| container.is_live());
    if has_containers || link.namespace.run(has_connections).unwrap_or(false) {
        return;
    }

    // If this fails, the kernel removes the pair later, with its namespace.
    let _ = pair(link.number, &link.host, &link.namespace, false).delete();
    unpin(&daemon.config);
}

/// Whether the calling thread's namespace has a TCP connection that is not in TIME-WAIT.
fn has_connections() -> bool {
    ["sockstat", "sockstat6"].into_iter().any(|file| {
        let counts = fs::read_to_string(format!("/proc/thread-self/net/{file}")).unwrap_or_default();
        counts.lines().any(|line| line.starts_with("TCP") && line.split(' ').nth(2) != Some("0"))
    })
}

fn pair<'a>(number: LinkNumber, host: &'a NetNs, inner: &'a NetNs, needs_ipv6: bool) -> HostPair<'a> {
    HostPair {
        host,
        inner,
        name: number.interface(),
        host_address: number.host_address(),
        prefix_len: LinkNumber::PREFIX_LEN,
        sources: number.sources(),
        needs_ipv6,
    }
}

/// Returns the text in the alias of this daemon's interface.
fn owner(config: &Config) -> String {
    format!("{} host link", signature(config))
}

fn pin(config: &Config) -> PathBuf {
    file_beside(&config.data_dir, "host-netns")
}

fn unpin(config: &Config) {
    let pin = pin(config);
    if pin.exists()
        && let Err(error) = NetNs::unpin(&pin)
    {
        tracing::warn!(%error, path = %pin.display(), "cannot remove an unused network namespace");
    }
}
