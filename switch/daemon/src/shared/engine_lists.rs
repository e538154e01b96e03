//! Tracks which networks and endpoints Docker Engine still lists, for modules that do not query Docker themselves.
#![forbid(unsafe_code)]

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

use vswitch_proto::api::{Error, ErrorKind};
use vswitch_proto::id::{ContainerId, Name, NetworkId};

use super::error;
use vswitch_sys::lock;

/// Maximum time that Docker Engine takes to show a newly created network or endpoint in its API listings.
const LISTED_AFTER: Duration = Duration::from_secs(2);

/// Time after which an unreachable Docker Engine is considered permanently stopped. A restart takes less than this.
const GONE_AFTER: Duration = Duration::from_secs(30);

/// Result of the latest query for Docker Engine's networks and containers.
#[derive(Debug, Default)]
enum Lists {
    /// Not requested yet, or the request failed.
    #[default]
    NotKnown,
    /// Nothing has been listening on the engine's socket since this time.
    Away(Instant),
    /// Docker Engine replied. The value holds the local networks and endpoints that it did not list.
    Missing(Unlisted),
}

/// Local networks and endpoints that Docker Engine does not list, each with the time at which it was first missing.
#[derive(Debug, Default)]
pub struct Unlisted {
    pub networks: BTreeMap<NetworkId, Instant>,
    pub endpoints: BTreeMap<ContainerId, Instant>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Listed {
    /// Docker Engine is unreachable, or the network or endpoint may be too new to appear in its listings.
    NotKnown,
    Yes,
    /// The engine does not list the object, or has been unreachable for a long time.
    No,
}

/// The socket on which this daemon serves Docker Engine.
#[derive(Debug)]
pub enum PluginSocket {
    /// The plugin is not configured, and the service manager passed no socket.
    Absent,
    At(PathBuf),
}

/// Tracks the local networks and endpoints that are missing from Docker Engine's latest lists.
#[derive(Debug, Default)]
pub struct EngineLists {
    lists: Mutex<Lists>,
    is_followed: AtomicBool,
    plugin_socket: OnceLock<PluginSocket>,
    /// Warnings about the containers in the latest lists, such as those that did not get their requested address.
    warnings: Mutex<BTreeSet<String>>,
    /// The names of the containers in the latest lists, including stopped ones.
    names: Mutex<BTreeMap<ContainerId, Name>>,
}

impl EngineLists {
    /// Records that a background task is querying Docker Engine for its networks and containers.
    pub fn follow(&self) {
        self.is_followed.store(true, Ordering::Relaxed);
    }

    pub fn is_followed(&self) -> bool {
        self.is_followed.load(Ordering::Relaxed)
    }

    pub fn set_plugin_socket(&self, socket: PluginSocket) {
        _ = self.plugin_socket.set(socket);
    }

    /// Returns `None` while the daemon starts, and for a socket that has no path.
    pub fn plugin_socket(&self) -> Option<&PluginSocket> {
        self.plugin_socket.get()
    }

    /// Returns the state of the connection to Docker Engine, as shown by `info`.
    pub fn contact(&self) -> &'static str {
        match &*lock(&self.lists) {
            _ if !self.is_followed() => "off",
            Lists::NotKnown => "waiting",
            Lists::Away(_) => "away",
            Lists::Missing(_) => "connected",
        }
    }

    pub fn is_away(&self) -> bool {
        matches!(&*lock(&self.lists), Lists::Away(_))
    }

    /// Records which networks and endpoints Docker Engine does not list, and since when.
    pub fn set(&self, missing: Unlisted) {
        *lock(&self.lists) = Lists::Missing(missing);
    }

    /// Records that querying Docker Engine for its networks and containers failed.
    pub fn unset(&self, is_away: bool, now: Instant) {
        let mut lists = lock(&self.lists);
        let since = if let Lists::Away(since) = &*lists { *since } else { now };
        *lists = if is_away { Lists::Away(since) } else { Lists::NotKnown };
    }

    /// Replaces the warnings about Docker's containers, and logs the new ones.
    pub fn set_warnings(&self, warnings: BTreeSet<String>) {
        let mut known = lock(&self.warnings);
        for warning in warnings.difference(&known) {
            tracing::warn!("{warning}");
        }
        *known = warnings;
    }

