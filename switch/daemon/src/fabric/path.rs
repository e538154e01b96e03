//! Whether the kernel or a worker forwards the frames of a port, and why.

use std::fmt;

use vswitch_datapath::link::LinkSettings;
use vswitch_datapath::tables::{Network, Tables};
use vswitch_fastpath::FAR_END;
use vswitch_proto::command::NetworkKind;
use vswitch_proto::id::PortId;
use vswitch_proto::wire::encapsulation::Encapsulation;
use vswitch_sys::lock;

use super::{Pairs, is_too_small_for_ipv6, leads_to_host, other_end};

/// The path that a port's frames take to other registered endpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortPath {
    /// The kernel forwards the frames.
    Fast,
    /// A worker forwards the frames in userspace.
    Slow(SlowReason),
}

impl fmt::Display for PortPath {
    /// Formats as `fast` or `slow: REASON`, which is the value of a port's `path` in the API.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PortPath::Fast => f.write_str("fast"),
            PortPath::Slow(reason) => write!(f, "slow: {reason}"),
        }
    }
}

/// The reason why a port's frames take the slow path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SlowReason {
    /// The port's link is down, or the port belongs to a wire whose other end is missing or down.
    LinkDown,
    Impaired,
    RateLimited,
    Unaddressed,
    Isolated,
    /// An option of the network disables the fast path.
    NetworkOption,
    WireToHost,
    SmallMtu,
    /// The receiver is on another host, and this host does not use the kernel's VXLAN device.
    UserspaceTunnel,
    Encrypted,
    OtherEndIsTap,
    OtherEndUsesXdp,
    /// The other end of the wire is impaired or rate-limited.
    OtherEndIsSlow,
}

impl SlowReason {
    /// Returns the reason why these link settings require the slow path, if they do.
    pub(super) fn of_link(settings: &LinkSettings) -> Option<SlowReason> {
        if settings.is_down {
            Some(SlowReason::LinkDown)
        } else if settings.is_impaired() {
            Some(SlowReason::Impaired)
        } else {
            settings.is_slow().then_some(SlowReason::RateLimited)
        }
    }
}

impl fmt::Display for SlowReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            SlowReason::LinkDown => "the link is down",
            SlowReason::Impaired => "the link is impaired",
            SlowReason::RateLimited => "the link has a rate limit",
            SlowReason::Unaddressed => "the network has no IP addresses",
            SlowReason::Isolated => "the network is isolated",
            SlowReason::NetworkOption => "a network option disables the fast path",
            SlowReason::WireToHost => "the wire ends at the host",
            SlowReason::SmallMtu => "the MTU is too small for IPv6",
            SlowReason::UserspaceTunnel => "VXLAN is received in userspace",
            SlowReason::OtherEndIsTap => "the other end is a TAP",
            SlowReason::Encrypted => "the network is encrypted",
            SlowReason::OtherEndUsesXdp => "the other end uses AF_XDP",
            SlowReason::OtherEndIsSlow => "the other end is impaired or rate-limited",
        })
    }
}

impl Pairs {
    /// Returns the path (fast or slow) that a port's frames take to other registered endpoints. Returns `None` if the port has no
    /// interface in the fast path namespace. `has_tunnel` is whether the kernel's VXLAN device is in use.
    pub(super) fn path(&self, port: PortId, tables: &Tables, has_tunnel: bool) -> Option<PortPath> {
        let open = *lock(&self.ports).get(&port)?;
        let network = tables.port(port).map(|(_, network)| network);
        Some(match (open.slow_because, network) {
            (Some(reason), _) => PortPath::Slow(reason),
            (_, Some(network)) if network.kind == NetworkKind::Unaddressed => {
                PortPath::Slow(SlowReason::Unaddressed)
            }
            (_, Some(network)) if network.is_isolated => PortPath::Slow(SlowReason::Isolated),
            (_, Some(network)) if network.is_slow => PortPath::Slow(SlowReason::NetworkOption),
            (_, Some(network)) if leads_to_host(network) => PortPath::Slow(SlowReason::WireToHost),
            (_, Some(network)) if network.kind == NetworkKind::Wire => {
                self.path_of_wire(port, network, tables, has_tunnel)
            }
            _ if tables.ports.get(&port).is_some_and(is_too_small_for_ipv6) => {
                PortPath::Slow(SlowReason::SmallMtu)
            }
            _ => PortPath::Fast,
        })
    }

    /// Returns whether frames from one end of a wire take the fast or the slow path, which depends on the other end. The caller
    /// has already checked the link settings and network options of `port`.
    fn path_of_wire(&self, port: PortId, network: &Network, tables: &Tables, has_tunnel: bool) -> PortPath {
        match other_end(tables, port).map(|other| (other, lock(&self.ports).get(&other).copied())) {
            None => PortPath::Slow(SlowReason::LinkDown),
            Some((FAR_END, _)) if network.encapsulation == Encapsulation::Encrypted => {
                PortPath::Slow(SlowReason::Encrypted)
            }
            Some((FAR_END, _)) if has_tunnel => PortPath::Fast,
            Some((FAR_END, _)) => PortPath::Slow(SlowReason::UserspaceTunnel),
            Some((other, None)) if other.lan().is_some() => PortPath::Slow(SlowReason::OtherEndUsesXdp),
            Some((_, None)) => PortPath::Slow(SlowReason::OtherEndIsTap),
            Some((_, Some(other))) if other.slow_because.is_some() => {
                PortPath::Slow(SlowReason::OtherEndIsSlow)
            }
            Some(_) => PortPath::Fast,
        }
    }
}
