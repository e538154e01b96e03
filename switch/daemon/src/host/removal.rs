//! Removes switch ports and their interfaces, in two steps.
//!
//! 1. The ports are *withdrawn* from the workers and from the fast path. Their interfaces then neither send nor receive frames, so
//!    their addresses can be used again. A change always waits for this step.
//! 2. The interfaces are *deleted*, which takes the kernel tens of milliseconds. A change waits for this step too, unless the
//!    interfaces' network namespace is [abandoned](Detach::is_abandoned).
//!
//! An interface whose endpoint has lost its lease is only withdrawn, and stays as a [dead interface](dead). Both steps also accept an
//! interface that is dead already.
//!
//! A deletion that continues in the background cannot affect a newer interface. The names and indexes in the fabric derive from the
//! port number, which is never used again, and a container that starts again gets a new namespace.
//!
//! A crash leaves nothing for long. The kernel deletes a container's TAP when the daemon exits, and the next daemon deletes the veth
//! pairs of the ports that are not in its state.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use vswitch_proto::id::PortId;

use super::error::HostError;
use super::interface::identity::Wanted;
use super::interface::wire_ends::WireEnds;
use super::interface::{InterfaceError, dead};
use super::namespaces::{NamespaceSource, Namespaces};
use super::vm::{self, KeptSockets};
use crate::shared::Daemon;
use vswitch_dataplane::tap::Tap;
use vswitch_dataplane::worker::{DetachError, Device};
use vswitch_netlink as netlink;
use vswitch_state::plan::{Detach, OldInterface};
use vswitch_state::{Container, State};
use vswitch_sys::netns::NetNs;
use vswitch_sys::task;

/// Maximum number of deletions that run on threads of their own. Further ones hold up their changes, which slows the clients down.
const DELETIONS_MAX: u32 = 32;

/// Time allowed for those deletions to finish when the daemon stops.
const FINISH_TIMEOUT: Duration = Duration::from_secs(1);

/// Removes ports, and keeps track of the deletions that are still running.
pub struct Removals {
    daemon: Arc<Daemon>,
    namespaces: Arc<Namespaces>,
    wire_ends: Arc<WireEnds>,
    /// Each deletion that its change need not wait for holds a permit.
    permits: Arc<Semaphore>,
    pub kept_sockets: Arc<KeptSockets>,
}

/// The ports to remove, all of which belong to one container.
#[derive(Default)]
struct OldPorts {
    /// Each port with the name of its interface, if that is known.
    ports: Vec<(PortId, Option<String>)>,
    /// The interfaces' namespace. It is needed only to delete a TAP that the workers fail to release.
    namespace: Option<NamespaceSource>,
    /// See [`Detach::is_kept`].
    is_kept: bool,
    is_abandoned: bool,
}

/// Withdrawn interfaces that the kernel can delete in one step.
enum Deletion {
    /// Veth ports, and their TAPs in the fabric. Closing a TAP is quicker once it has been deleted.
    Pairs(Vec<PortId>, Vec<Device>),
    /// A TAP in a container, which is deleted by closing it.
    Tap(Tap),
}

impl Removals {
    pub fn new(daemon: Arc<Daemon>, namespaces: Arc<Namespaces>, wire_ends: Arc<WireEnds>) -> Removals {
        let permits = Arc::new(Semaphore::new(DELETIONS_MAX as usize));
        Removals { daemon, namespaces, wire_ends, permits, kept_sockets: Arc::default() }
    }

    /// Removes interfaces from a container. Fails only if a dead interface cannot be restored, and logs other failures.
    pub async fn detach(&self, state: &State, detach: Detach) -> Result<(), HostError> {
        let inside = state.container(&detach.container).filter(|container| container.owner().is_none());
        if let Some(sockets) = inside.and_then(|container| container.kind.sockets()) {
            let kept = Arc::clone(&self.kept_sockets);
            let Detach { container, interfaces, .. } = detach.clone();
            let remove_sockets = move |daemon: &Daemon| {
                for old in &interfaces {
                    if !kept.hold(&daemon.dataplane, container, old) {
                        vm::remove_socket(&daemon.config, &container, &old.name, sockets);
                    }
                }
            };
            self.daemon.blocking(remove_sockets).await;
        }

        let old = OldPorts {
            is_kept: detach.is_kept,
            is_abandoned: detach.is_abandoned,
            namespace: inside.map(|container| self.namespaces.of(container)),
            ports: detach.interfaces.iter().map(|old| (old.port, Some(old.name.clone()))).collect(),
        };
        self.remove(old).await;

        if detach.is_kept
            && let Some(container) = state.container(&detach.container)
        {
            self.reopen_taps(container, detach.interfaces).await?;
        }
        Ok(())
    }

    /// Opens the TAPs of the dead interfaces that a previous daemon left.
    async fn reopen_taps(
        &self,
        container: &Container,
        mut interfaces: Vec<OldInterface>,
    ) -> Result<(), HostError> {
        interfaces.retain(|old| !self.daemon.switch_ports.dead_taps.has(old.port));
        if interfaces.is_empty() {
            return Ok(());
        }

        let daemon = Arc::clone(&self.daemon);
        let owner = container.name.to_string();
        let is_named = container.owner().is_none();
        let reopen = move |ns: &NetNs| {
            let mut outcome = Ok(());
            for OldInterface { endpoint, port, name, mac } in interfaces {
                let wanted = Wanted { endpoint, port, name: is_named.then(|| name.clone()), mac };
                if let Err(error) = dead::reopen(&daemon, ns, &wanted) {
                    outcome = Err(HostError::Attach { name: owner.clone(), interface: name, error });
                }
            }
            outcome
        };

        // A container without a namespace has no interfaces.
        self.namespaces.of(container).with(reopen).await.unwrap_or(Ok(()))
    }

