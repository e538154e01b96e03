//! The entry point for every change, whether a client, a container runtime or a background task requests it.
//!
//! Each change is a single function in the module of the object that it affects. It follows these steps:
//!
//! 1. It receives a [`Change`]. A request that the client may retry gets one from [`Control::once`], which replays the original
//!    response to a retry before any name is looked up.
//! 2. It resolves names to IDs and [leases](Change::lease) addresses in overlay networks. This may wait for the cluster, but
//!    blocks no other change, except another start of the same container.
//! 3. It passes the remaining work to [`in_turn`]. That waits until the client is below its limit of concurrent changes, and
//!    until earlier changes with the same [`Subject`] have finished. The change continues if the client disconnects. If it fails,
//!    its leases are released.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use vswitch_proto::api::{Created, Error, ErrorKind, Pruned, Warned};
use vswitch_proto::command::{Addresses, Attachment, NewEndpoint, Reserve};
use vswitch_proto::id::{ContainerId, EndpointId, MacAddr, Name, NetworkId, RequestId};
use vswitch_state::allocator::{self, Held};

use super::Control;
use super::leases::settle_soon;
use super::order::{Ordered, Subject};
use crate::host::drivers::DriverError;
use crate::host::drivers::ipam::Allocator;
use crate::host::lan::ChosenAddress;
use crate::shared::{error, find_network, random_bytes, random_request_id, rejected};
use vswitch_state::{Applied, LookupError};
use vswitch_sys::task;

/// Timeout for catching up with the cluster when a request names a network that this node does not know.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// A requested state change that has not started running yet, with the leases and addresses acquired for it so far.
pub struct Change<'a> {
    pub control: &'a Control,
    /// Request ID for the change's main command. Any additional commands get random IDs.
    pub id: RequestId,
    /// Endpoints that this change will create in overlay networks, with the addresses already leased from the cluster.
    endpoints: BTreeMap<NetworkId, NewEndpoint>,
    /// Guards that keep the change's address leases from being released before their endpoints exist.
    held: Vec<Held>,
    /// Addresses that third-party IPAM drivers have assigned for the change.
    assigned: Vec<Assigned>,
    /// Addresses on a LAN that were chosen for the change.
    pub chosen: Vec<ChosenAddress>,
    /// Locks that were taken before the change's turn, such as the one that blocks a retry of the same request. They must be
    /// dropped last, so that the next change finds the addresses free.
    locks: Vec<Ordered>,
}

/// A change that is running exclusively: no other change with the same subject is in progress.
pub struct Turn {
    pub control: Control,
    /// Request ID for the change's main command. Any additional commands get random IDs.
    pub id: RequestId,
    /// Endpoints that this change will create in overlay networks, with the addresses already leased from the cluster.
    endpoints: BTreeMap<NetworkId, NewEndpoint>,
}

/// The response to a request that the client may retry.
pub trait Reply: Sized {
    /// Builds the response to a retried request from the result of the original command. Returns `None` if the result belongs to
    /// a different kind of request.
    fn again(applied: &Applied) -> Option<Self>;
}

impl Reply for () {
    fn again(_: &Applied) -> Option<()> {
        Some(())
    }
}

impl Reply for Warned {
    fn again(_: &Applied) -> Option<Warned> {
        Some(Warned::default())
    }
}

impl Reply for Created {
    fn again(applied: &Applied) -> Option<Created> {
        let id = match applied {
            Applied::NetworkCreated { network } => network.to_string(),
            Applied::ContainerCreated { container } => container.to_string(),
            _ => return None,
        };
        Some(Created { id, warnings: Vec::new() })
    }
}

/// A retried prune request runs again and removes whatever remains. Its response cannot be replayed, because each removal is a
/// separate command with its own ID.
impl Reply for Pruned {
    fn again(_: &Applied) -> Option<Pruned> {
        None
    }
}

