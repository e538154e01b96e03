//! Request history: the results of recent requests, so that a retried request is applied only once and gets its original result.
//!
//! # Size
//! The history holds at least the last [`FULL_MAX`] times `GENERATION` requests, and at most one generation more. When there is
//! one generation too many, the whole oldest generation is evicted.
//!
//! # Late retries
//! A retry may arrive after its first attempt has been evicted. Each request to the cluster's state therefore carries the value
//! that [`Requests::count`] had before its first attempt; the request can only have been applied after that point. If that point
//! is within the last [`Requests::REMEMBERED_MIN`] requests and the request is not in the history, it was never applied. An older
//! request might have been applied, so it is rejected.
//!
//! # Memory use
//! Each request stores its ID and result. A full generation is a sorted array that is shared between copies of the state. The
//! current generation is shared in parts.

use std::collections::VecDeque;
use std::sync::Arc;

use serde::{Deserialize, Serialize, Serializer};
use vswitch_proto::id::RequestId;

use super::Rejected;
use super::sharded::Sharded;

const FULL_MAX: usize = 8;

type Outcome<A> = Result<A, Box<Rejected>>;

/// Results of the requests in a full generation, sorted by request ID.
type Generation<A> = [(RequestId, Outcome<A>)];

/// History of recent requests and their results. `A` is the result of an accepted command, and `GENERATION` is the number of
/// requests per generation.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(bound = "A: Clone + Deserialize<'de>", try_from = "ReadRequests<A>")]
pub(super) struct Requests<A, const GENERATION: usize> {
    current: Sharded<RequestId, Outcome<A>>,
    full: VecDeque<Arc<Generation<A>>>,
    count: u64,
}

impl<A, const GENERATION: usize> Default for Requests<A, GENERATION> {
    fn default() -> Self {
        Requests::new()
    }
}

impl<A, const GENERATION: usize> Requests<A, GENERATION> {
    pub(super) const REMEMBERED_MIN: u64 = (FULL_MAX * GENERATION) as u64;

    pub(super) const fn new() -> Self {
        Requests { current: Sharded::new(), full: VecDeque::new(), count: 0 }
    }

    /// Returns the total number of requests so far, including evicted ones.
    pub(super) fn count(&self) -> u64 {
        self.count
    }

    /// Whether a request is so old that its result may have been evicted from the history. `asked_at` is the total request count
    /// at the time of the request's first attempt.
    pub(super) fn may_be_forgotten(&self, asked_at: u64) -> bool {
        self.count.saturating_sub(asked_at) > Self::REMEMBERED_MIN
    }
}

impl<A: Clone, const GENERATION: usize> Requests<A, GENERATION> {
    pub(super) fn get(&self, id: &RequestId) -> Option<Result<&A, &Rejected>> {
        let found = self.current.get(id).or_else(|| self.find_in_full(id))?;
        Some(found.as_ref().map_err(|rejected| &**rejected))
    }

    fn find_in_full(&self, id: &RequestId) -> Option<&Outcome<A>> {
        // Search the newest generation first, because most retries come soon after the first attempt.
        self.full.iter().rev().find_map(|generation| {
            let at = generation.binary_search_by_key(id, |(id, _)| *id).ok()?;
            Some(&generation[at].1)
        })
    }

    pub(super) fn contains(&self, id: &RequestId) -> bool {
        self.get(id).is_some()
    }

    pub(super) fn put(&mut self, id: RequestId, outcome: Result<A, Rejected>) {
        self.current.insert(id, outcome.map_err(Box::new));
        self.count += 1;
        if self.current.len() < GENERATION {
            return;
        }

        let current = std::mem::take(&mut self.current);
        self.full.push_back(current.iter().map(|(id, outcome)| (*id, outcome.clone())).collect());
        if self.full.len() > FULL_MAX {
            self.full.pop_front();
        }
    }
}

impl<A: Clone + Serialize, const GENERATION: usize> Serialize for Requests<A, GENERATION> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let current: Vec<_> = self.current.iter().collect();
        (current, &self.full, self.count).serialize(serializer)
    }
}

/// Serialized form of the request history, before validation.
#[derive(Deserialize)]
struct ReadRequests<A> {
    current: Vec<(RequestId, Outcome<A>)>,
    full: Vec<Vec<(RequestId, Outcome<A>)>>,
    count: u64,
}

