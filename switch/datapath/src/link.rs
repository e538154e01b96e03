//! The link between a container's interface and the switch: its limits, and what makes it as bad as a real one.

use std::fmt;

use vswitch_proto::command::{Impairment, Rate};

mod impairment_queue;

pub use impairment_queue::{FrameMemory, Held, ImpairmentQueue};

/// Limits on the traffic of an interface.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Rates {
    pub to_container: Option<Rate>,
    pub from_container: Option<Rate>,
}

impl fmt::Display for Rates {
    /// Formats as `100mbit`, or as `to 10mbit, from 1mbit` if the directions differ. Empty without a limit.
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

/// Everything that may be changed about a link while it is in use.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LinkSettings {
    pub rates: Rates,
    /// Impairments of what the container sends.
    pub impairment: Option<Impairment>,
    /// Whether no frame passes, in either direction.
    pub is_down: bool,
}

impl LinkSettings {
    /// Whether the link's frames must pass through a worker, because the link is down, impaired or rate-limited.
    pub fn is_slow(&self) -> bool {
        self.is_down || self.impairment.is_some() || self.rates != Rates::default()
    }

    /// Whether a worker has to see all frames from the container, while those to it need none. A limit on these needs one, too.
    pub fn is_slow_one_way(&self) -> bool {
        self.is_slow() && !self.is_down && self.rates.to_container.is_none()
    }
}
