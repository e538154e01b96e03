//! Handles interfaces that another program deleted or moved out of their container.
//!
//! A deleted interface is recreated with its addresses and routes. This includes Docker's containers, which Docker configures
//! only once. A moved interface is assumed to have been moved on purpose, so it is only reported (in `port ls`, in the log and as
//! an event) until it returns.
//!
//! When a moved interface returns, it is reconfigured under its current name. An interface that was renamed or set down is left
//! alone.
//!
//! A worker reports that a TAP was deleted ([`port_died`]). The kernel does not always notify the worker, and never does for a
//! veth pair, so [`check`] also searches for deleted interfaces every second. A moved TAP keeps working and causes no
//! notification, so [`check`] checks the interfaces of a few containers every second, in rotation, and those of
//! every container that is waiting for an interface to return. Both searches skip the veth pairs that link notifications show to
//! be [in place](Pairs::in_place).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use vswitch_proto::id::{ContainerId, PortId};

use crate::control::Control;
use crate::control::host_jobs::HostJob;
use crate::control::jobs::Part;
use crate::fabric::Pairs;
use crate::shared::port_problems::{self, Problem};
use vswitch_state::plan;
use vswitch_state::{Container, Endpoint, Phase};
use vswitch_sys::task;

/// Maximum number of containers whose interfaces are checked each second. Each check takes about a millisecond of CPU time.
const CHECKED_AT_ONCE: usize = 16;

/// Number of seconds over which the checks of all containers are spread, unless that exceeds `CHECKED_AT_ONCE`.
const ROTATION_S: usize = 20;

/// Time after which a job that configures or checks a container's interfaces is considered hung. Running jobs reduce the number
/// of containers that are checked each second (`CHECKED_AT_ONCE`), but hung jobs do not.
const HUNG: Duration = Duration::from_secs(30);

pub type LastChecked = Option<ContainerId>;

/// Reports that the interface of a switch port was deleted. [`check`] then recreates the interface.
pub fn port_died(control: &Control, port: PortId) {
    let seen = control.snapshot();
    let mut connected = seen.local.endpoints().filter_map(|e| Some((e, e.interface.as_ref()?)));
    let Some((endpoint, interface)) = connected.find(|(_, interface)| interface.port == port) else { return };
    let Some(container) = seen.local.container(&endpoint.container) else { return };

    // When a container exits, the kernel may delete its interfaces before the shim has reported the exit.
    if control.host.namespaces.has_exited(container) {
        return;
    }

    let problem = Some(port_problems::deleted(container));
    port_problems::report(&control.daemon, container, &interface.name(), port, problem);
}

/// Recreates deleted interfaces, and searches for deleted and moved ones. Call this once a second, which also limits how often an
/// interface is recreated if its container keeps deleting it.
pub fn check(control: &Control, last: &mut LastChecked) {
    let in_fabric = control.daemon.pairs().into_iter().flat_map(Pairs::find_dead);
    for port in control.daemon.dataplane.find_dead().into_iter().chain(in_fabric) {
        // A problem that is already known is not reported again.
        port_died(control, port);
    }

    if control.daemon.veth_ports().is_some() {
        let daemon = Arc::clone(&control.daemon);
        task::spawn_blocking(move || {
            if let Some(ports) = daemon.veth_ports() {
                ports.repair(&daemon.dataplane);
            }
        });
    }

    let seen = control.snapshot();
    let settings = control.daemon.settings();
    let problems = control.daemon.switch_ports.problems.all();
    let known: BTreeMap<PortId, _> = if problems.is_empty() {
        BTreeMap::new()
    } else {
        seen.local.endpoints().filter_map(|e| Some((e.interface.as_ref()?.port, e))).collect()
    };

    for (port, problem) in problems {
        let endpoint = known.get(&port).filter(|endpoint| seen.view().interface(endpoint).is_some());
        let Some(endpoint) = endpoint else {
            control.daemon.switch_ports.problems.clear(port);
            continue;
        };

        if problem == Problem::Moved {
            HostJob::FindInterfaces.push_check(&control.jobs, endpoint.container);
        } else if let Some(attach) = plan::attach_again(seen.view(), &endpoint.id, port, &settings) {
            let is_same = |job: &HostJob| matches!(job, HostJob::Renew { attach, .. } if attach.port == port);
            let id = (endpoint.container, Part::Interfaces);
            control.jobs.push_once(id, HostJob::Renew { attach, waiter: None }, is_same);
        }
    }

    for container in next_to_check(control, last) {
        HostJob::FindInterfaces.push_check(&control.jobs, container);
    }
}

/// Returns the next batch of containers whose interfaces should be checked, rotating through all that need it.
fn next_to_check(control: &Control, last: &mut LastChecked) -> Vec<ContainerId> {
    let state = control.state();
    let all: BTreeSet<ContainerId> = state.containers().filter(|c| has_interfaces(c)).map(|c| c.id).collect();

    let in_place = control.daemon.pairs().map(Pairs::in_place).unwrap_or_default();
    let candidates = state.endpoints().filter(|e| may_have_moved(e, &in_place)).map(|e| e.container);
    let candidates: BTreeSet<ContainerId> = candidates.filter(|id| all.contains(id)).collect();

    let after = candidates.iter().filter(|id| last.is_none_or(|last| **id > last));
    let before = candidates.iter().filter(|id| last.is_some_and(|last| **id <= last));
    // Check fewer containers while other jobs run. Each check blocks threads on the kernel's RTNL lock, and on a busy host these
    // threads would pile up.
    let room = CHECKED_AT_ONCE.saturating_sub(control.jobs.busy(HUNG)).min(all.len().div_ceil(ROTATION_S));
    let next: Vec<ContainerId> = after.chain(before).take(room).copied().collect();
    *last = next.last().copied().or(*last);
    next
}

/// Returns whether a container is running and has interfaces in a network namespace, rather than sockets.
fn has_interfaces(container: &Container) -> bool {
    container.phase == Phase::Running
        && !container.attachments.is_empty()
        && container.kind.sockets().is_none()
}

fn may_have_moved(endpoint: &Endpoint, in_place: &BTreeSet<PortId>) -> bool {
    endpoint.interface.as_ref().is_some_and(|interface| !in_place.contains(&interface.port))
}
