//! Finds out whether the iptables chain `DOCKER-USER` has restrictions that the host's own ports lack.
//!
//! Docker's bridges forward the clients of a published port, so administrators restrict them in `DOCKER-USER`, which FORWARD jumps
//! to. The ports that vswitch publishes are the host's own, and their clients pass INPUT instead.

use std::io;

use vswitch_proto::command::Protocol;

use super::nftables;
use super::ruleset::{IPV4, IPV6, Name, Ruleset};

pub const DOCKER_USER: &str = "DOCKER-USER";

/// The chain into which the manual tells administrators to copy the rules of `DOCKER-USER`.
///
/// The rules themselves cannot show whether they were copied, because a copy matches other ports and addresses, and because most
/// INPUT chains drop some packets anyway.
pub const VSWITCH_USER: &str = "VSWITCH-USER";

/// A snapshot of the host's iptables-nft rules.
#[derive(Debug)]
pub struct Rules(Ruleset);

impl Rules {
    /// Reads the rules of the calling thread's network namespace, which needs root privileges there.
    pub fn read() -> io::Result<Rules> {
        nftables::read().map(Rules)
    }

    /// Whether `DOCKER-USER` can drop packets of this kind, and INPUT does not pass any of them to [`VSWITCH_USER`].
    pub fn are_bypassed(&self, protocol: Protocol, is_ipv6: bool) -> bool {
        let family = if is_ipv6 { IPV6 } else { IPV4 };
        let chain = |name: &str| Name { family, table: "filter".into(), name: name.into() };

        let may_drop = self.0.reach(&chain(DOCKER_USER), protocol).has_drop;
        may_drop && !self.0.reach(&chain("INPUT"), protocol).chains.contains(&chain(VSWITCH_USER))
    }
}
