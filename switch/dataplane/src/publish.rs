//! Publishes [`Tables`] atomically from one writer to all workers.
//!
//! A [`Subscription`] caches the tables that it loaded last. If they are still current, a load costs one atomic read. A worker
//! loads the tables once per burst, and so has a consistent view for the whole burst. Readers and the writer never wait for each
//! other. A sleeping worker keeps its last tables in memory until it wakes up.

use std::sync::Arc;

use arc_swap::{ArcSwap, Cache};

use vswitch_datapath::forward::tables::Tables;

#[derive(Debug, Default)]
pub struct Publisher {
    tables: Arc<ArcSwap<Tables>>,
}

impl Publisher {
    /// Replaces the published tables.
    pub fn publish(&self, tables: Tables) {
        self.tables.store(Arc::new(tables));
    }

    /// Returns the latest tables.
    pub fn tables(&self) -> Arc<Tables> {
        self.tables.load_full()
    }

    pub fn subscribe(&self) -> Subscription {
        Subscription { cache: Cache::new(Arc::clone(&self.tables)) }
    }
}

/// One reader's cached handle to the published tables.
#[derive(Debug)]
pub struct Subscription {
    cache: Cache<Arc<ArcSwap<Tables>>, Arc<Tables>>,
}

impl Subscription {
    /// Returns the latest tables.
    pub fn load(&mut self) -> &Tables {
        self.cache.load()
    }
}

#[cfg(test)]
mod tests {
    use vswitch_proto::id::{PortId, Vni};

    use super::*;
    use vswitch_datapath::forward::tables::Network;

    #[test]
    fn every_subscription_sees_the_newest_tables() {
        let publisher = Publisher::default();
        let mut early = publisher.subscribe();
        assert_eq!(early.load(), &Tables::default());
        let mut tables = Tables::default();
        let network = Network { ports: vec![PortId(1)], ..Network::default() };
        tables.networks.insert(Vni::new(7).unwrap(), network.into());
        publisher.publish(tables.clone());
        assert_eq!(early.load(), &tables);
        assert_eq!(publisher.subscribe().load(), &tables);
    }
}
