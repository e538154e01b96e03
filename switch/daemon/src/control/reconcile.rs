//! Brings the host to the state: the difference between two states becomes tables for the data plane, and jobs for the lanes
//! of the containers.

use std::collections::BTreeSet;
use std::sync::Arc;

use vswitch_proto::id::ContainerId;

use super::Control;
use super::host_jobs::{Begun, container_of, wanted};
use crate::host::health::HostHealth;
use crate::host::tunnels::Tunnels;
use crate::shared::fabric::Fabric;
use crate::shared::{feed, now_ms};
use vswitch_datapath::forward::stale::Stale;
use vswitch_datapath::forward::tables::Tables;
use vswitch_state::Snapshot;
use vswitch_state::plan::{self, Announcement, Left, Surroundings};

/// Frames that announce the addresses of one change, over all ports: some milliseconds of writing.
const ANNOUNCED_COPIES_MAX: usize = 16_384;

/// The state that the host follows, and what was derived from it.
#[derive(Default)]
pub struct Followed {
    /// The state that the host was last brought to, or is being brought to in the lanes.
    pub(super) snapshot: Snapshot,
    tables: Arc<Tables>,
    left: Left,
    /// Learned addresses to be forgotten once more: those of this second and of the one before.
    stale: [Stale; 2],
    tunnels: Tunnels,
    health: HostHealth,
    surroundings: Arc<Surroundings>,
}

impl Followed {
    /// Forgets once more what a worker may have learned by outdated tables, in the burst that it was in.
    fn forget_stale(&mut self, control: &Control) {
        let [recent, older] = &mut self.stale;
        let due = std::mem::replace(older, std::mem::take(recent));
        control.daemon.fdb.forget_stale(&due, &self.tables);
    }
}

/// Begins to bring a host, on which an earlier daemon may have left anything, to the present state. From now on it
/// follows every change.
pub async fn follow_from_nothing(control: &Control) {
    let mut core = control.core.lock().await;
    core.followed.snapshot = Snapshot::default();
    core.followed.tables = Arc::default();
    core.is_following = true;
    let begun = bring_host(control, &mut core.followed, control.snapshot(), &BTreeSet::new(), true).await;
    // Failures are reported by the lanes.
    drop(begun);
}

/// Follows a change of the cluster's state, or of this node's part in it.
pub async fn follow_cluster(control: &Control) {
    let mut core = control.core.lock().await;
    let begun = bring_host(control, &mut core.followed, control.snapshot(), &BTreeSet::new(), false).await;
    drop(begun);
}

/// Checks the host. To be called once a second; waits for nothing but the lock.
pub async fn tick(control: &Control) {
    let is_pending = {
        let mut core = control.core.lock().await;
        let followed = &mut core.followed;
        followed.forget_stale(control);
        followed.health.look(&control.daemon);
        followed.tunnels.look_again(&control.daemon).await;
        followed.tunnels.is_pending()
    };
    if is_pending {
        follow_cluster(control).await;
    }
}

/// Whether the host is to have an interface of the container's.
pub async fn is_attached(control: &Control, id: &ContainerId) -> bool {
    control.core.lock().await.followed.snapshot.view().interfaces_of(id).next().is_some()
}

/// Plans what turns the host into one that fits `new`, publishes the tables, and puts the actions into the lanes. Those
/// for the containers in `changed` can be waited for; failures elsewhere are logged and retried. `recovering` takes over
/// interfaces that an earlier daemon has made.
pub(super) async fn bring_host(
    control: &Control,
    followed: &mut Followed,
    new: Snapshot,
    changed: &BTreeSet<ContainerId>,
    recovering: bool,
) -> Begun {
    let daemon = &control.daemon;
    followed.tunnels.follow(&new, daemon).await;
    let settings = followed.tunnels.settings(&daemon.config);
    let before = std::mem::take(&mut followed.tables);
    let nothing = Tables::default();
    let mut known = &*before;
    if settings != daemon.settings() {
        daemon.set_settings(settings);
        known = &nothing;
    }
    let old = std::mem::replace(&mut followed.snapshot, new.clone());
    let mut plan = plan::diff(old.view(), new.view(), known, &settings);
    let here = daemon.surroundings();
    let known = Arc::ptr_eq(&here, &followed.surroundings).then_some(&before.outside);
    plan.tables.outside = plan::outside(old.view(), new.view(), known, &here);
    followed.surroundings = here;
    let stale = Stale::between(&before, &plan.tables);
    daemon.dataplane.publish(plan.tables);
    followed.tables = daemon.dataplane.tables();
    daemon.fdb.forget_stale(&stale, &followed.tables);
    followed.stale[0].extend(stale);
    if daemon.fabric.as_ref().is_ok_and(Fabric::request_follow) {
        // It may wait for programs in the kernel.
        let daemon = Arc::clone(daemon);
        tokio::task::spawn_blocking(move || {
            if let Ok(fabric) = &daemon.fabric {
                fabric.follow(&daemon.dataplane);
            }
        });
    }
    if !Arc::ptr_eq(&old.shared, &new.shared) {
        daemon.feed.publish(now_ms(), feed::shared_events(&old.shared, &new.shared));
    }
    let mut begun = Begun::default();
    for action in plan.actions {
        // What is settled anew is not tried again.
        daemon.waits.remove(&wanted(&action));
        let is_own = changed.contains(&container_of(&action));
        begun.push(&control.jobs, action, is_own, recovering);
    }
    announce(control, &followed.tables, &followed.left.follow(plan.moves));
    begun
}

/// Announces addresses that have a new owner to the other containers of their networks. In a thread of its own, since
/// each copy is a system call.
fn announce(control: &Control, tables: &Tables, announcements: &[Announcement]) {
    let mut copies = Vec::new();
    for Announcement { vni, ip, mac } in announcements {
        let Some(network) = tables.networks.get(vni) else { continue };
        if copies.len() + network.ports.len() > ANNOUNCED_COPIES_MAX {
            tracing::debug!(?ip, "not announced, with all others that would take too long");
            continue;
        }
        let owner = network.endpoints.get(mac);
        let others = network.ports.iter().filter(|port| owner != Some(*port));
        copies.extend(others.map(|port| (*port, *ip, *mac)));
    }
    if !copies.is_empty() {
        let daemon = Arc::clone(&control.daemon);
        tokio::task::spawn_blocking(move || {
            for (port, ip, mac) in copies {
                daemon.dataplane.announce(port, ip, mac);
            }
        });
    }
}
