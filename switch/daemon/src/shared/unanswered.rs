//! Remembers requests to create an overlay network that got no reply from the cluster. Such a request may still take effect. If
//! the client retries, the original request is reused, so the client learns its outcome.

use std::collections::VecDeque;
use std::sync::Mutex;

use vswitch_proto::api::NetworkCreate;
use vswitch_proto::command::CreateNetwork;
use vswitch_proto::id::RequestId;
use vswitch_state::shared::{Shared, SharedApplied};
use vswitch_sys::lock;

/// Maximum number of requests remembered. The oldest is evicted first.
const UNANSWERED_MAX: usize = 64;

#[derive(Debug, Clone)]
pub struct Asked {
    pub request: NetworkCreate,
    pub id: RequestId,
    pub command: CreateNetwork,
}

#[derive(Debug, Default)]
pub struct Unanswered(Mutex<VecDeque<Asked>>);

/// Guard for a request in progress. If it is dropped before the reply, for example because the client disconnected, the request
/// is remembered.
#[derive(Debug)]
pub struct InProgress<'a> {
    unanswered: &'a Unanswered,
    asked: Option<Asked>,
}

impl Unanswered {
    pub fn begin(&self, asked: Asked) -> InProgress<'_> {
        InProgress { unanswered: self, asked: Some(asked) }
    }

    /// Removes and returns the unanswered request that is identical to `request`, if there is one. Returns `None` if the cluster
    /// rejected that request, or if the network that it created has since been removed.
    pub fn take(&self, request: &NetworkCreate, state: &Shared) -> Option<Asked> {
        let mut all = lock(&self.0);
        let at = all.iter().position(|asked| asked.request == *request)?;
        let asked = all.remove(at)?;
        match state.outcome(&asked.id) {
            Some(Ok(SharedApplied::NetworkCreated { network })) => state.network(network).map(|_| asked),
            Some(_) => None,
            None => Some(asked),
        }
    }
}

impl InProgress<'_> {
    /// Marks the request as answered by the cluster.
    pub fn end(mut self) {
        self.asked = None;
    }
}

impl Drop for InProgress<'_> {
    fn drop(&mut self) {
        let Some(asked) = self.asked.take() else { return };
        let mut all = lock(&self.unanswered.0);
        if all.len() == UNANSWERED_MAX {
            all.pop_front();
        }
        all.push_back(asked);
    }
}

#[cfg(test)]
mod tests {
    use vswitch_proto::command::SharedChange;
    use vswitch_proto::id::{NetworkId, NodeId};
    use vswitch_state::shared::testing::{Fleet, overlay};

    use super::*;

    #[test]
    fn the_same_request_again_is_for_the_same_network_until_that_is_gone() {
        let (mut fleet, unanswered) = (Fleet::new(1), Unanswered::default());
        let request = NetworkCreate::named("blue".parse().unwrap());
        let command = overlay(NetworkId([7; 32]), "blue");
        let envelope = fleet.envelope(NodeId(1), SharedChange::CreateNetwork(command.clone()));
        let asked = Asked { request: request.clone(), id: envelope.request_id, command };
        let again = |fleet: &Fleet, request| unanswered.take(request, &fleet.shared).map(|asked| asked.id);

        let first = unanswered.begin(asked.clone());
        assert_eq!(again(&fleet, &request), None, "the first one is still under way");
        drop(first);
        let other = NetworkCreate { internal: true, ..request.clone() };
        assert_eq!(again(&fleet, &other), None);
        assert_eq!(again(&fleet, &request), Some(asked.id));
        assert_eq!(again(&fleet, &request), None, "once");

        drop(unanswered.begin(asked.clone()));
        fleet.shared.apply(&envelope).unwrap();
        assert_eq!(again(&fleet, &request), Some(asked.id), "it took effect since");
        drop(unanswered.begin(asked.clone()));
        fleet.apply(NodeId(1), SharedChange::RemoveNetwork { network: NetworkId([7; 32]) }).unwrap();
        assert_eq!(again(&fleet, &request), None);
        unanswered.begin(asked).end();
        assert_eq!(again(&Fleet::new(1), &request), None);
    }
}
