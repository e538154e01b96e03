//! Tracks endpoints whose aliases could not be fetched from Docker Engine yet.
#![forbid(unsafe_code)]

use std::collections::BTreeMap;

use vswitch_proto::id::EndpointId;

use super::engine::EngineInventory;

/// Maximum number of attempts to fetch an endpoint's aliases from Docker Engine. After that, the failure is considered permanent.
const ATTEMPTS_MAX: u8 = 5;

/// Counts the failed alias requests for each endpoint.
#[derive(Debug, Default)]
pub struct AliasRetries(BTreeMap<EndpointId, u8>);

impl AliasRetries {
    pub fn is_due(&self, endpoint: &EndpointId) -> bool {
        self.0.get(endpoint).is_some_and(|attempts| *attempts < ATTEMPTS_MAX)
    }

    pub fn has_failed(&self, endpoint: &EndpointId) -> bool {
        self.0.contains_key(endpoint)
    }

    /// Counts one failed attempt for each endpoint whose aliases could not be fetched during the latest listing of Docker's
    /// containers (`inventory`). Returns the endpoints whose count has just reached `ATTEMPTS_MAX`.
    pub fn follow(&mut self, inventory: &EngineInventory) -> Vec<EndpointId> {
        self.0.retain(|endpoint, attempts| {
            let is_given_up = *attempts >= ATTEMPTS_MAX;
            inventory.endpoints.contains_key(endpoint)
                && (is_given_up || inventory.unanswered.contains(endpoint))
        });
        let mut given_up = Vec::new();
        for endpoint in &inventory.unanswered {
            let attempts = self.0.entry(*endpoint).or_default();
            *attempts = attempts.saturating_add(1);
            if *attempts == ATTEMPTS_MAX {
                given_up.push(*endpoint);
            }
        }
        given_up
    }
}

#[cfg(test)]
mod tests {
    use vswitch_proto::id::ContainerId;

    use super::super::engine::EngineEndpoint;
    use super::*;

    const ONE: EndpointId = EndpointId([1; 32]);
    const TWO: EndpointId = EndpointId([2; 32]);

    /// Returns an inventory with both test endpoints, in which the alias requests for `unanswered` failed.
    fn inventory(unanswered: &[EndpointId]) -> EngineInventory {
        let endpoint = EngineEndpoint {
            fixed: Vec::new(),
            container: ContainerId([7; 32]),
            name: None,
            aliases: None,
            addresses: Vec::new(),
            cluster_ports: Vec::new(),
        };
        EngineInventory {
            endpoints: [ONE, TWO].map(|id| (id, endpoint.clone())).into(),
            unanswered: unanswered.iter().copied().collect(),
            ..EngineInventory::default()
        }
    }

    #[test]
    fn an_answer_ends_the_retries() {
        let mut unanswered = AliasRetries::default();
        assert!(!unanswered.is_due(&ONE), "no engine was asked");
        assert_eq!(unanswered.follow(&inventory(&[ONE])), []);
        assert!(unanswered.is_due(&ONE) && !unanswered.is_due(&TWO));
        assert_eq!(unanswered.follow(&inventory(&[])), []);
        assert!(!unanswered.is_due(&ONE));
    }

    #[test]
    fn aliases_are_asked_for_a_few_times_only() {
        let mut unanswered = AliasRetries::default();
        let rounds: Vec<Vec<EndpointId>> =
            (0..ATTEMPTS_MAX).map(|_| unanswered.follow(&inventory(&[ONE]))).collect();
        assert_eq!(rounds.concat(), [ONE], "told once");
        assert_eq!(rounds.last(), Some(&vec![ONE]));
        assert!(!unanswered.is_due(&ONE));
        // Its aliases were not requested this time, and it is still not retried.
        unanswered.follow(&inventory(&[]));
        assert!(!unanswered.is_due(&ONE));
        // The entry is kept until the endpoint is removed.
        unanswered.follow(&EngineInventory::default());
        assert_eq!(unanswered.follow(&inventory(&[ONE])), []);
        assert!(unanswered.is_due(&ONE));
    }
}
