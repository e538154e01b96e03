//! Sets up the plugin socket. The daemon either creates it or inherits it from a service manager, which keeps it open while no
//! daemon runs.
//!
//! Early calls wait in the socket's queue. Docker starts its containers once, right after it starts, and does not retry rejected
//! calls. Containers in an overlay network need a cluster leader at that point, so shortly after daemon startup, calls that need
//! a leader wait for one.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context;
use tokio::net::UnixListener;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::timeout;
use vswitch_proto::docker::{Call, NETWORK_OPTION};
use vswitch_proto::id::Name;

use super::address::PoolId;
use super::leased::shared_network;
use super::{Docker, inventory, server};
use crate::socket::{self, remove_socket};
use vswitch_sys::listeners;
use vswitch_sys::vitals::Vitals;

/// Period after daemon startup during which calls that need a cluster leader wait for one.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum time to wait for Docker's next call while rejecting queued calls after a failed daemon startup.
const NEXT_CALL_TIMEOUT: Duration = Duration::from_millis(250);
/// Maximum total time spent rejecting Docker's queued calls after a failed daemon startup.
const REFUSALS_TIMEOUT: Duration = Duration::from_secs(3);

/// Whether this process got far enough to serve Docker's calls.
static HAS_STARTED: AtomicBool = AtomicBool::new(false);

#[derive(Default)]
pub struct Plugin {
    tasks: Vec<JoinHandle<()>>,
    /// Path of the socket, if this daemon created it.
    made: Option<PathBuf>,
}

impl Plugin {
    /// Stops the plugin's tasks. Unanswered calls are left for the next daemon.
    pub fn stop(self) {
        self.tasks.iter().for_each(JoinHandle::abort);
        if let Some(path) = self.made {
            remove_socket(&path);
        }
    }
}

/// Starts serving Docker Engine, if the plugin is configured or the service manager passed a socket.
pub async fn start(docker: Docker, vitals: &Vitals) -> anyhow::Result<Plugin> {
    let passed = listeners::passed_on().context("cannot take over the sockets of the service manager")?;
    let config = &docker.control.daemon.config;
    let wanted = config.docker_plugin.clone();
    let mut plugin = Plugin::default();
    let listener = match (passed, wanted) {
        (Some(passed), _) => {
            passed.set_nonblocking(true).context("cannot use the socket of the service manager")?;
            UnixListener::from_std(passed).context("cannot use the socket of the service manager")?
        }
        (None, Some(path)) => {
            let listener = socket::listen(&path, config.socket_group.as_deref()).await?;
            plugin.made = Some(path);
            listener
        }
        (None, None) => return Ok(plugin),
    };
    HAS_STARTED.store(true, Ordering::Relaxed);
    let at = listener.local_addr().ok();
    let at = at.as_ref().and_then(|address| address.as_pathname()).map(|path| path.display().to_string());
    tracing::info!(socket = at.unwrap_or_default(), "serving the Docker engine");
    let inventory =
        vitals.clone().watch("the task that watches Docker Engine", inventory::keep(docker.clone()));
    plugin.tasks.push(tokio::spawn(inventory));
    let server = vitals.clone().watch("the Docker plugin server", server::serve(listener, docker));
    plugin.tasks.push(tokio::spawn(server));
    Ok(plugin)
}

/// After a failed daemon startup, answers the Docker calls queued on the service manager's socket with the startup error. The
/// calls would otherwise hang until the problem is fixed. If the startup succeeded, this does nothing and leaves the calls for
/// the next daemon.
pub fn refuse_waiting_calls(reason: &str) {
    if HAS_STARTED.load(Ordering::Relaxed) {
        return;
    }
    let Ok(Some(passed)) = listeners::passed_on() else { return };
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else { return };
    let message = format!("vswitchd cannot start: {reason}");
    let refusing = async {
        passed.set_nonblocking(true)?;
        let listener = UnixListener::from_std(passed)?;
        let mut refusals = JoinSet::new();
        while let Ok(accepted) = timeout(NEXT_CALL_TIMEOUT, listener.accept()).await {
            refusals.spawn(server::refuse(accepted?.0, message.clone()));
        }
        refusals.join_all().await;
        std::io::Result::Ok(())
    };
    // Ignore errors: the startup error has been reported and is the one that matters.
    let _ = runtime.block_on(async { timeout(REFUSALS_TIMEOUT, refusing).await });
}

/// Delays a call that needs the cluster until the cluster has a leader. Calls are delayed only during the first `LEADER_TIMEOUT`
/// after daemon startup.
pub async fn wait_for_leader(docker: &Docker, call: &Call) {
    let daemon = &docker.control.daemon;
    let left = LEADER_TIMEOUT.saturating_sub(daemon.started_at.elapsed());
    let is_known = |name: &Name| shared_network(&daemon.snapshot(), name).is_some();
    if !left.is_zero() && needs_leader(call, is_known) {
        daemon.cluster.wait_for_leader(left).await;
    }
}

/// Returns whether a call requires the cluster to create a network or a lease.
fn needs_leader(call: &Call, is_known: impl Fn(&Name) -> bool) -> bool {
    let is_unknown = |options: &BTreeMap<String, String>| {
        let name = options.get(NETWORK_OPTION).and_then(|name| name.parse::<Name>().ok());
        name.is_some_and(|name| !is_known(&name))
    };
    match call {
        Call::RequestPool(request) => is_unknown(&request.options),
        Call::CreateNetwork(request) => is_unknown(&request.options.generic),
        Call::RequestAddress(request) => {
            !request.options.is_gateway()
                && request.pool.parse::<PoolId>().is_ok_and(|pool| !matches!(pool, PoolId::Local(_)))
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_the_cluster_makes_needs_its_leader() {
        let network = "7".repeat(64);
        let needs = |call: Call| needs_leader(&call, |name| name.as_str() == "known");
        let pool = |options: &str| {
            let json = format!(r#"{{"AddressSpace":"vswitch","Options":{options}}}"#);
            needs(Call::RequestPool(serde_json::from_str(&json).unwrap()))
        };
        assert!(pool(r#"{"vswitch.network":"new"}"#));
        assert!(!pool(r#"{"vswitch.network":"known"}"#) && !pool("{}") && !pool("null"));
        let create = |name: &str| {
            let generic = format!(r#"{{"com.docker.network.generic":{{"vswitch.network":"{name}"}}}}"#);
            let json = format!(r#"{{"NetworkID":"{network}","Options":{generic}}}"#);
            needs(Call::CreateNetwork(serde_json::from_str(&json).unwrap()))
        };
        assert!(create("new") && !create("known"));
        let address = |pool: &str, key: &str, value: &str| {
            let json = format!(r#"{{"PoolID":"{pool}","Options":{{"{key}":"{value}"}}}}"#);
            needs(Call::RequestAddress(serde_json::from_str(&json).unwrap()))
        };
        let interface = ("com.docker.network.endpoint.macaddress", "02:42:00:00:00:07");
        let cluster = String::from("cluster/blue/10.5.0.0/24");
        assert!(address(&cluster, interface.0, interface.1));
        assert!(address(&format!("cluster/{network}/4"), interface.0, interface.1));
        assert!(!address(&cluster, "RequestAddressType", "com.docker.network.gateway"));
        assert!(!address("local/10.8.0.0/24", interface.0, interface.1));
        let leave = format!(r#"{{"NetworkID":"{network}","EndpointID":"{network}"}}"#);
        assert!(!needs(Call::Leave(serde_json::from_str(&leave).unwrap())));
    }
}