impl Control {
    /// Runs a change idempotently. A request with the same `id` as an earlier one waits for that request and gets the same
    /// response.
    pub async fn once<'a, T: Reply, F>(
        &'a self,
        id: Option<RequestId>,
        make: impl FnOnce(Change<'a>) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let change = Change::new(self);
        let Some(id) = id else { return make(change).await };

        let once = self.order.turn(Subject::Request(id)).await;
        let state = self.state();

        match state.outcome(&id) {
            None => make(Change { id, locks: vec![once], ..change }).await,
            Some(Ok(applied)) => T::again(applied).ok_or_else(key_reused),
            Some(Err(reason)) => Err(rejected(reason)),
        }
    }

    /// Looks up a network. If it is unknown, this node first catches up with the cluster, in case another node has just created
    /// it.
    pub async fn find_network(&self, reference: &str) -> Result<NetworkId, Error> {
        let seen = self.snapshot();
        let is_known = !matches!(seen.view().find_network(reference), Err(LookupError::NoNetwork(_)));
        let cluster = &self.daemon.cluster;
        if !is_known && cluster.node().is_some() {
            // If the cluster does not reply, the lookup below fails.
            _ = tokio::time::timeout(CATCH_UP_TIMEOUT, cluster.linearizable_read()).await;
        }

        let found = find_network(self.snapshot().view(), reference).map(|network| network.id);
        found.map_err(|failure| {
            if !is_known && let Some(damage) = cluster.damage() {
                return Error { message: format!("{}; {damage}", failure.message), ..failure };
            }
            failure
        })
    }
}

/// Runs a change after all earlier changes with the same `subject` have finished, and returns its result.
pub fn in_turn<T, F>(
    change: Change<'_>,
    subject: Option<Subject>,
    make: impl FnOnce(Turn) -> F + Send + 'static,
) -> impl Future<Output = Result<T, Error>>
where
    T: Send + 'static,
    F: Future<Output = Result<T, Error>> + Send + 'static,
{
    run_and_settle(change, subject, Box::new(|turn| task::boxed(make(turn))))
}

/// The work of a change. It is boxed so that the functions below are not compiled again for each kind of change.
type Work<T> = Box<dyn FnOnce(Turn) -> task::BoxFuture<Result<T, Error>> + Send>;

async fn run_and_settle<T: Send + 'static>(
    change: Change<'_>,
    subject: Option<Subject>,
    make: Work<T>,
) -> Result<T, Error> {
    let control = change.control;
    let has_leases = !change.endpoints.is_empty();
    let made = in_task(change, subject, make).await;

    // A new lease does not include the container's implicit aliases, such as its hostname. Add them before responding, so that
    // they resolve immediately.
    if has_leases && (made.is_err() || has_implicit_aliases(control, subject)) {
        settle_soon(control).await;
    }
    made
}

fn has_implicit_aliases(control: &Control, subject: Option<Subject>) -> bool {
    let Some(Subject::Container(id)) = subject else { return false };
    control.state().container(&id).is_some_and(|container| container.implicit_aliases().next().is_some())
}

/// Runs a change in its own task, which continues if the client disconnects.
async fn in_task<T: Send + 'static>(
    change: Change<'_>,
    subject: Option<Subject>,
    make: Work<T>,
) -> Result<T, Error> {
    let Change { control, id, endpoints, held, assigned, chosen, locks } = change;
    let waiting = control.order.wait();
    let mut in_progress = Vec::new();
    for permits in &control.permits {
        in_progress.push(Arc::clone(permits).acquire_owned().await.map_err(|_| stopping())?);
    }
    drop(waiting);

    let turn = Turn { control: control.clone(), id, endpoints };
    let work = task::boxed(async move {
        // These guards are held until the change has finished, and are then dropped in reverse order.
        let _in_progress = (locks, in_progress);
        let _ordered = match subject {
            Some(subject) => Some(turn.control.order.turn(subject).await),
            None => None,
        };

        let _acquired = (held, assigned, chosen);
        make(turn).await
    });

    task::run(work).await.unwrap_or_else(|ended| Err(if ended.is_panic() { panicked() } else { stopping() }))
}

fn key_reused() -> Error {
    let message = "this Idempotency-Key was already used for a different request: use a new key";
    error(ErrorKind::Conflict, message)
}

