//! Shows [pending actions](crate::shared::waits) in `ps`, `inspect` and `info`.

use std::collections::BTreeMap;

use vswitch_proto::api::{Container, ContainerSummary, Waiting};
use vswitch_proto::id::ContainerId;

use crate::shared::Daemon;
use crate::shared::waits::{Shown, Waits};
use vswitch_state::State;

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

/// Lists the actions that are blocked, omitting those that are merely scheduled for later.
pub(super) fn with_reason(waits: &Waits) -> impl Iterator<Item = Shown> + use<> {
    waits.shown().into_iter().filter(|shown| !shown.reason.is_empty())
}
