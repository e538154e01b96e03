//! Finds out from the kernel whether the container of a Docker endpoint still runs.
//!
//! Docker's lists cannot settle this. Docker restarts containers before it serves its API, and the endpoint may belong to another
//! engine than the one at `--docker-host`.

use std::time::{Duration, Instant};

use vswitch_state::Container;

use super::orphans::Orphan;
use crate::control::Control;
use crate::host::interface::docker::{MOVE_TIMEOUT, engine_namespace};
use crate::shared::port_problems::Problem;
use crate::shared::{Daemon, now_ms};

/// Time to wait for a namespace that only Docker can see. After daemon startup, it is found once Docker has listed its containers.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

/// Interval between checks of an endpoint.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Liveness {
    /// A process runs in the container's network namespace.
    Running,
    /// The interface is in a namespace that the daemon cannot open, or that the kernel is about to destroy.
    Hidden,
    /// No process uses the interface, but the container may be starting.
    Idle,
    /// Neither the namespace nor the TAP was found. Unlike a veth interface, a TAP can be found only through its namespace.
    NotFound,
    /// The namespace is gone, and the interface was destroyed with it or returned to the engine.
    Exited,
}

impl Liveness {
    pub async fn of(control: &Control, endpoint: &Container) -> Liveness {
        let state = control.state();
        let has_joined = endpoint.owner().is_some_and(|owner| owner.sandbox.is_some());
        let port =
            state.endpoints_of(&endpoint.id).find_map(|endpoint| Some(endpoint.interface.as_ref()?.port));
        let Some(port) = port.filter(|_| has_joined) else { return Liveness::Idle };

        let daemon = &control.daemon;
        let namespaces = &control.host.namespaces;
        let is_with_engine = move |daemon: &Daemon| {
            let Ok(engine) = engine_namespace(&daemon.config) else { return Some(false) };
            // A port that is not attached to the switch may still have its veth pair.
            daemon.is_in(port, &[&engine]).or_else(|| daemon.pairs()?.pair(port).map(|_| false))
        };

        let since_join = Duration::from_millis(now_ms().saturating_sub(endpoint.started_at_ms.unwrap_or(0)));
        match (namespaces.of(endpoint).with(|_| ()).await, daemon.blocking(is_with_engine).await) {
            (Err(error), Some(true)) if error.is_absence() && since_join > MOVE_TIMEOUT => Liveness::Exited,
            (_, Some(true)) => Liveness::Idle,
            (Ok(()), _) if namespaces.of(endpoint).has_process().await => Liveness::Running,
            (Ok(()), _) => Liveness::Idle,
            (Err(error), None) if error.is_absence() => {
                let is_lost = daemon.switch_ports.problems.all().contains(&(port, Problem::Lost));
                let is_veth = daemon.makes_veth() || daemon.veth_port(port).is_some();
                if is_lost || is_veth { Liveness::Exited } else { Liveness::NotFound }
            }
            (Err(_), _) => {
                // A DNS proxy may be all that keeps the namespace alive.
                control.docker_dns.release_exited().await;
                Liveness::Hidden
            }
        }
    }
}

/// Returns whether a container may still be using an object that Docker Engine does not list.
pub async fn is_in_use(control: &Control, orphan: Orphan) -> bool {
    let state = control.state();
    for (endpoint, _) in state.docker_endpoints() {
        if orphan.is_needed_by(&state, endpoint)
            && matches!(Liveness::of(control, endpoint).await, Liveness::Running | Liveness::Hidden)
        {
            return true;
        }
    }
    false
}

/// Returns whether an endpoint's container has exited. The kernel destroys a namespace with a delay, so this waits up to `until`.
pub async fn has_exited(control: &Control, endpoint: &Container, until: Instant) -> bool {
    let begun = Instant::now();
    loop {
        match Liveness::of(control, endpoint).await {
            Liveness::Exited => return true,
            Liveness::NotFound if begun.elapsed() >= SEARCH_TIMEOUT => return true,
            Liveness::Running | Liveness::Idle => return false,
            Liveness::Hidden if Instant::now() >= until => return false,
            Liveness::Hidden | Liveness::NotFound => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}