fn panicked() -> Error {
    error(
        ErrorKind::Failed,
        "an internal error kept vswitchd from finishing this change; see its log for details",
    )
}

fn stopping() -> Error {
    error(ErrorKind::Failed, "vswitchd is stopping; try again when it is back")
}

impl<'a> Change<'a> {
    /// Creates a change for a request that cannot be retried.
    pub fn new(control: &'a Control) -> Change<'a> {
        Change {
            control,
            id: random_request_id(),
            endpoints: BTreeMap::new(),
            held: Vec::new(),
            assigned: Vec::new(),
            chosen: Vec::new(),
            locks: Vec::new(),
        }
    }

    /// Waits for earlier changes with this subject, and blocks later ones until this change has finished.
    pub async fn lock(&mut self, subject: Subject) {
        self.locks.push(self.control.order.turn(subject).await);
    }

    /// Requests the address `wanted`, or any free address, from a third-party IPAM driver. `mac` is for drivers that require it.
    pub async fn assign(
        &mut self,
        allocator: &Allocator,
        wanted: Option<IpAddr>,
        ipv6: bool,
        mac: Option<MacAddr>,
    ) -> Result<IpAddr, DriverError> {
        let address = allocator.request(wanted, ipv6, mac).await?;
        let control = self.control.clone();
        let allocator = allocator.clone();
        self.assigned.push(Assigned { control, request: self.id, allocator, address });
        Ok(address)
    }

    /// Leases addresses for an attachment to an overlay network. `before` holds the container's previous addresses, which are
    /// reused if they match the request and are still free.
    pub async fn lease(
        &mut self,
        container: ContainerId,
        name: &Name,
        wanted: &Attachment,
        before: Option<Addresses>,
    ) -> Result<(), Error> {
        let endpoint = EndpointId(random_bytes());
        let request = Reserve {
            endpoint,
            container,
            container_name: name.clone(),
            attachment: wanted.clone().shared(),
            is_fixed: wanted.names_address(),
        };

        let before = before.filter(|before| matches_request(before, wanted));
        let (held, addresses) =
            allocator::obtain(self.control, request, before, allocator::Requester::KnownContainer).await?;

        self.endpoints.insert(wanted.network, NewEndpoint { id: held.endpoint, lease: Some(addresses) });
        self.held.push(held);
        Ok(())
    }
}

/// Returns whether these addresses include each IP address and the MAC address that `wanted` asks for.
fn matches_request(addresses: &Addresses, wanted: &Attachment) -> bool {
    addresses.satisfies(wanted) && wanted.mac.is_none_or(|mac| addresses.mac == mac)
}

impl Turn {
    /// Returns the endpoint that this change should create in `network`. If addresses were leased in that network, the endpoint
    /// has those addresses. Otherwise it has a random ID and no addresses yet.
    pub fn endpoint(&self, network: &NetworkId) -> NewEndpoint {
        let leased = self.endpoints.get(network).copied();
        leased.unwrap_or_else(|| EndpointId(random_bytes()).into())
    }

    /// Returns warnings about faults that make other nodes unreachable, if the change connects a container to an overlay network.
    /// These faults do not fail the change, because local containers can still reach each other and the daemon keeps trying to
    /// open the tunnels.
    pub fn warnings(&self) -> Vec<String> {
        if self.endpoints.is_empty() { Vec::new() } else { self.control.daemon.problems.of_overlays() }
    }
}

/// An address that a third-party IPAM driver has assigned for a request. Dropping this value releases the address, unless the
/// request's command was applied. In that case, the address is released when its attachment is removed.
struct Assigned {
    control: Control,
    request: RequestId,
    allocator: Allocator,
    address: IpAddr,
}

impl Drop for Assigned {
    fn drop(&mut self) {
        let is_applied = self.control.state().outcome(&self.request).is_some_and(|outcome| outcome.is_ok());
        if !is_applied {
            let allocator = self.allocator.clone();
            let address = self.address;
            task::spawn(async move {
                if let Err(error) = allocator.release(&[address]).await {
                    tracing::warn!(%error, "cannot release an address to its IPAM driver");
                }
            });
        }
    }
}
