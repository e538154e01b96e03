//! Checks that `verify` and `doctor` find nothing, except for mistakes that the commands have really made.

use anyhow::ensure;
use vswitch_datapath::forward::DropReason;
use vswitch_proto::api::{Diagnosis, Finding};
use vswitch_tests::wait::eventually;

use crate::combination::hosts::{HOSTS, HostId};
use crate::combination::world::World;

pub fn is_clean(world: &World) {
    // The nodes take turns to check the whole cluster. A host that has left checks itself.
    let members: Vec<HostId> = world.model.members.iter().copied().collect();
    for command in ["verify", "doctor"] {
        run(world, command, members[world.checks_done % members.len()], &members);
        HOSTS
            .into_iter()
            .filter(|host| !members.contains(host))
            .for_each(|host| run(world, command, host, &[host]));
    }
}

/// Returns the first words of each finding that is justified on these hosts.
fn expected_findings(world: &World, hosts: &[HostId]) -> Vec<String> {
    let model = &world.model;
    let mut findings = Vec::new();
    for (_, container) in model.running().filter(|(_, container)| hosts.contains(&container.host)) {
        if container.ports.iter().any(|port| port.is_cluster_wide && !model.can_publish(container, *port)) {
            findings.push(format!("{}: its cluster-wide port", container.name));
        }
    }
    findings
}

fn run(world: &World, command: &str, host: HostId, checked: &[HostId]) {
    let expected = expected_findings(world, checked);
    eventually(&format!("`{command}` on host{host} reports only {expected:?}"), || {
        let output = world.lab(host).ctl(&[command, "--format=json"]);
        let Diagnosis { nodes, mut findings, unseen } = serde_json::from_str(&output.stdout)?;
        // A node that leaves may still have packets on their way. This finding is only a warning.
        findings.retain(|finding| !finding.message.starts_with(DropReason::UnknownVtep.name()));
        findings.retain(|finding| !is_about_blocked_dns(world, finding));
        // Waiting would hide reports of dropped frames, because they expire after a minute.
        assert!(
            !findings.iter().any(is_about_drops),
            "`{command}` on host{host}: {findings:?}\n{}",
            dropped_frames(world)
        );
        ensure!(nodes.len() == checked.len() && unseen.is_empty(), "it checked {nodes:?}: {unseen:?}");
        let is_reported = |start: &String| findings.iter().any(|finding| finding.message.starts_with(start));
        ensure!(findings.len() == expected.len() && expected.iter().all(is_reported), "{findings:?}");
        ensure!(output.code == 0 || !expected.is_empty(), "{output:?}");
        Ok(())
    });
}

fn is_about_drops(finding: &Finding) -> bool {
    DropReason::ALL.iter().any(|reason| finding.message.split(' ').next() == Some(reason.name()))
}

/// Lists the frames that each host has dropped, because a finding names only the reason.
fn dropped_frames(world: &World) -> String {
    HOSTS.map(|host| format!("drops on host{host}:\n{}", world.lab(host).ctl(&["drops"]).stdout)).concat()
}

/// Whether a finding says that a container cannot reach the DNS server on the LAN, while its link to the LAN is down or lossy.
fn is_about_blocked_dns(world: &World, finding: &Finding) -> bool {
    let mut blocked =
        world.model.endpoints().filter(|endpoint| endpoint.network.is_lan() && !endpoint.link.can_send());
    blocked.any(|endpoint| {
        finding.message.contains(&format!("resolv.conf of {} does not answer", endpoint.container.name))
    })
}
