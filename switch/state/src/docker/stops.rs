//! Finds the free address that a starting Docker container had before, in single-host and in shared networks.
//!
//! Docker 29 sends the container's name with its request for an address. For an unknown name or an older engine, the address must be
//! guessed from the time of its release, and from whether its container still exists. The evidence for that guess is kept only
//! in memory.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use vswitch_proto::id::{ContainerId, Name, NetworkId};

/// Maximum time between two stops that count as one joint stop. `docker stop` takes up to ten seconds.
const GAP_MAX: Duration = Duration::from_secs(15);

/// Maximum time between the first and the last stop of a joint stop.
const JOINT_STOP_MAX: Duration = Duration::from_secs(60);

/// Maximum number of remembered pairs of a name and an address. Short-lived containers often have random names.
const USERS_MAX: usize = 4096;

/// The stops of Docker containers whose addresses are still free. `K` identifies an address.
pub struct Stops<K> {
    released: BTreeMap<K, Stop>,
    /// The times of the first and the last stop of the latest joint stop in each network.
    latest: BTreeMap<NetworkId, (Duration, Duration)>,
    /// The addresses that container names have had, with the latest first. An entry remains when another container gets the address.
    users: VecDeque<(Name, K)>,
}

struct Stop {
    /// The time at which the joint stop began.
    at: Duration,
    /// The container, if Docker had identified it.
    container: Option<ContainerId>,
    is_removed: bool,
}

/// The sort key of a free address. The address with the smallest key is assigned first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Preference {
    /// A container that restarts alone is the one that stopped last.
    stopped_at: Reverse<Option<Duration>>,
    is_removed: bool,
    /// As on Docker's bridge, containers keep their addresses if they start in their original order.
    address: IpAddr,
}

impl<K> Default for Stops<K> {
    fn default() -> Stops<K> {
        Stops { released: BTreeMap::new(), latest: BTreeMap::new(), users: VecDeque::new() }
    }
}

impl<K: Ord> Stops<K> {
    /// Records that a container has released an address.
    pub fn insert(&mut self, key: K, network: NetworkId, container: Option<ContainerId>, now: Duration) {
        self.latest.retain(|_, (first, last)| now <= (*last + GAP_MAX).min(*first + JOINT_STOP_MAX));
        let (first, last) = self.latest.entry(network).or_insert((now, now));
        *last = now;

        self.released.insert(key, Stop { at: *first, container, is_removed: false });
    }

    pub fn remove(&mut self, key: &K) {
        self.released.remove(key);
    }

    pub fn retain(&mut self, is_kept: impl Fn(&K) -> bool) {
        self.released.retain(|key, _| is_kept(key));
        self.users.retain(|(_, key)| is_kept(key));
    }

    /// Records that the container with this name has an address.
    pub fn note_user(&mut self, key: K, name: Name) {
        let user = (name, key);
        self.users.retain(|other| *other != user);
        self.users.push_front(user);
        self.users.truncate(USERS_MAX);
    }

    /// Records the last users of addresses, as known from another source. Addresses that already have a user are skipped.
    pub(crate) fn note_earlier_users<'a>(&mut self, earlier: impl Iterator<Item = (K, &'a Name)>) {
        let known: BTreeSet<&K> = self.users.iter().map(|(_, key)| key).collect();
        let unknown = earlier.filter(|(key, _)| !known.contains(key));
        let added: Vec<_> = unknown.map(|(key, name)| (name.clone(), key)).collect();

        self.users.extend(added);
        self.users.truncate(USERS_MAX);
    }

    /// Returns the addresses that a name should leave to others: the latest address of each other name in the network, unless it is
    /// also this name's latest. If the name took one of them, that container would take the next one, and so on.
    ///
    /// The result is empty for a name that is new in the network, because it may belong to a container that had another name.
    pub(crate) fn expected_by_others(&self, name: &Name, is_in_network: impl Fn(&K) -> bool) -> BTreeSet<&K> {
        let mut latest = BTreeMap::new();
        for (user, key) in self.users.iter().filter(|(_, key)| is_in_network(key)) {
            latest.entry(user).or_insert(key);
        }

        let Some(own) = latest.remove(name) else { return BTreeSet::new() };
        latest.into_values().filter(|key| *key != own).collect()
    }

    /// Lists all names with the addresses that they have had, with the latest last. [`Stops::note_user`] can replay this list.
    pub fn users(&self) -> impl Iterator<Item = &(Name, K)> {
        self.users.iter().rev()
    }

    /// Lists the addresses that a name has had in any network, with the latest first. Some may be in use.
    pub(crate) fn used_by(&self, name: &Name) -> impl Iterator<Item = &K> {
        self.users.iter().filter(move |(user, _)| user == name).map(|(_, key)| key)
    }

    /// Whether several of the candidates were released in one joint stop. Only then is [`Stops::mark_removed`] needed.
    pub fn has_joint_stop(&self, is_candidate: impl Fn(&K) -> bool) -> bool {
        let mut times = BTreeSet::new();
        self.released.iter().any(|(key, stop)| is_candidate(key) && !times.insert(stop.at))
    }

    /// Records which containers will not start again, given all containers that Docker has. Without that list, none counts as removed.
    pub fn mark_removed(&mut self, existing: Option<&BTreeSet<ContainerId>>) {
        for stop in self.released.values_mut() {
            stop.is_removed = match (stop.container, existing) {
                (Some(id), Some(existing)) => !existing.contains(&id),
                _ => false,
            };
        }
    }

    pub(crate) fn contains(&self, key: &K) -> bool {
        self.released.contains_key(key)
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &K> {
        self.released.keys()
    }

    /// Ranks a free address for Docker's next request. Without any evidence, the lowest address comes first.
    pub(crate) fn preference(&self, key: &K, address: IpAddr) -> Preference {
        let stop = self.released.get(key);
        Preference {
            stopped_at: Reverse(stop.map(|stop| stop.at)),
            is_removed: stop.is_some_and(|stop| stop.is_removed),
            address,
        }
    }
}
