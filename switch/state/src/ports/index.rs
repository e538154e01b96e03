//! Lookup by port number. A container can have thousands of ports, which are too many to compare in pairs.

use vswitch_proto::command::{PortRange, Protocol, PublishedPort};

/// Items sorted by protocol and port number. Items with the same number stay in their original order.
#[derive(Debug)]
pub struct PortIndex<T>(Vec<((Protocol, u16), T)>);

impl<T> FromIterator<((Protocol, u16), T)> for PortIndex<T> {
    fn from_iter<I: IntoIterator<Item = ((Protocol, u16), T)>>(items: I) -> PortIndex<T> {
        let mut items = Vec::from_iter(items);
        items.sort_by_key(|(key, _)| *key);
        PortIndex(items)
    }
}

impl<'a> PortIndex<&'a PublishedPort> {
    /// Indexes published ports by their host ports.
    pub fn of(ports: impl IntoIterator<Item = &'a PublishedPort>) -> PortIndex<&'a PublishedPort> {
        ports.into_iter().map(|port| (port.host_key(), port)).collect()
    }
}

impl<T> PortIndex<T> {
    pub fn get(&self, (protocol, number): (Protocol, u16)) -> impl Iterator<Item = &T> {
        self.range(protocol, PortRange::one(number))
    }

    pub fn range(&self, protocol: Protocol, range: PortRange) -> impl Iterator<Item = &T> {
        let start = self.0.partition_point(|(key, _)| *key < (protocol, range.first));
        let found = self.0[start..].iter().take_while(move |(key, _)| *key <= (protocol, range.last));
        found.map(|(_, item)| item)
    }

    pub fn into_items(self) -> impl Iterator<Item = T> {
        self.0.into_iter().map(|(_, item)| item)
    }
}
