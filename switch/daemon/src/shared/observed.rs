//! Holds the facts that background tasks observe. They are part of each [`Snapshot`], but of neither Raft log.
//!
//! [`Snapshot`]: vswitch_state::Snapshot

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use arc_swap::ArcSwap;
use ipnet::IpNet;
use tokio::sync::Notify;
use vswitch_proto::id::{ContainerId, EndpointId, Vni};
use vswitch_state::lan::LanFacts;
use vswitch_state::replicas::Outages;
use vswitch_state::{ForeignRoutes, State};
use vswitch_sys::lock;

use super::dhcp_leases::DhcpLeases;

/// The observed facts. Each is described at the snapshot's field of the same name.
pub struct Observed {
    /// Notified when a fact changes.
    pub changed: Notify,
    pub(super) down_inside: Mutex<Arc<BTreeSet<EndpointId>>>,
    pub(super) lans: Mutex<Arc<LanFacts>>,
    pub(super) outages: ArcSwap<Outages>,
    pub(super) foreign_routes: Mutex<Arc<ForeignRoutes>>,
    pub(super) dns_proxies: ArcSwap<BTreeSet<ContainerId>>,
}

impl Observed {
    pub(super) fn new(lans: LanFacts, outages: Outages) -> Observed {
        Observed {
            changed: Notify::new(),
            down_inside: Mutex::default(),
            lans: Mutex::new(Arc::new(lans)),
            outages: ArcSwap::from_pointee(outages),
            foreign_routes: Mutex::default(),
            dns_proxies: ArcSwap::default(),
        }
    }

    /// Replaces `dns_proxies`.
    pub fn set_dns_proxies(&self, endpoints: BTreeSet<ContainerId>) {
        if **self.dns_proxies.load() != endpoints {
            self.dns_proxies.store(Arc::new(endpoints));
            self.changed.notify_one();
        }
    }

    /// Records a container's entry in `foreign_routes`, and forgets the containers that were removed.
    pub fn set_foreign_routes(
        &self,
        container: ContainerId,
        prefixes: Vec<IpNet>,
        state: impl FnOnce() -> Arc<State>,
    ) {
        let mut routes = lock(&self.foreign_routes);
        if routes.get(&container) == Some(&prefixes) {
            return;
        }

        // A state that was read before the lock could lack a container that another call has just added.
        let state = state();
        let routes = Arc::make_mut(&mut routes);
        routes.retain(|id, _| state.container(id).is_some());
        routes.insert(container, prefixes);
        self.changed.notify_one();
    }

    /// Records `outages`.
    pub fn set_outages(&self, outages: Outages) {
        let outages = Arc::new(outages);
        if self.outages.swap(Arc::clone(&outages)) != outages {
            self.changed.notify_one();
        }
    }

    /// Records whether a container has set its wire interface down. Returns whether that is a change.
    pub(super) fn set_down_inside(&self, endpoint: EndpointId, is_down: bool) -> bool {
        let mut ends = lock(&self.down_inside);
        if ends.contains(&endpoint) == is_down {
            return false;
        }
        let changed = Arc::make_mut(&mut ends);
        if is_down {
            changed.insert(endpoint);
        } else {
            changed.remove(&endpoint);
        }
        drop(ends);
        self.changed.notify_one();
        true
    }

    /// Records [`LanFacts::parent_mtus`].
    pub fn set_parent_mtus(&self, mtus: BTreeMap<Vni, u32>) {
        let mut lans = lock(&self.lans);
        if lans.parent_mtus != mtus {
            Arc::make_mut(&mut lans).parent_mtus = mtus;
            self.changed.notify_one();
        }
    }

    /// Replaces [`LanFacts::leases`]. They are read under the lock, so that concurrent calls cannot store outdated ones.
    pub(super) fn update_leases(&self, leases: &DhcpLeases) {
        let mut lans = lock(&self.lans);
        *lans = Arc::new(LanFacts { parent_mtus: lans.parent_mtus.clone(), leases: leases.all() });
        self.changed.notify_one();
    }
}
