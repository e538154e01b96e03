//! Shows [pending actions](crate::shared::waits) in `ps`, `inspect`, `info` and `doctor`.

use std::collections::BTreeMap;

use vswitch_proto::api::{Container, ContainerSummary, Severity, Waiting};
use vswitch_proto::id::ContainerId;

use crate::shared::Daemon;
use crate::shared::waits::{Shown, Waits, Wanted};
use vswitch_state::{Phase, State};

/// Maximum number of pending actions listed in `info`. The rest are only counted.
const LISTED_MAX: usize = 100;

/// The reasons why each container's pending actions are blocked.
pub struct Reasons(BTreeMap<ContainerId, Vec<String>>);

impl Reasons {
    /// Collects the reasons of all currently blocked actions.
    pub fn of(waits: &Waits) -> Reasons {
        let mut reasons = BTreeMap::<ContainerId, Vec<String>>::new();
        for Shown { wanted, reason, .. } in with_reason(waits) {
            if let Some(id) = wanted.container() {
                reasons.entry(id).or_default().push(reason);
            }
        }
        Reasons(reasons)
    }

    /// Adds the reasons why a container is blocked to its row in a container listing.
    pub fn in_row(
        &self,
        id: &ContainerId,
        is_restarting: bool,
        mut row: ContainerSummary,
    ) -> ContainerSummary {
        if is_restarting {
            row.state = "restarting".into();
            row.status = row.status.replacen("Exited", "Restarting", 1);
        }
        row.waits_for = self.0.get(id).map(|reasons| reasons.join("; ")).unwrap_or_default();
        row
    }

    /// Adds the reasons why a container is blocked to its `inspect` output.
    pub fn in_container(&self, id: &ContainerId, is_restarting: bool, mut shown: Container) -> Container {
        if is_restarting {
            shown.state.status = "restarting".into();
            (shown.state.running, shown.state.restarting) = (true, true);
        }
        shown.waits_for = self.0.get(id).cloned().unwrap_or_default();
        shown
    }
}

/// Returns the total number of blocked actions, and the first `LISTED_MAX` of them.
pub fn listed(daemon: &Daemon, state: &State) -> (u32, Vec<Waiting>) {
    let all: Vec<Shown> = with_reason(&daemon.waits).collect();
    let count = all.len() as u32;
    let listed = all.into_iter().take(LISTED_MAX).map(|shown| {
        let container = shown.wanted.container().and_then(|id| state.container(&id));
        Waiting {
            wanted: shown.wanted.to_string(),
            container: container.map(|container| container.name.to_string()).unwrap_or_default(),
            reason: shown.reason,
            waited_s: shown.waited.as_secs(),
            attempts: shown.attempts,
            next_attempt_s: shown.next.map(|next| next.as_secs()),
        }
    });
    (count, listed.collect())
}

/// Returns a line for each running container that lacks an overlay interface, for a missing cluster membership, and for each other
/// blocked action.
pub fn faults(daemon: &Daemon) -> Vec<(Severity, String)> {
    let seen = daemon.snapshot();
    let blocked: Vec<Shown> = with_reason(&daemon.waits).collect();
    let mut faults: Vec<_> =
        daemon.pending_join().map(|reason| (Severity::Error, reason)).into_iter().collect();
    // Damaged cluster files have their own message and remedy.
    for endpoint in seen.view().unleased_endpoints().filter(|_| daemon.cluster.damage().is_none()) {
        let running = seen.local.container(&endpoint.container).filter(|found| found.phase == Phase::Running);
        let Some(container) = running else { continue };
        let refused = blocked.iter().find(|shown| shown.wanted == Wanted::Lease(container.id, endpoint.id));
        let reason = match (refused, seen.node) {
            (Some(refused), _) => refused.reason.as_str(),
            (None, Some(_)) => {
                "the container has no interface in its overlay network until the cluster grants its address"
            }
            (None, None) => {
                "the container has no interface in its overlay network, because this node is not a cluster member"
            }
        };
        let remedy = "if this persists, disconnect the container from that network, and connect it again for a new address";
        faults.push((Severity::Error, format!("container {}: {reason}; {remedy}", container.name)));
    }
    for Shown { wanted, reason, .. } in blocked {
        let container = wanted.container().and_then(|id| seen.local.container(&id));
        match (wanted, container) {
            // These are reported above, as ports that are down, or as a fault of the disk.
            (Wanted::Lease(..) | Wanted::Interface(..) | Wanted::Store, _) => {}
            (_, Some(container)) => faults.push((
                Severity::Warning,
                format!("container {} is waiting for its {wanted}: {reason}", container.name),
            )),
            (_, None) => faults.push((Severity::Warning, reason)),
        }
    }
    faults
}

/// Lists the actions that are blocked, omitting those that are merely scheduled for later.
fn with_reason(waits: &Waits) -> impl Iterator<Item = Shown> + use<> {
    waits.shown().into_iter().filter(|shown| !shown.reason.is_empty())
}
