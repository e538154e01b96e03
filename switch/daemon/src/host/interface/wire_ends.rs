//! Detects when a container sets its end of a wire down, so that the other end loses its carrier, as with a veth pair.
//! Also detects when a container raises the MTU of its end, because the host end of a veth port must then accept larger frames.
//! Host ends cannot simply have the largest MTU, which would keep containers from attaching native XDP programs.
//!
//! Each end has a task with a netlink socket in its container's namespace. The result is part of every
//! [snapshot](vswitch_state::Snapshot::down_inside) but is not persisted: the next daemon reads it from the interfaces again. The
//! fast path follows the interface's MAC address and MTU through the same socket.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::task::{JoinHandle, JoinSet};
use vswitch_proto::command::{ContainerKind, NetworkKind};
use vswitch_proto::id::{EndpointId, PortId};

use super::identity::{self, Wanted};
use crate::host::namespaces::Namespaces;
use crate::shared::{Daemon, blocking};
use vswitch_netlink::{self as netlink, Link, LinkState, LinkWatch};
use vswitch_state::{Endpoint, Network, View};
use vswitch_sys::netns::{NetNs, NetNsId};
use vswitch_sys::{lock, task};

/// Minimum time between two changes of a wire end, which limits the work that a flapping interface causes.
const PAUSE: Duration = Duration::from_millis(20);

/// Interval between searches for an interface that is not in its container yet. Docker moves an interface there after it is
/// created.
const SEARCH_PAUSE: Duration = Duration::from_millis(500);

/// Limits the number of threads that enter container namespaces. In a large lab, all wire ends start and stop at once.
static VISITORS: Semaphore = Semaphore::const_new(4);

/// The tasks that watch the ends of wires.
pub struct WireEnds {
    daemon: Arc<Daemon>,
    namespaces: Arc<Namespaces>,
    tasks: Mutex<HashMap<PortId, (EndpointId, JoinHandle<()>)>>,
}

impl WireEnds {
    pub fn new(daemon: Arc<Daemon>, namespaces: Arc<Namespaces>) -> WireEnds {
        WireEnds { daemon, namespaces, tasks: Mutex::default() }
    }

    /// Starts watching an endpoint's interface if the endpoint is one end of a wire.
    pub fn watch(self: &Arc<Self>, id: EndpointId, port: PortId) {
        let seen = self.daemon.snapshot();
        if !seen.local.endpoint(&id).is_some_and(|endpoint| is_wire_end(seen.view(), endpoint)) {
            return;
        }
        let task = task::spawn(Arc::clone(self).follow(id, port));
        if let Some((_, earlier)) = lock(&self.tasks).insert(port, (id, task)) {
            earlier.abort();
        }
    }

    /// Stops watching the up/down state of the wire end that is connected to this switch port.
    pub async fn forget(&self, port: PortId) {
        let Some((id, task)) = lock(&self.tasks).remove(&port) else { return };
        task.abort();
        // Wait for the cancellation, after which the task cannot report any more changes.
        let _ = task.await;
        self.daemon.set_down_inside(id, false);
    }

    /// Reads whether each wire end's interface is up or down, once at daemon startup. Without this, an interface whose peer is
    /// down would briefly regain its carrier, until the task that watches the peer has started.
    pub async fn read_all(self: &Arc<Self>) {
        let seen = self.daemon.snapshot();
        let mut reads = JoinSet::new();
        for endpoint in seen.local.endpoints().filter(|endpoint| is_wire_end(seen.view(), endpoint)) {
            let wire_ends = Arc::clone(self);
            let id = endpoint.id;
            reads.spawn(task::boxed(async move {
                let is_down = wire_ends.with_interface(id, |_, link| Some(!link.up)).await;
                wire_ends.daemon.set_down_inside(id, is_down == Some(true));
            }));
        }
        reads.join_all().await;
    }

    async fn follow(self: Arc<Self>, id: EndpointId, port: PortId) {
        loop {
            let daemon = Arc::clone(&self.daemon);
            let open = move |ns: &NetNs, link: &Link| {
                let watch = LinkWatch::open(ns, link.index).ok()?;
                let fabric = daemon.fabrics.ebpf.as_ref().ok();
                let direct = fabric.and_then(|fabric| fabric.watch_wire_end(port, &watch, link.index));
                Some((watch, direct, ns.id()))
            };

            if let Some((mut watch, _direct, namespace)) = self.with_interface(id, open).await {
                let report = async {
                    let mut port_mtu = None;
                    while let Ok(LinkState { is_up, mtu }) = watch.next().await {
                        self.follow_mtu(id, port, mtu, &mut port_mtu).await;
                        self.daemon.set_down_inside(id, !is_up);
                        tokio::time::sleep(PAUSE).await;
                    }
                };
                tokio::select! {
                    () = report => {}
                    () = self.wait_until_abandoned(id, namespace) => {}
                }
            }

            // Do not treat a missing interface as down: it may have been moved to another namespace and be in use there.
            self.daemon.set_down_inside(id, false);
            tokio::time::sleep(SEARCH_PAUSE).await;
        }
    }

