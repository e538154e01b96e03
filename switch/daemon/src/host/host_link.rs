//! Sets up the [`HostLink`], through which containers' flows to this host pass its firewall.
//!
//! The link's namespace is bind-mounted on a file in /run. The interface therefore keeps its name and index during a restart, and
//! the kernel can still deliver the streams that containers have finished.

use std::fs;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, bail};
use vswitch_gateway::{HostLink, LinkNumber};
use vswitch_netlink::{self as netlink, HostPair, NetlinkError};
use vswitch_state::plan::Surroundings;
use vswitch_sys::features::is_in_user_namespace;
use vswitch_sys::netns::{NetNs, NetNsError};

use super::interface::host_endpoint::signature;
use crate::config::Config;
use crate::fabric::file_beside;
use crate::shared::Daemon;

/// Takes over the previous daemon's link, or creates one. Returns `None` if flows to the host use the loopback interface instead.
///
/// # Errors
/// Returns the problem to report if they do so because of a fault that the administrator can fix.
pub fn open(config: &Config) -> Result<Option<Arc<HostLink>>, String> {
    if config.is_of_user {
        return Ok(None);
    }
    if config.bypasses_host_firewall {
        unpin(config);
        return Ok(None);
    }

    match set_up(config) {
        Ok(link) => Ok(Some(Arc::new(link))),
        Err(error) => {
            unpin(config);
            let message = format!(
                "containers bypass the host's firewall when they connect to this host: {error:#}; fix that and restart vswitchd, \
                 or accept it with `bypass-host-firewall = true`"
            );
            tracing::warn!("{message}");
            if is_denied(&error) && is_confined() { Ok(None) } else { Err(message) }
        }
    }
}

/// Whether the kernel has refused a step of the setup for lack of permission.
fn is_denied(error: &anyhow::Error) -> bool {
    match (error.downcast_ref(), error.downcast_ref()) {
        (Some(NetNsError::Create(source)), _)
        | (_, Some(NetlinkError::Namespace(source) | NetlinkError::Request { source, .. })) => {
            source.kind() == ErrorKind::PermissionDenied
        }
        _ => false,
    }
}

/// Whether the daemon is root only in a user namespace, or in a container that withholds the capabilities to create the link.
fn is_confined() -> bool {
    /// The bits of `CAP_NET_ADMIN` and `CAP_SYS_ADMIN`.
    const NEEDED: u64 = (1 << 12) | (1 << 21);

    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let effective =
        status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("CapEff:\t")?, 16).ok());
    is_in_user_namespace() || effective.is_some_and(|effective| effective & NEEDED != NEEDED)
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
    let pair = pair(number, &host, &namespace);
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

        match pair(number, host, namespace).create() {
            Err(NetlinkError::Request { source, .. }) if source.kind() == ErrorKind::AlreadyExists => {}
            created => return created.map(|()| number).context("the kernel may lack the module veth"),
        }
    }
    bail!("other daemons use all interfaces named vsw-host-NUMBER")
}

/// Restores the link if another program has changed or removed it. Until then, containers cannot reach the host's services.
pub fn repair(daemon: &Daemon, here: &Surroundings) -> Result<(), NetlinkError> {
    let Some(link) = daemon.dataplane.host_link() else { return Ok(()) };
    let mut pair = pair(link.number, &link.host, &link.namespace);
    pair.needs_ipv6 = here.ipv6.is_some();

    // Flows to a gateway's address go to the host's main address. If that is in a VRF, it is not local and cannot be a route's source.
    if let Some(main) = here.ipv4
        && here.host.iter().any(|prefix| prefix.contains(&IpAddr::V4(main)))
    {
        pair.reply_source = main;
    }

    if pair.is_intact()? {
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
    let has_containers = daemon.state().containers().any(vswitch_state::Container::is_live);
    if has_containers || link.namespace.run(has_connections).unwrap_or(false) {
        return;
    }

    // If this fails, the kernel removes the pair later, with its namespace.
    let _ = pair(link.number, &link.host, &link.namespace).delete();
    unpin(&daemon.config);
}

/// Whether the calling thread's namespace has a TCP connection that is not in TIME-WAIT.
fn has_connections() -> bool {
    ["sockstat", "sockstat6"].into_iter().any(|file| {
        let counts = fs::read_to_string(format!("/proc/thread-self/net/{file}")).unwrap_or_default();
        counts.lines().any(|line| line.starts_with("TCP") && line.split(' ').nth(2) != Some("0"))
    })
}

fn pair<'a>(number: LinkNumber, host: &'a NetNs, inner: &'a NetNs) -> HostPair<'a> {
    HostPair {
        host,
        inner,
        name: number.interface(),
        host_address: number.host_address(),
        prefix_len: LinkNumber::PREFIX_LEN,
        sources: number.sources(),
        needs_ipv6: false,
        reply_source: number.host_address(),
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
