//! The way in for every change, whichever client, runtime or task asks for it.
//!
//! A change is one function, in the folder of its noun, that is read from top to bottom:
//!
//! 1. It is given a [`Change`]. A request that a client may send again gets one from [`Control::once`], which answers it as the
//!    first time, before any name is looked up.
//! 2. Names become ids, and in networks of the cluster, addresses are [leased](Change::lease). This may wait for the cluster,
//!    and delays no other change.
//! 3. The rest is given to [`in_turn`], which waits until the client may have one more change under way, and for earlier
//!    changes of the same [`Subject`]. The change goes on if the client leaves. If it fails, its leases are released.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use vswitch_proto::api::{Created, Error, ErrorKind, Pruned, Warned};
use vswitch_proto::command::{Addresses, Attachment, NewEndpoint, Reserve};
use vswitch_proto::id::{ContainerId, EndpointId, MacAddr, Name, NetworkId, RequestId};

use super::Control;
use super::leases::{self, Held, settle_soon};
use super::order::{Ordered, Subject};
use crate::host::allocator::Allocator;
use crate::host::drivers::DriverError;
use crate::shared::{cluster_failed, error, find_network, random_bytes, random_request_id, rejected};
use vswitch_state::{Applied, LookupError};

/// Time that a request waits for the cluster to say whether a network that is not known here exists.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// A change before its turn, and what it has acquired.
pub struct Change<'a> {
    pub control: &'a Control,
    /// Identifies the command that makes the request true. Commands before and after it have random ids.
    pub id: RequestId,
    /// Lets the same request, sent again, wait until the change is made. `None` for a request that is sent once.
    once: Option<Ordered>,
    /// Endpoints whose addresses were leased for the change.
    endpoints: BTreeMap<NetworkId, NewEndpoint>,
    /// Keeps these leases until the change is made. Without it they would be released, since no endpoint has them yet.
    held: Vec<Held>,
    /// Addresses that the drivers of other programs have assigned for the change.
    assigned: Vec<Assigned>,
}

/// A change in its turn: no other one with the same subject is under way.
pub struct Turn {
    pub control: Control,
    /// Identifies the command that makes the request true. Commands before and after it have random ids.
    pub id: RequestId,
    /// Endpoints whose addresses were leased for the change.
    endpoints: BTreeMap<NetworkId, NewEndpoint>,
}

/// Answer to a request that may be sent again.
pub trait Reply: Sized {
    /// Answer to a repeated request, from the result of the first one's command. `None` if no such request has that result.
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

/// Each removal is a command with an id of its own, so a repeated request removes what is left.
impl Reply for Pruned {
    fn again(_: &Applied) -> Option<Pruned> {
        None
    }
}

impl Control {
    /// Makes a change that a client may ask for twice. A request with the `id` of an earlier one waits for that, and gets its
    /// answer.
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
        let other = || {
            let message = "another request had this Idempotency-Key: send this one with a key of its own";
            error(ErrorKind::Conflict, message)
        };
        match state.outcome(&id) {
            None => make(Change { id, once: Some(once), ..change }).await,
            Some(Ok(applied)) => T::again(applied).ok_or_else(other),
            Some(Err(reason)) => Err(rejected(reason)),
        }
    }

    /// Finds a network. One that another node may have made a moment ago is waited for, for a while.
    pub async fn find_network(&self, reference: &str) -> Result<NetworkId, Error> {
        let seen = self.snapshot();
        let is_known = !matches!(seen.view().find_network(reference), Err(LookupError::NoNetwork(_)));
        let cluster = &self.daemon.cluster;
        if !is_known && cluster.node().is_some() {
            // Without an answer the network stays unknown.
            _ = tokio::time::timeout(CATCH_UP_TIMEOUT, cluster.linearizable_read()).await;
        }
        find_network(self.snapshot().view(), reference).map(|network| network.id)
    }
}

/// Makes a change, in its turn, and returns the answer.
pub async fn in_turn<T, F>(
    change: Change<'_>,
    subject: Option<Subject>,
    make: impl FnOnce(Turn) -> F + Send + 'static,
) -> Result<T, Error>
where
    T: Send + 'static,
    F: Future<Output = Result<T, Error>> + Send + 'static,
{
    let control = change.control;
    let has_leases = !change.endpoints.is_empty();
    let container = if let Some(Subject::Container(id)) = subject { Some(id) } else { None };
    let made = in_task(change, subject, make).await;
    // A new lease lacks the implicit aliases, which should resolve as soon as the request is answered.
    let has_implicit_aliases = || {
        let state = control.state();
        container.and_then(|id| state.container(&id)).is_some_and(|c| c.implicit_aliases().next().is_some())
    };
    if has_leases && (made.is_err() || has_implicit_aliases()) {
        settle_soon(control).await;
    }
    made
}