    /// Removes one port and waits until its interface is deleted, so that it can be created again.
    pub async fn remove_port(&self, port: PortId) {
        self.remove(OldPorts { ports: vec![(port, None)], ..OldPorts::default() }).await;
    }

    /// Waits a limited time for the running deletions. Call this when the daemon stops.
    pub async fn finish(&self) {
        if tokio::time::timeout(FINISH_TIMEOUT, self.permits.acquire_many(DELETIONS_MAX)).await.is_err() {
            tracing::warn!(
                "some interfaces are not deleted yet; vswitchd will remove them at its next start"
            );
        }
    }

    async fn remove(&self, old: OldPorts) {
        for (port, _) in &old.ports {
            self.wire_ends.forget(*port).await;
        }

        let is_abandoned = old.is_abandoned;
        let deletions = self.daemon.blocking(move |daemon| withdraw(daemon, &old)).await;

        // Concurrent deletions share the kernel's waiting time.
        let mut running = Vec::new();
        for deletion in deletions {
            let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned() else {
                tracing::debug!(
                    "waiting for the deletion of an interface, because {DELETIONS_MAX} others are running"
                );
                self.daemon.blocking(move |daemon| deletion.run(daemon)).await;
                continue;
            };

            let daemon = Arc::clone(&self.daemon);
            running.push(task::spawn_blocking(move || {
                deletion.run(&daemon);
                drop(permit);
            }));
        }

        if !is_abandoned {
            for deletion in running {
                deletion.await.expect("a deletion does not panic");
            }
        }
    }
}

impl Deletion {
    fn run(self, daemon: &Daemon) {
        match self {
            Deletion::Pairs(ports, taps) => {
                if let Some(Err(error)) = daemon.pairs().map(|pairs| pairs.remove_links(&ports)) {
                    report(ports[0], &error.into());
                }
                drop(taps);
            }
            Deletion::Tap(tap) => drop(tap),
        }
    }
}

/// Stops all forwarding from and to the ports, and returns what remains to be deleted.
fn withdraw(daemon: &Daemon, old: &OldPorts) -> Vec<Deletion> {
    let mut deletions = Vec::new();
    let mut pairs = Vec::new();
    let mut taps = Vec::new();
    for (port, name) in &old.ports {
        let detached = match daemon.dataplane.detach(*port) {
            Ok(None) => Ok(daemon.switch_ports.dead_taps.take(*port).map(Device::Tap)),
            detached => detached,
        };
        // Do this after detaching, or a worker could learn new entries from the port's frames.
        daemon.fdb.forget_port(*port);

        let has_dead_pair = || {
            matches!(detached, Ok(None)) && daemon.pairs().is_some_and(|pairs| pairs.pair(*port).is_some())
        };
        if daemon.veth_port(*port).is_some() || has_dead_pair() {
            pairs.push(*port);
            taps.extend(detached.ok().flatten());
            continue;
        }

        let released = match detached {
            Ok(Some(Device::Tap(tap))) if old.is_kept => {
                daemon.switch_ports.dead_taps.keep(*port, tap);
                Ok(())
            }
            Ok(Some(Device::Tap(tap))) => {
                let marked = tap.delete_on_close();
                deletions.push(Deletion::Tap(tap));
                marked.map_err(InterfaceError::from)
            }
            Ok(_) => Ok(()),
            Err(error) if old.is_kept => Err(error.into()),
            Err(error) => delete_held(old.namespace.as_ref().zip(name.as_deref()), *port, error),
        };
        if let Err(error) = released {
            report(*port, &error);
        }
    }

    let (Some(veth), Some(&first)) = (daemon.veth_ports(), pairs.first()) else { return deletions };
    if let Err(error) = veth.withdraw(&pairs, old.is_kept, &daemon.dataplane) {
        report(first, &error.into());
        // The interfaces may still carry frames, so their deletion cannot wait.
        if old.is_abandoned {
            Deletion::Pairs(pairs, taps).run(daemon);
            return deletions;
        }
    }

    if !old.is_kept {
        deletions.push(Deletion::Pairs(pairs, taps));
    } else if let Err(error) = pairs.iter().try_for_each(|port| veth.pairs().remove_tap(*port)) {
        report(first, &error.into());
    }
    deletions
}

/// Deletes a TAP by its name, if the workers have failed to release it. Otherwise returns the error of the workers.
fn delete_held(
    place: Option<(&NamespaceSource, &str)>,
    port: PortId,
    error: DetachError,
) -> Result<(), InterfaceError> {
    let (Some((source, name)), DetachError::Held { .. }) = (place, &error) else { return Err(error.into()) };
    let Ok(namespace) = source.open() else { return Err(error.into()) };

    tracing::warn!(%port, "removing the interface {name} anyway: {error}");
    netlink::delete_link(&namespace, name)?;
    Ok(())
}

fn report(port: PortId, error: &InterfaceError) {
    tracing::warn!(%error, %port, "cannot remove an interface; vswitchd will remove it at its next start");
}
