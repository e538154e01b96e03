//! Checks that nothing from an encrypted network shows on the LAN between the hosts.

use std::cell::Cell;

use vswitch_tests::lan::{Lan, netns};
use vswitch_tests::packet::{Packet, holds};

use super::traffic::pairs;
use crate::combination::hosts::HOSTS;
use crate::combination::model::{Model, Network, NetworkKind, Reach};
use crate::combination::probes::{send_note, unspecified};
use crate::combination::world::World;

/// Payloads of the test's traffic in encrypted networks and in other networks.
const SECRET: &str = "<secret>";
const PUBLIC: &str = "<public>";

/// Number of bytes of each frame that are searched. They hold the outer and inner headers, and the start of the payload.
const SEARCHED_BYTES: usize = 200;

pub fn payload(network: &Network) -> &'static str {
    if network.is_encrypted { SECRET } else { PUBLIC }
}

/// Captures on the cables of all hosts, for the whole run.
pub struct Wiretap {
    cables: [Packet; 3],
    /// Whether the payload of an unencrypted network was seen since [`Wiretap::assert_works`].
    has_seen_payload: Cell<bool>,
}

impl Wiretap {
    pub fn attach(lan: &Lan) -> Wiretap {
        let cables = HOSTS.map(|host| Packet::open(&netns(lan.router()), &format!("port{host}")));
        Wiretap { cables, has_seen_payload: Cell::new(false) }
    }

    /// Searches the frames since the last call for the payload and the MAC addresses of encrypted networks.
    pub fn check(&self, world: &World) {
        let encrypted = world.model.endpoints().filter(|endpoint| endpoint.network.is_encrypted);
        let mut secrets: Vec<&[u8]> =
            encrypted.map(|endpoint| &world.interface(endpoint).mac.0[..]).collect();
        secrets.push(SECRET.as_bytes());
        for frame in self.cables.iter().flat_map(Packet::drain) {
            let start = &frame[..frame.len().min(SEARCHED_BYTES)];
            let secret = secrets.iter().find(|secret| holds(start, secret));
            assert_eq!(secret, None, "a frame on the LAN is not encrypted: {start:02x?}");
            self.has_seen_payload.set(self.has_seen_payload.get() || holds(start, PUBLIC.as_bytes()));
        }
    }

    /// Checks that the wiretap has seen the unencrypted traffic between hosts, so that it would have seen a secret too.
    pub fn assert_works(&self, model: &Model) {
        let is_expected = pairs(model, Reach::Always).any(|(from, to)| {
            model.containers[&from].host != to.container.host
                && to.network.kind == NetworkKind::Overlay
                && !to.network.is_encrypted
        });
        assert!(self.has_seen_payload.take() || !is_expected, "the wiretap has seen no traffic");
    }
}

/// Sends a packet between all pairs in encrypted networks. It is called during faults, when nodes may lack keys for each other.
pub fn send_secrets(world: &World) {
    for (from, to) in pairs(&world.model, Reach::Always).filter(|(_, to)| to.network.is_encrypted) {
        let address = world.interface(to).addresses[0];
        send_note(&world.netns(from), unspecified(address), address, SECRET);
    }
}