/// Makes a change in a task of its own, which goes on without the client.
async fn in_task<T, F>(
    change: Change<'_>,
    subject: Option<Subject>,
    make: impl FnOnce(Turn) -> F + Send + 'static,
) -> Result<T, Error>
where
    T: Send + 'static,
    F: Future<Output = Result<T, Error>> + Send + 'static,
{
    let Change { control, id, once, endpoints, held, assigned } = change;
    let waiting = control.order.wait();
    let mut under_way = Vec::new();
    for places in &control.places {
        under_way.push(Arc::clone(places).acquire_owned().await.map_err(|_| stopping())?);
    }
    drop(waiting);
    let turn = Turn { control: control.clone(), id, endpoints };
    let task = tokio::spawn(async move {
        // These are kept until the change is made, and then dropped, the last one first.
        let _under_way = (once, under_way);
        let _ordered = match subject {
            Some(subject) => Some(turn.control.order.turn(subject).await),
            None => None,
        };
        let _acquired = (held, assigned);
        make(turn).await
    });
    task.await.unwrap_or_else(|ended| Err(if ended.is_panic() { panicked() } else { stopping() }))
}

fn panicked() -> Error {
    error(
        ErrorKind::Failed,
        "vswitchd has a defect and could not finish this change; its log has the details",
    )
}

fn stopping() -> Error {
    error(ErrorKind::Failed, "vswitchd is stopping; try again when it is back")
}

impl<'a> Change<'a> {
    /// A change whose request is sent once.
    pub fn new(control: &'a Control) -> Change<'a> {
        Change {
            control,
            id: random_request_id(),
            once: None,
            endpoints: BTreeMap::new(),
            held: Vec::new(),
            assigned: Vec::new(),
        }
    }

    /// Has the driver of another program assign an address: this one, or any. `mac` is for drivers that require it.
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

    /// Leases the addresses that an attachment to a network of the cluster asks for: those of `before`, if they fit and
    /// are still free.
    pub async fn lease(
        &mut self,
        container: ContainerId,
        name: &Name,
        wanted: &Attachment,
        before: Option<Addresses>,
    ) -> Result<(), Error> {
        let fits = |before: &Addresses| {
            wanted.ipv4.is_none_or(|ip| before.ipv4 == Some(ip))
                && wanted.ipv6.is_none_or(|ip| before.ipv6 == Some(ip))
                && wanted.mac.is_none_or(|mac| before.mac == mac)
        };
        if let Some(Addresses { mac, ipv4, ipv6 }) = before.filter(fits) {
            let again = Attachment { ipv4, ipv6, mac: Some(mac), ..wanted.clone() };
            match self.reserve(container, name, again).await {
                Err(taken) if taken.kind == ErrorKind::Conflict => {}
                leased => return leased,
            }
        }
        self.reserve(container, name, wanted.clone()).await
    }

    async fn reserve(
        &mut self,
        container: ContainerId,
        name: &Name,
        attachment: Attachment,
    ) -> Result<(), Error> {
        let endpoint = EndpointId(random_bytes());
        self.held.push(self.control.leases.hold(endpoint));
        let network = attachment.network;
        let request =
            Reserve { endpoint, container, container_name: name.clone(), attachment: attachment.shared() };
        let addresses = leases::reserve(self.control, request).await.map_err(cluster_failed)?;
        self.endpoints.insert(network, NewEndpoint { id: endpoint, lease: Some(addresses) });
        Ok(())
    }
}

impl Turn {
    /// Endpoint for an attachment to a network: the leased one, or a new one without addresses yet.
    pub fn endpoint(&self, network: &NetworkId) -> NewEndpoint {
        let leased = self.endpoints.get(network).copied();
        leased.unwrap_or_else(|| EndpointId(random_bytes()).into())
    }

    /// Faults that keep other nodes out of reach, if the request gives a container an interface in an overlay network.
    /// Containers of this node reach each other all the same, and the tunnels are retried, so they are not an error.
    pub fn warnings(&self) -> Vec<String> {
        if self.endpoints.is_empty() { Vec::new() } else { self.control.daemon.problems.of_overlays() }
    }
}

/// Address that the driver of another program has assigned for a request. It is given back on drop if the request's command was
/// not applied. Once the command is applied, the address belongs to the state, and the plan gives it back.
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
            tokio::spawn(async move {
                if let Err(error) = allocator.release(&[address]).await {
                    tracing::warn!(%error, "a driver was not told that an address is free");
                }
            });
        }
    }
}