    /// Lets a veth port accept packets of `mtu` bytes, or of the network's MTU if that is larger. `port_mtu` is the result of the
    /// previous call.
    async fn follow_mtu(&self, id: EndpointId, port: PortId, mtu: u32, port_mtu: &mut Option<u32>) {
        let network_mtu = {
            let seen = self.daemon.snapshot();
            let network = seen.local.endpoint(&id).and_then(|end| seen.view().network(&end.network));
            let Some(network) = network.filter(|network| may_raise_mtu(network)) else { return };
            self.daemon.settings().mtu_of(seen.view(), network)
        };

        let mtu = mtu.max(network_mtu);
        if port_mtu.replace(mtu).unwrap_or(network_mtu) != mtu {
            let daemon = Arc::clone(&self.daemon);
            visit_in_turn(move || {
                if let Some(ports) = daemon.veth_port(port) {
                    ports.pairs().set_mtu(port, mtu);
                }
            })
            .await;
        }
    }

    /// Waits until an endpoint's container no longer uses this network namespace. For a container that vswitchd runs or has
    /// adopted, it waits forever.
    ///
    /// The caller must then close its netlink socket. An open socket keeps the namespace and its interfaces alive, and would
    /// prevent the daemon from detecting that the container has exited.
    async fn wait_until_abandoned(&self, id: EndpointId, namespace: NetNsId) {
        loop {
            tokio::time::sleep(SEARCH_PAUSE).await;

            let state = self.daemon.state();
            let Some(container) = state.endpoint(&id).and_then(|end| state.container(&end.container)) else {
                return;
            };
            if matches!(container.kind, ContainerKind::Lab(_) | ContainerKind::Adopted(_)) {
                break;
            }

            let source = self.namespaces.of(container);
            if !visit_in_turn(move || source.open().is_ok_and(|ns| ns.id() == namespace)).await {
                return;
            }
        }

        // The daemon detaches these containers when they exit or their namespace path disappears.
        std::future::pending::<()>().await;
    }

    /// Calls `visit` with an endpoint's interface and its namespace. Returns `None` if the interface is not in its container.
    async fn with_interface<T: Send + 'static>(
        &self,
        id: EndpointId,
        visit: impl FnOnce(&NetNs, &Link) -> Option<T> + Send + 'static,
    ) -> Option<T> {
        let state = self.daemon.state();
        let endpoint = state.endpoint(&id)?;
        let interface = endpoint.interface.as_ref()?;
        let container = state.container(&endpoint.container)?;
        let source = self.namespaces.of(container);
        // A container engine chooses the interface name itself.
        let name = container.owner().is_none().then(|| interface.name());
        let wanted = Wanted { endpoint: id, port: interface.port, name, mac: interface.mac };
        let daemon = Arc::clone(&self.daemon);
        visit_in_turn(move || {
            let ns = source.open().ok()?;
            visit(&ns, identity::find(&daemon, &netlink::links(&ns).ok()?, &wanted)?)
        })
        .await
    }
}

async fn visit_in_turn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let permit = VISITORS.acquire().await;
    // The thread keeps the permit even if its task is cancelled.
    blocking(move || {
        let _permit = permit;
        work()
    })
    .await
}

/// Returns whether the interfaces in a network may send packets that exceed its MTU. A parent interface must not
/// receive such packets.
pub fn may_raise_mtu(network: &Network) -> bool {
    network.kind == NetworkKind::Wire && network.options.parent.is_none()
}

fn is_wire_end(view: View<'_>, endpoint: &Endpoint) -> bool {
    let is_wire = view.network(&endpoint.network).is_some_and(|network| network.kind == NetworkKind::Wire);
    // The state of an interface inside a virtual machine is unknown.
    let is_vm =
        view.local.container(&endpoint.container).is_some_and(|container| container.kind.sockets().is_some());
    is_wire && !is_vm && view.interface(endpoint).is_some()
}
