//! A simulated home router. It lets in only replies, and only outbound packets keep a mapping alive.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

const MAPPING_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Router {
    pub(super) public: IpAddr,
    /// Whether each mapping gets a new port. Otherwise, a node always gets the same port.
    is_random: bool,
    /// The public port and the time of last use, by node and remote address.
    mappings: BTreeMap<(u8, SocketAddr), (u16, Instant)>,
    pub(super) mappings_created: u16,
}

impl Router {
    pub(super) fn new(public: IpAddr, is_random: bool) -> Router {
        Router { public, is_random, mappings: BTreeMap::new(), mappings_created: 0 }
    }

    pub(super) fn reboot(&mut self) {
        self.mappings.clear();
    }

    /// Returns the public source address of a packet from `node`.
    pub(super) fn translate_outbound(&mut self, now: Instant, node: u8, to: SocketAddr) -> SocketAddr {
        self.mappings.retain(|_, (_, used_at)| now < *used_at + MAPPING_TIMEOUT);
        let (port, used_at) = self.mappings.entry((node, to)).or_insert_with(|| {
            self.mappings_created += 1;
            (if self.is_random { self.mappings_created.wrapping_mul(40_503) } else { node.into() }, now)
        });
        *used_at = now;
        SocketAddr::new(self.public, *port)
    }

    /// Returns the node that receives a packet from outside, if any does.
    pub(super) fn translate_inbound(&self, now: Instant, from: SocketAddr, to: SocketAddr) -> Option<u8> {
        self.mappings.iter().find_map(|(&(node, remote), &(port, used_at))| {
            let is_match = (remote, SocketAddr::new(self.public, port)) == (from, to);
            (is_match && now < used_at + MAPPING_TIMEOUT).then_some(node)
        })
    }
}
