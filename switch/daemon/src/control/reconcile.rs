//! Reconciles the host with the state. The difference between two states becomes tables for the data plane and per-container
//! jobs.

use std::collections::BTreeSet;
use std::sync::Arc;

use vswitch_proto::id::ContainerId;

use super::Control;
use super::host_jobs::{Begun, HostJob, cancel_retries, container_of};
use crate::fabric::Fabric;
use crate::host::health::HostHealth;
use crate::host::lan;
use crate::paths::tunnels::Tunnels;
use crate::shared::{feed, now_ms};
use vswitch_datapath::forward::stale::Stale;
use vswitch_datapath::tables::Tables;
use vswitch_state::plan::{self, Action, Announcement, Left, Surroundings};
use vswitch_state::{Container, Snapshot};
use vswitch_sys::task;

/// Maximum number of address announcement frames per change, across all ports. Writing that many takes a few milliseconds.
const ANNOUNCED_COPIES_MAX: usize = 16_384;

/// The state that was last applied to the host, and the data derived from it.
#[derive(Default)]
pub struct Followed {
    /// The state that was last applied to the host. Its jobs may still be running.
    pub(super) snapshot: Snapshot,
    tables: Arc<Tables>,
    left: Left,
    /// Stale entries that were evicted from the forwarding table in the current second (index 0) and the previous second (index
    /// 1). They will be evicted again, because a worker may have relearned them.
    stale: [Stale; 2],
    tunnels: Tunnels,
    health: HostHealth,
    host_addresses: Arc<Surroundings>,
}

impl Followed {
    /// Evicts stale forwarding entries again. A worker may have relearned them from outdated tables while finishing a burst of
    /// frames.
    fn forget_stale(&mut self, control: &Control) {
        let [recent, older] = &mut self.stale;
        let due = std::mem::replace(older, std::mem::take(recent));
        control.daemon.fdb.forget_stale(&due, &self.tables);
    }
}

/// Starts applying the entire current state to the host, without assuming that a previous daemon applied any of it. From this
/// call on, every change is applied to the host too.
pub async fn follow_from_nothing(control: &Control) {
    control.daemon.blocking(|daemon| _ = lan::read_parents(daemon, daemon.snapshot().view())).await;

    let mut core = control.core.lock().await;
    core.followed.snapshot = Snapshot::default();
    core.followed.tables = Arc::default();
    core.is_following = true;

    let begun = bring_host(control, &mut core.followed, control.snapshot(), &BTreeSet::new(), true).await;
    // Do not wait for the jobs. The job queues report any failures.
    drop(begun);
}

/// Returns whether [`follow_from_nothing`] has been called.
pub async fn is_following(control: &Control) -> bool {
    control.core.lock().await.is_following
}

/// Applies a change in the cluster state, or in this node's membership, to the host.
pub async fn follow_cluster(control: &Control) {
    drop(follow(control).await);
}

/// Starts applying to the host whatever has changed without a command.
pub async fn follow(control: &Control) -> Begun {
    let mut core = control.core.lock().await;
    bring_host(control, &mut core.followed, control.snapshot(), &BTreeSet::new(), false).await
}

/// Runs the periodic checks of the host. Call this once a second. It waits only for the `Core` lock.
pub async fn tick(control: &Control) {
    let is_pending = {
        let mut core = control.core.lock().await;
        let followed = &mut core.followed;
        followed.forget_stale(control);
        followed.health.check(&control.daemon);
        followed.tunnels.recheck(&control.daemon).await;
        followed.tunnels.is_pending()
    };
    if is_pending {
        follow_cluster(control).await;
    }
}

/// Returns whether the container has an interface in the state that was last applied to the host.
pub async fn is_attached(control: &Control, id: &ContainerId) -> bool {
    control.core.lock().await.followed.snapshot.view().interfaces_of(id).next().is_some()
}