    pub fn warnings(&self) -> BTreeSet<String> {
        lock(&self.warnings).clone()
    }

    pub fn set_names(&self, names: BTreeMap<ContainerId, Name>) {
        *lock(&self.names) = names;
    }

    /// Returns the name of the container with this Docker ID.
    pub fn name(&self, container: &ContainerId) -> Option<Name> {
        lock(&self.names).get(container).cloned()
    }

    pub fn is_forgotten(&self, network: &NetworkId, now: Instant) -> bool {
        let is_there = matches!(&*lock(&self.lists), Lists::Missing(_));
        is_there && self.listed(network, now) == Listed::No
    }

    pub fn listed(&self, network: &NetworkId, now: Instant) -> Listed {
        self.look_up(now, |missing| missing.networks.get(network).copied())
    }

    /// Returns whether an endpoint appears in the engine's list of containers.
    pub fn listed_endpoint(&self, endpoint: &ContainerId, now: Instant) -> Listed {
        self.look_up(now, |missing| missing.endpoints.get(endpoint).copied())
    }

    fn look_up(&self, now: Instant, missing_since: impl Fn(&Unlisted) -> Option<Instant>) -> Listed {
        match &*lock(&self.lists) {
            Lists::NotKnown => Listed::NotKnown,
            Lists::Away(since) if now.duration_since(*since) >= GONE_AFTER => Listed::No,
            Lists::Away(_) => Listed::NotKnown,
            Lists::Missing(missing) => match missing_since(missing) {
                None => Listed::Yes,
                Some(since) if now.duration_since(since) >= LISTED_AFTER => Listed::No,
                Some(_) => Listed::NotKnown,
            },
        }
    }
}

/// Returns the error for an object that cannot be removed because Docker Engine may still use it. `what` names the object in the
/// message.
pub fn not_listed_yet(what: &str) -> Error {
    let message = format!(
        "cannot tell yet whether Docker Engine still has {what}: try again in a few seconds, or in 30 seconds if Docker is \
         not running"
    );
    error(ErrorKind::Conflict, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_network_that_was_just_made_is_not_forgotten() {
        let (lists, start) = (EngineLists::default(), Instant::now());
        let (id, later) = (NetworkId([2; 32]), start + LISTED_AFTER);
        assert!(!lists.is_forgotten(&id, later), "no engine was asked");
        assert_eq!(lists.listed(&id, later), Listed::NotKnown);
        let endpoint = ContainerId([4; 32]);
        let (networks, endpoints) = ([(id, start)].into(), [(endpoint, start)].into());
        lists.set(Unlisted { networks, endpoints });
        assert!(!lists.is_forgotten(&id, start) && lists.is_forgotten(&id, later));
        assert_eq!((lists.listed(&id, start), lists.listed(&id, later)), (Listed::NotKnown, Listed::No));
        assert_eq!(lists.listed(&NetworkId([3; 32]), start), Listed::Yes);
        assert_eq!(lists.listed_endpoint(&endpoint, start), Listed::NotKnown);
        assert_eq!(lists.listed_endpoint(&endpoint, later), Listed::No);
        assert_eq!(lists.listed_endpoint(&ContainerId([5; 32]), later), Listed::Yes);
        lists.unset(false, later);
        assert_eq!(lists.listed(&id, later), Listed::NotKnown, "the engine does not answer");
    }

    #[test]
    fn an_engine_that_restarts_is_not_gone() {
        let (lists, id, start) = (EngineLists::default(), NetworkId([2; 32]), Instant::now());
        let at = |s| start + Duration::from_secs(s);
        lists.unset(true, at(0));
        lists.unset(true, at(20));
        assert_eq!(lists.listed(&id, at(29)), Listed::NotKnown);
        assert_eq!(lists.listed(&id, at(30)), Listed::No, "away all the time");
        assert!(!lists.is_forgotten(&id, at(30)), "it may come back with it");
        lists.unset(false, at(31));
        lists.unset(true, at(32));
        assert_eq!(lists.listed(&id, at(61)), Listed::NotKnown, "it was there meanwhile");
    }
}
