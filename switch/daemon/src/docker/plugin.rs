//! Sets up the plugin socket. The daemon either creates it or inherits it from a service manager, which keeps it open while no
//! daemon runs.
//!
//! Early calls wait in the socket's queue. Docker starts its containers once, right after it starts, and does not retry rejected
//! calls. Containers in an overlay network need a cluster leader at that point, so shortly after daemon startup, calls that need
//! a leader wait for one.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context;
use tokio::net::UnixListener;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::timeout;

use super::{Docker, inventory, server};
use crate::dns::docker::DockerDns;
use crate::host::docker_user;
use crate::host::interface::docker::engine_namespace_fault;
use crate::shared::engine_lists::PluginSocket;
use crate::socket::{self, remove_socket};
use vswitch_sys::vitals::Vitals;
use vswitch_sys::{listeners, task};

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
    dns: Option<Arc<DockerDns>>,
}

impl Plugin {
    /// Stops the plugin's tasks. Unanswered calls are left for the next daemon.
    pub fn stop(self) {
        self.tasks.iter().for_each(JoinHandle::abort);
        self.dns.inspect(|dns| dns.stop());
        if let Some(path) = self.made {
            remove_socket(&path);
        }
    }
}

/// Starts serving Docker Engine, if the plugin is configured or the service manager passed a socket.
pub async fn start(docker: Docker, vitals: &Vitals) -> anyhow::Result<Plugin> {
    let passed = listeners::passed_on().context("cannot take over the sockets of the service manager")?;
    let config = &docker.control.daemon.config;
    let engine_lists = &docker.control.daemon.engine_lists;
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
        (None, None) => {
            engine_lists.set_plugin_socket(PluginSocket::Absent);
            return Ok(plugin);
        }
    };
    HAS_STARTED.store(true, Ordering::Relaxed);

    let address = listener.local_addr().ok();
    let path = address.as_ref().and_then(|address| address.as_pathname());
    if let Some(path) = path {
        engine_lists.set_plugin_socket(PluginSocket::At(path.into()));
    }
    let shown = path.map(|path| path.display().to_string());
    tracing::info!(socket = shown.unwrap_or_default(), "serving the Docker engine");

    if let Some(fault) = engine_namespace_fault(config) {
        tracing::error!("{fault}");
    }

    let inventory =
        vitals.clone().watch("the task that watches Docker Engine", inventory::keep(docker.clone()));
    plugin.tasks.push(tokio::spawn(inventory));
    let dns = Arc::clone(plugin.dns.insert(Arc::clone(&docker.control.docker_dns)));
    plugin.tasks.push(tokio::spawn(vitals.clone().watch("the task that starts DNS proxies", dns.run())));
    let firewall = docker_user::keep(Arc::clone(&docker.control.daemon));
    plugin.tasks.push(tokio::spawn(vitals.clone().watch("the task that checks DOCKER-USER", firewall)));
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
            refusals.spawn(task::boxed(server::refuse(accepted?.0, message.clone())));
        }
        refusals.join_all().await;
        std::io::Result::Ok(())
    };

    // Ignore errors: the startup error has been reported and is the one that matters.
    let _ = runtime.block_on(async { timeout(REFUSALS_TIMEOUT, refusing).await });
}