/// Starts applying the state `new` to the host: publishes new forwarding tables to the data plane, and queues the jobs that
/// configure the containers.
///
/// The caller can use the returned value to wait for the jobs of the containers in `changed`. Failures for other containers are
/// logged and retried. If `recovering` is set, interfaces created by a previous daemon are taken over.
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

    let before = Arc::clone(&followed.tables);
    let nothing = Tables::default();
    let has_new_settings =
        settings != daemon.settings() || new.lans.parent_mtus != followed.snapshot.lans.parent_mtus;
    let known = if has_new_settings { &nothing } else { &*before };
    let mut plan = plan::diff(followed.snapshot.view(), new.view(), known, &settings);
    forward_last_frames(control, &new, &plan.actions).await;

    if has_new_settings {
        daemon.set_settings(settings);
        for container in followed.snapshot.local.containers().filter(|container| container.is_live()) {
            HostJob::UpdateMtu.push_check(&control.jobs, container.id);
        }
    }

    let old = std::mem::replace(&mut followed.snapshot, new.clone());
    let here = daemon.host_addresses();
    let known = if Arc::ptr_eq(&here, &followed.host_addresses) { Some(&before.outside) } else { None };
    plan.tables.outside = plan::outside(old.view(), new.view(), known, &here);
    followed.host_addresses = here;

    let stale = Stale::between(&before, &plan.tables);
    daemon.dataplane.publish(plan.tables);
    followed.tables = daemon.dataplane.tables();
    daemon.fdb.forget_stale(&stale, &followed.tables);
    followed.stale[0].extend(stale);

    if daemon.fabrics.ebpf.as_ref().is_ok_and(Fabric::request_follow) {
        // This may block until running eBPF programs have finished.
        let daemon = Arc::clone(daemon);
        task::spawn_blocking(move || {
            if let Ok(fabric) = &daemon.fabrics.ebpf {
                fabric.follow(&daemon.dataplane);
            }
        });
    }

    if matches!(daemon.fabrics.rootless, Some(Ok(_)))
        && followed.tables.changed_ports(&before).is_none_or(|ports| !ports.is_empty())
    {
        let daemon = Arc::clone(daemon);
        // The periodic repair retries and reports a failure.
        task::spawn_blocking(move || {
            if let Some(Ok(fabric)) = &daemon.fabrics.rootless {
                _ = fabric.follow(&daemon.dataplane);
            }
        });
    }

    if !Arc::ptr_eq(&old.shared, &new.shared) {
        daemon.feed.publish(now_ms(), feed::shared_events(&old.shared, &new.shared));
    }

    let mut begun = Begun::default();
    for action in plan.actions {
        // A new action replaces any pending retry for the same target.
        cancel_retries(daemon, &action);
        let is_own = changed.contains(&container_of(&action));
        begun.push(&control.jobs, action, is_own, recovering);
    }

    if recovering {
        followed.left.inherit(&followed.tables);
    }
    let on_lan = std::mem::take(&mut plan.moves.on_lan);
    announce(control, &followed.tables, &followed.left.follow(plan.moves), &on_lan);
    begun
}

/// Lets the workers read the ports of the containers that have ended, while the tables still have these ports. A container that is only
/// disconnected is skipped, because it may keep its queue full.
async fn forward_last_frames(control: &Control, new: &Snapshot, actions: &[Action]) {
    let mut ports = Vec::new();
    for action in actions {
        if let Action::Detach(detach) = action
            && !new.local.container(&detach.container).is_some_and(Container::is_live)
        {
            ports.extend(detach.interfaces.iter().map(|old| old.port));
        }
    }

    if !ports.is_empty() {
        control.daemon.blocking(move |daemon| daemon.dataplane.wait_for_queued_frames(&ports)).await;
    }
}

/// Announces the new MAC address of each reassigned IP address to the other containers in its network, and the addresses in
/// `on_lan` to their LANs. This runs on a separate thread, since each frame takes a system call.
fn announce(control: &Control, tables: &Tables, announcements: &[Announcement], on_lan: &[Announcement]) {
    let mut copies = Vec::new();
    for Announcement { vni, ip, mac } in announcements {
        let Some(network) = tables.networks.get(vni) else { continue };
        if copies.len() + network.ports.len() > ANNOUNCED_COPIES_MAX {
            tracing::debug!(
                ?ip,
                "skipping an address announcement: this configuration change would send too many announcement frames"
            );
            continue;
        }

        let owner = network.endpoints.get(mac);
        let others = network.ports.iter().filter(|port| owner != Some(*port) && port.lan().is_none());
        copies.extend(others.map(|port| (*port, *ip, *mac)));
    }

    for &Announcement { vni, ip, mac } in on_lan {
        if let Some(network) = tables.networks.get(&vni)
            && let Some(lan) = &network.lan
            && !lan.reserves(&tables.outside, ip)
            && let Some(port) = network.lan_port()
        {
            copies.push((port, ip, mac));
        }
    }

    if !copies.is_empty() {
        let daemon = Arc::clone(&control.daemon);
        task::spawn_blocking(move || {
            for (port, ip, mac) in copies {
                daemon.dataplane.announce(port, ip, mac);
            }
        });
    }
}