fn has_ascending_ids<A>(generation: &Generation<A>) -> bool {
    generation.is_sorted_by(|(a, _), (b, _)| a < b)
}

impl<A: Clone, const GENERATION: usize> TryFrom<ReadRequests<A>> for Requests<A, GENERATION> {
    type Error = &'static str;

    fn try_from(read: ReadRequests<A>) -> Result<Self, &'static str> {
        let ReadRequests { current, full, count } = read;
        if current.len() >= GENERATION
            || !has_ascending_ids(&current)
            || full.len() > FULL_MAX
            || !full.iter().all(|generation| generation.len() == GENERATION && has_ascending_ids(generation))
        {
            return Err("invalid request history");
        }

        let remembered = current.len() + full.len() * GENERATION;
        if count < remembered as u64 {
            return Err("the request history has more entries than its request count");
        }

        let mut requests = Requests { count, ..Requests::new() };
        for (id, outcome) in current {
            requests.current.insert(id, outcome);
        }
        requests.full = full.into_iter().map(Arc::from).collect();
        Ok(requests)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    type Few = Requests<u32, 4>;

    fn id(first: u8, number: u32) -> RequestId {
        let mut id = [first; 16];
        id[12..].copy_from_slice(&number.to_be_bytes());
        RequestId(id)
    }

    fn refused() -> Result<u32, Rejected> {
        Err(Rejected::IdTaken("x".into()))
    }

    proptest! {
        #[test]
        fn the_last_requests_are_remembered(firsts in prop::collection::vec(any::<u8>(), 0..120)) {
            let mut requests = Few::new();
            let mut all = Vec::new();
            for (number, first) in firsts.into_iter().enumerate() {
                let number = number as u32;
                let outcome = if number.is_multiple_of(3) { refused() } else { Ok(number) };
                requests.put(id(first, number), outcome.clone());
                all.push((id(first, number), outcome));
                prop_assert_eq!(requests.count(), all.len() as u64);
                let certain = all.len().saturating_sub(Few::REMEMBERED_MIN as usize);
                for (id, outcome) in &all[certain..] {
                    prop_assert_eq!(requests.get(id), Some(outcome.as_ref()));
                    prop_assert!(requests.contains(id));
                }
                let gone = all.len().saturating_sub(Few::REMEMBERED_MIN as usize + 4);
                prop_assert!(all[..gone].iter().all(|(id, _)| !requests.contains(id)));
                for (asked_at, (id, _)) in all.iter().enumerate() {
                    prop_assert!(requests.contains(id) || requests.may_be_forgotten(asked_at as u64));
                }
                prop_assert_eq!(requests.get(&self::id(first, u32::MAX)), None);
            }
            let bytes = postcard::to_vec(&requests).unwrap();
            let read: Few = postcard::from_bytes(&bytes).unwrap();
            prop_assert_eq!(&read, &requests);
            prop_assert_eq!(postcard::to_vec(&read).unwrap(), bytes);
        }
    }

    #[test]
    fn impossible_memories_of_requests_are_refused() {
        let full =
            |first: u8| -> Vec<(RequestId, Outcome<u32>)> { (0..4).map(|n| (id(first, n), Ok(n))).collect() };
        let read = |current: Vec<_>, full: Vec<Vec<_>>, count: u64| {
            let bytes = postcard::to_vec(&(current, full, count)).unwrap();
            postcard::from_bytes::<Few>(&bytes)
        };
        type PairList = Vec<(RequestId, Outcome<u32>)>;
        let (none, no_full) = (PairList::new, Vec::<PairList>::new);
        assert_eq!(read(none(), vec![full(1)], 4).unwrap().count(), 4);
        assert!(read(none(), vec![full(1)], 3).is_err(), "more than there were");
        assert!(read(full(1), no_full(), 4).is_err(), "a full one that counts as the current");
        assert!(read(none(), vec![full(1)[1..].to_vec()], 9).is_err(), "one that is not full");
        assert!(read(none(), vec![full(1); FULL_MAX + 1], 99).is_err(), "too many");
        assert!(read(full(1)[..2].iter().rev().cloned().collect(), no_full(), 9).is_err(), "out of order");
        assert!(read(vec![full(1)[0].clone(), full(1)[0].clone()], no_full(), 9).is_err(), "twice");
    }
}
