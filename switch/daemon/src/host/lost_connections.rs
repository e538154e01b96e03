//! Resets the containers' ends of the TCP connections that were lost with the previous daemon process.
//!
//! The gateway resets an unknown connection when the container sends a segment, but a program that waits for data sends nothing.
//! After a start, this module lists the sockets of each container, and the gateway prompts those without a flow to send a segment
//! ([`Gateway::prompt_lost`](vswitch_gateway::Gateway::prompt_lost)). Each interface has its own task, so a hung container delays no
//! other.

use std::collections::HashSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use vswitch_gateway::ContainerSocket;
use vswitch_proto::command::{Protocol, PublishMode};
use vswitch_proto::id::{ContainerId, EndpointId, PortId};
use vswitch_state::Container;
use vswitch_sys::task;
use vswitch_sys::tcp::diag::{SocketDiag, TcpSocket, TcpState};

use super::namespaces::Namespaces;
use crate::shared::Daemon;

/// Time after which the sockets of cluster-wide ports are prompted. Their connections may be relayed by another node, whose
/// keepalive probes restore the return path within 60 seconds. An earlier prompt would reset them.
const RELAYED_DELAY: Duration = Duration::from_secs(70);

/// The pauses before each repetition of a prompt, in seconds. A prompt, its answer or the reset may be lost, and Linux answers
/// at most one prompt per socket in half a second.
const REPEAT_PAUSES_S: [u64; 5] = [1, 2, 4, 8, 16];

/// Interval between attempts while a port is not attached or a namespace cannot be opened.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Maximum number of attempts to open a namespace. That of a Docker container may be unknown until Docker Engine has responded.
const OPEN_ATTEMPTS: usize = 60;

/// Maximum number of namespaces whose sockets are listed at once. A listing that exceeds [`SLOW_LISTING`] no longer counts.
const LISTED_AT_ONCE: usize = 8;
const SLOW_LISTING: Duration = Duration::from_millis(250);

/// Number of sockets per command to a worker, and the pause in which the worker reads their answers.
const BATCH: usize = 64;
const BATCH_PAUSE: Duration = Duration::from_millis(1);

/// Resets the lost connections of all running containers. Call this once, after recovery.
pub async fn reset_all(daemon: Arc<Daemon>, namespaces: Arc<Namespaces>) {
    let state = daemon.state();
    let listings = Arc::new(Semaphore::new(LISTED_AT_ONCE));
    let mut searches = JoinSet::new();

    // The host does not use the gateway, and the sockets of a virtual machine cannot be listed.
    let containers =
        state.containers().filter(|c| c.is_live() && !c.kind.is_host() && c.kind.sockets().is_none());
    for endpoint in containers.flat_map(|container| state.endpoints_of(&container.id)) {
        let Some(interface) = endpoint.interface.as_ref().filter(|interface| !interface.is_bare) else {
            continue;
        };

        let search = Search {
            daemon: Arc::clone(&daemon),
            namespaces: Arc::clone(&namespaces),
            listings: Arc::clone(&listings),
            container: endpoint.container,
            endpoint: endpoint.id,
            port: interface.port,
        };
        searches.spawn(task::boxed(search.run()));
    }

    drop(state);
    while searches.join_next().await.is_some() {}
}

/// The search for the lost connections of one interface.
struct Search {
    daemon: Arc<Daemon>,
    namespaces: Arc<Namespaces>,
    listings: Arc<Semaphore>,
    container: ContainerId,
    endpoint: EndpointId,
    port: PortId,
}

/// The sockets of a container in which a program may be waiting.
#[derive(Default)]
struct Waiting {
    direct: HashSet<ContainerSocket>,
    /// The sockets of cluster-wide ports.
    maybe_relayed: HashSet<ContainerSocket>,
}

impl Search {
    async fn run(self) {
        if !self.wait_until_attached().await {
            return;
        }
        let attached_at = Instant::now();
        let Some(waiting) = self.list().await else { return };

        self.prompt_until_gone(waiting.direct.into_iter().collect()).await;
        if waiting.maybe_relayed.is_empty() {
            return;
        }

        sleep_until(attached_at + RELAYED_DELAY).await;
        let remaining = self.still_waiting(waiting.maybe_relayed.into_iter().collect()).await;
        self.prompt_until_gone(remaining).await;
    }

    /// Waits until the workers serve the port. Returns false if they never will.
    async fn wait_until_attached(&self) -> bool {
        let port = self.port;
        while self.may_have_device() {
            if self.daemon.blocking(move |daemon| daemon.dataplane.has_device(port)).await {
                return true;
            }
            sleep(RETRY_PAUSE).await;
        }
        false
    }

