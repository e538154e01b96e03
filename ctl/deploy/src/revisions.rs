//! Checks that the hosts with an older vswitchctl support every setting in their part of a lab.

use vswitch_cli::failure::{CONFLICT, Failure};
use vswitch_lab::{HostName, Lab};
use vswitch_proto::command::Impairment;
use vswitch_proto::stored::Leveled;

use crate::coordinator::Coordinator;
use crate::protocol::{
    EMULATION_REVISION, Hello, PRIVILEGES_REVISION, RULES_REVISION, SEEDS_REVISION, SIZES_REVISION,
    WATCHERS_REVISION,
};

/// Names a setting in a host's part of a lab that needs a certain revision of the protocol.
type FindSetting = fn(&Lab, &HostName) -> Option<String>;

/// The revisions that added settings, each with the function that finds them.
const SETTINGS: [(u32, FindSetting); 6] = [
    (WATCHERS_REVISION, |lab, host| lab.part(Some(host)).newer_setting()),
    (SEEDS_REVISION, seed_or_emulation),
    (SIZES_REVISION, disk_size_or_limit),
    (EMULATION_REVISION, link_emulation),
    (RULES_REVISION, queue_or_rules),
    (PRIVILEGES_REVISION, privileges_or_host_root),
];

/// Fails if a host would ignore or could not apply one of the lab's settings.
pub fn check(lab: &Lab, coordinator: &Coordinator, here: &Hello) -> Result<(), Failure> {
    for (revision, find_setting) in SETTINGS {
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

fn seed_or_emulation(lab: &Lab, host: &HostName) -> Option<String> {
    let mut nodes = lab.nodes.values().filter(|node| node.host.as_ref() == Some(host));
    let node = nodes
        .find(|node| node.extras.vm.as_ref().is_some_and(|vm| vm.is_emulated || vm.user_data.is_some()))?;
    Some(format!("startup-config or kvm for node {}", node.name))
}

fn disk_size_or_limit(lab: &Lab, host: &HostName) -> Option<String> {
    let mut nodes = lab.nodes.values().filter(|node| node.host.as_ref() == Some(host));
    let has_size = nodes.any(|node| node.extras.vm.as_ref().is_some_and(|vm| vm.disk_bytes.is_some()));
    let has_limit = lab.impairments_on(Some(host)).any(|netem| netem.limit_frames > 0);
    (has_size || has_limit).then(|| "disk-size or netem's limit".into())
}

fn link_emulation(lab: &Lab, host: &HostName) -> Option<String> {
    let netem = lab.impairments_on(Some(host)).find(|netem| netem.level() >= 16)?;
    Some(format!("this netem: {netem}"))
}

fn queue_or_rules(lab: &Lab, host: &HostName) -> Option<String> {
    let mut ends = lab.ends_on(Some(host));
    let is_used = ends.any(|end| !end.rules.is_empty() || end.impairments().any(Impairment::has_queue));
    is_used.then(|| "netem's queue or rules".into())
}

fn privileges_or_host_root(lab: &Lab, host: &HostName) -> Option<String> {
    let mut nodes = lab.nodes.values().filter(|node| node.host.as_ref() == Some(host));
    let node = nodes.find(|node| {
        node.extras.has_host_privileges || !node.builtin_capabilities().is_empty() || node.has_host_root()
    })?;
    Some(format!("privileged, cap-add or 'rootfs: /' for node {}", node.name))
}
