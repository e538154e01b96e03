//! The lines that one network contributes to hosts files.

use std::collections::BTreeMap;
use std::net::IpAddr;

use vswitch_datapath::tables::LabNames;
use vswitch_proto::id::{ContainerId, Name};

use super::NetworkMember;
use crate::Network;
use crate::docker::unused_ipv6;

/// The names of a network's containers, before those that one container's file omits are taken out.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Listing {
    entries: Vec<Entry>,
    /// The positions in `entries` of each name, in lowercase.
    positions: BTreeMap<String, Vec<usize>>,
}

/// One line of a hosts file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) container: ContainerId,
    pub(super) name: String,
    /// Whether another container in the network has this name too.
    pub(super) is_shared: bool,
    pub(super) line: String,
    address: IpAddr,
}

impl Listing {
    /// Lists the names and aliases of `members` by address, and then their short IDs and hostnames, as far as `lab` allows.
    pub(super) fn new(network: &Network, mut members: Vec<NetworkMember<'_>>, lab: &LabNames) -> Listing {
        members.sort_by_key(|member| (member.addresses.ipv4, member.addresses.ipv6));

        let mut listing = Listing::default();
        for member in &members {
            for address in member.addresses.ips() {
                let aliases = member.aliases.iter().filter(|alias| !unused_ipv6::is_mark(alias));
                let is_listed =
                    |name: &&Name| !member.withheld.contains(name) && lab.allows(name.as_str(), address);
                for name in [member.name].into_iter().chain(aliases).filter(is_listed) {
                    if member.has_bare_name || name != member.name {
                        listing.add(member, address, name.to_string());
                    }
                    listing.add(member, address, format!("{name}.{}", network.name));
                }
            }
        }

        for member in &members {
            for address in member.addresses.ips() {
                listing.add(member, address, member.id.short());
                if let Some(hostname) = member.hostname
                    && lab.allows(hostname, address)
                {
                    listing.add(member, address, hostname.to_owned());
                }
            }
        }
        listing
    }

    pub(super) fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// Returns the entries with this name, in any case.
    pub(super) fn named(&self, name: &str) -> impl Iterator<Item = &Entry> {
        let positions = self.positions.get(&name.to_ascii_lowercase());
        positions.into_iter().flatten().map(|position| &self.entries[*position])
    }

    /// Adds an entry, unless the address already has this name.
    fn add(&mut self, member: &NetworkMember<'_>, address: IpAddr, name: String) {
        let positions = self.positions.entry(name.to_ascii_lowercase()).or_default();
        if positions.iter().any(|position| self.entries[*position].address == address) {
            return;
        }

        let container = *member.id;
        let is_shared = positions.iter().any(|position| self.entries[*position].container != container);
        for position in &*positions {
            self.entries[*position].is_shared = is_shared;
        }

        positions.push(self.entries.len());
        let line = format!("{address}\t{name}\n");
        self.entries.push(Entry { container, name, is_shared, line, address });
    }
}
