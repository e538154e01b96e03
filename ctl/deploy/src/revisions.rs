//! Checks that the hosts with an older vswitchctl support every setting in their part of a lab.

use vswitch_cli::failure::{CONFLICT, Failure};
use vswitch_lab::{HostName, Lab};

use crate::coordinator::Coordinator;
use crate::protocol::{ADDRESSES_REVISION, Hello, MANAGEMENT_DRIVER_REVISION, PRIVILEGES_REVISION};

/// Names a setting in a host's part of a lab that needs a certain revision of the protocol.
type FindSetting = fn(&Lab, &HostName) -> Option<String>;

/// The revisions that added settings, each with the function that finds them.
const SETTINGS: &[(u32, FindSetting)] = &[
    (PRIVILEGES_REVISION, privileges_or_host_root),
    (ADDRESSES_REVISION, addresses_or_routes),
    (MANAGEMENT_DRIVER_REVISION, management_driver),
];

/// Fails if a host would ignore or could not apply one of the lab's settings.
pub fn check(lab: &Lab, coordinator: &Coordinator, here: &Hello) -> Result<(), Failure> {
    for &(revision, find_setting) in SETTINGS {
        for host in coordinator.older(here, revision).intersection(&lab.hosts()) {
            let Some(setting) = find_setting(lab, host) else { continue };
            let message = format!(
                "host {host} has an older vswitchctl, which does not support {setting}; upgrade it, or remove that setting"
            );
            return Err(Failure::new(CONFLICT, message));
        }
    }
    Ok(())
}

fn addresses_or_routes(lab: &Lab, host: &HostName) -> Option<String> {
    let node = lab.nodes.values().find(|node| node.host.as_ref() == Some(host) && lab.is_addressed(node))?;
    let keys = if lab.addressing.has_routes { "'routes: auto'" } else { "ipv4 or ipv6 on a link" };
    Some(format!("{keys} for node {}", node.name))
}

/// The driver is in the digests of all nodes, even of those outside the management network.
fn management_driver(lab: &Lab, host: &HostName) -> Option<String> {
    let has_nodes = lab.nodes.values().any(|node| node.kind.is_own() && node.host.as_ref() == Some(host));
    (has_nodes && lab.management.driver.is_some()).then(|| "the driver of mgmt".into())
}

fn privileges_or_host_root(lab: &Lab, host: &HostName) -> Option<String> {
    let mut nodes = lab.nodes.values().filter(|node| node.host.as_ref() == Some(host));
    let node = nodes.find(|node| {
        node.extras.has_host_privileges || !node.builtin_capabilities().is_empty() || node.has_host_root()
    })?;
    Some(format!("privileged, cap-add or 'rootfs: /' for node {}", node.name))
}
