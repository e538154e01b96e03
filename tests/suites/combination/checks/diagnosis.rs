//! Checks that `verify` and `doctor` find nothing.

use anyhow::ensure;
use vswitch_datapath::forward::DropReason;
use vswitch_proto::api::{Diagnosis, Finding};
use vswitch_tests::wait::eventually;

use crate::combination::hosts::HOSTS;
use crate::combination::world::World;

pub fn is_clean(world: &World) {
    // One node checks the whole cluster. A host that has left checks itself.
    let members = &world.model.members;
    let node = members.iter().cycle().nth(world.checks_done);
    for host in HOSTS.into_iter().filter(|host| Some(host) == node || !members.contains(host)) {
        for command in ["verify", "doctor"] {
            eventually(&format!("`{command}` on host{host} is clean"), || {
                let output = world.lab(host).ctl(&[command, "--format=json"]);
                let mut diagnosis: Diagnosis = serde_json::from_str(&output.stdout)?;
                // A node that leaves may still have packets on their way. This finding is only a warning.
                diagnosis
                    .findings
                    .retain(|finding| !finding.message.starts_with(DropReason::UnknownVtep.name()));
                // Waiting would hide reports of dropped frames, because they expire after a minute.
                assert!(
                    !diagnosis.findings.iter().any(is_about_drops),
                    "`{command}` on host{host}: {diagnosis:#?}"
                );
                ensure!(output.code == 0 && diagnosis.findings.is_empty(), "{diagnosis:#?}");
                Ok(())
            });
        }
    }
}

fn is_about_drops(finding: &Finding) -> bool {
    DropReason::ALL.iter().any(|reason| finding.message.split(' ').next() == Some(reason.name()))
}