    /// Whether the endpoint still exists, and its network does not belong to a third-party driver.
    fn may_have_device(&self) -> bool {
        let seen = self.daemon.snapshot();
        let view = seen.view();
        let Some(endpoint) = seen.local.endpoint(&self.endpoint) else { return false };
        view.member(endpoint).is_none() || view.interface(endpoint).is_some()
    }

    async fn prompt_until_gone(&self, sockets: Vec<ContainerSocket>) {
        let mut prompted = self.prompt(&sockets).await;
        for pause_s in REPEAT_PAUSES_S {
            if prompted.is_empty() {
                return;
            }
            sleep(Duration::from_secs(pause_s)).await;
            let remaining = self.still_waiting(prompted).await;
            prompted = self.prompt(&remaining).await;
        }
    }

    /// Prompts the sockets whose connections may be lost, and returns them.
    async fn prompt(&self, sockets: &[ContainerSocket]) -> Vec<ContainerSocket> {
        let port = self.port;
        let mut prompted = Vec::new();
        for batch in sockets.chunks(BATCH).map(<[_]>::to_vec) {
            let sent = self.daemon.blocking(move |daemon| daemon.dataplane.prompt_lost(port, batch)).await;
            // The failure of a worker is reported elsewhere.
            prompted.extend(sent.unwrap_or_default());
            sleep(BATCH_PAUSE).await;
        }
        prompted
    }

    async fn still_waiting(&self, mut sockets: Vec<ContainerSocket>) -> Vec<ContainerSocket> {
        let waiting = self.list().await.unwrap_or_default();
        sockets.retain(|socket| waiting.direct.contains(socket) || waiting.maybe_relayed.contains(socket));
        sockets
    }

    /// Lists the container's sockets. Returns `None` if the container is gone or its sockets cannot be listed.
    async fn list(&self) -> Option<Waiting> {
        for _ in 0..OPEN_ATTEMPTS {
            let container = self.daemon.state().container(&self.container).filter(|c| c.is_live())?.clone();
            let source = self.namespaces.of(&container);
            let mut listing = pin!(source.with(|namespace| namespace.run(SocketDiag::open)??.list()));

            let permit = self.listings.acquire().await;
            let early = timeout(SLOW_LISTING, &mut listing).await;
            drop(permit);
            let listed = match early {
                Ok(listed) => listed,
                Err(_) => listing.await,
            };

            match listed {
                Ok(Ok(sockets)) => return Some(Waiting::among(&sockets, &container)),
                Ok(Err(error)) => {
                    tracing::warn!(
                        container = %container.name,
                        %error,
                        "cannot list the container's TCP sockets, so its programs may still wait on connections from before the restart"
                    );
                    return None;
                }
                Err(_) => sleep(RETRY_PAUSE).await,
            }
        }
        None
    }
}

impl Waiting {
    fn among(sockets: &[TcpSocket], container: &Container) -> Waiting {
        let tcp_ports = || container.ports.iter().filter(|port| port.protocol == Protocol::Tcp);
        let published: HashSet<u16> = tcp_ports().map(|port| port.container_port).collect();
        let cluster_wide: HashSet<u16> = tcp_ports()
            .filter(|port| port.mode == PublishMode::Cluster)
            .map(|port| port.container_port)
            .collect();

        let mut waiting = Waiting::default();
        for &TcpSocket { local, remote, state, .. } in sockets.iter().filter(|socket| may_wait(socket)) {
            let socket = ContainerSocket { local, remote, is_published: published.contains(&local.port()) };
            if !cluster_wide.contains(&local.port()) {
                waiting.direct.insert(socket);
            } else if state != TcpState::FIN_WAIT_2 {
                // The other node sends no keepalive probes after the container's FIN, so a prompt would reset an intact connection.
                waiting.maybe_relayed.insert(socket);
            }
        }
        waiting
    }
}

/// Whether a program may be waiting for the peer of this socket.
fn may_wait(socket: &TcpSocket) -> bool {
    match socket.state {
        TcpState::ESTABLISHED | TcpState::FIN_WAIT_1 | TcpState::FIN_WAIT_2 => true,
        // The peer's whole stream has arrived, and an error could keep a slow program from reading it. Only a writer can be stuck.
        TcpState::CLOSE_WAIT | TcpState::LAST_ACK | TcpState::CLOSING => socket.queued_bytes > 0,
        _ => false,
    }
}
