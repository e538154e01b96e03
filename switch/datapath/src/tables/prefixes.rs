//! Sets of addresses, described by prefixes.

use std::net::IpAddr;

use ipnet::IpNet;

/// A set of IP addresses. A lookup is a single binary search, so it stays fast with many prefixes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Prefixes {
    /// The first and last address of each range. The ranges are sorted and do not overlap.
    ipv4: Vec<(u32, u32)>,
    ipv6: Vec<(u128, u128)>,
}

impl Prefixes {
    #[inline]
    pub fn contains(&self, address: IpAddr) -> bool {
        match address {
            IpAddr::V4(ip) => is_within(&self.ipv4, ip.to_bits()),
            IpAddr::V6(ip) => is_within(&self.ipv6, ip.to_bits()),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.ipv4.is_empty() && self.ipv6.is_empty()
    }
}

impl FromIterator<IpNet> for Prefixes {
    fn from_iter<I: IntoIterator<Item = IpNet>>(prefixes: I) -> Prefixes {
        let mut ipv4 = Vec::new();
        let mut ipv6 = Vec::new();
        for prefix in prefixes {
            match prefix {
                IpNet::V4(net) => ipv4.push((net.network().to_bits(), net.broadcast().to_bits())),
                IpNet::V6(net) => ipv6.push((net.network().to_bits(), net.broadcast().to_bits())),
            }
        }
        Prefixes { ipv4: merged(ipv4), ipv6: merged(ipv6) }
    }
}

/// Sorts ranges and merges those that overlap.
fn merged<T: Ord + Copy>(mut ranges: Vec<(T, T)>) -> Vec<(T, T)> {
    ranges.sort_unstable();
    ranges.dedup_by(|next, range| {
        let overlaps = next.0 <= range.1;
        if overlaps {
            range.1 = range.1.max(next.1);
        }
        overlaps
    });
    ranges
}

fn is_within<T: Ord + Copy>(ranges: &[(T, T)], address: T) -> bool {
    let begun = ranges.partition_point(|(first, _)| *first <= address);
    begun.checked_sub(1).is_some_and(|last| address <= ranges[last].1)
}
