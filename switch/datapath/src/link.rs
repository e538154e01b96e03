//! Rate limits and impairments on the link between a container's interface and the switch.

use std::fmt;

use vswitch_proto::command::{Impairment, Rate};

mod chance;
mod codel;
mod frame_store;
mod impairment_queue;
mod line;
mod rules;

pub use frame_store::FrameMemory;
pub use impairment_queue::{Emulation, ImpairmentQueue};
pub(crate) use rules::destination;
pub use rules::{ResolvedRule, RuleTable};

/// Rate limits of an interface, one per direction.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Rates {
    pub to_container: Option<Rate>,
    pub from_container: Option<Rate>,
}

impl fmt::Display for Rates {
    /// Formats the limits as `100mbit`, or as `to 10mbit, from 1mbit` if the directions differ. Writes nothing if there is no
    /// limit.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.to_container, self.from_container) {
            (None, None) => Ok(()),
            (Some(to), Some(from)) if to.bits_per_s == from.bits_per_s => write!(f, "{to}"),
            (Some(to), Some(from)) => write!(f, "to {to}, from {from}"),
            (Some(to), None) => write!(f, "to {to}"),
            (None, Some(from)) => write!(f, "from {from}"),
        }
    }
}

/// The settings of a link that can be changed while it is in use.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LinkSettings {
    pub rates: Rates,
    /// Impairments applied to the frames that the container sends.
    pub impairment: Option<Impairment>,
    /// Impairments that take the place of `impairment` for chosen destinations, oldest first.
    pub rules: Vec<ResolvedRule>,
    /// Impairments applied to the frames that the container receives.
    pub inbound_impairment: Option<Impairment>,
    /// Whether the container needs single packets, and gets all of them from the impaired end of a wire on this host.
    pub receives_impaired_packets: bool,
    /// Whether the link is down, so that no frames pass in either direction.
    pub is_down: bool,
}

impl LinkSettings {
    pub fn is_impaired(&self) -> bool {
        self.impairment.is_some() || self.inbound_impairment.is_some() || !self.rules.is_empty()
    }

    /// Whether the link's frames must pass through a worker, because the link is down, impaired or rate-limited.
    pub fn is_slow(&self) -> bool {
        self.is_down || self.is_impaired() || self.rates != Rates::default()
    }

    /// Returns whether the container's outgoing frames must pass through a worker while its incoming frames need not. This is
    /// false if the link is down or has a rate limit or an impairment toward the container.
    pub fn is_slow_one_way(&self) -> bool {
        self.is_slow()
            && !self.is_down
            && self.rates.to_container.is_none()
            && self.inbound_impairment.is_none()
    }
}
