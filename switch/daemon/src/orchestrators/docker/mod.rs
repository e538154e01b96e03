//! A Docker engine: this daemon is its network and address plugin.
//!
//! All calls come through [`server`] to `calls`, which makes a change of each. Every call may come again, with the same body or
//! after a restart of either side, so each change first checks whether it is made already. A call that fails changes nothing.
//!
//! Names, and the removal of what the engine has forgotten, are not in the plugin's calls: they follow from the engine's own
//! lists (`inventory`).
//!
//! # An endpoint's interface
//! The engine moves it into the container, renames it, and gives it its addresses: see `host::orchestrator_interface`.

use std::sync::Arc;

use tokio::sync::{Notify, Semaphore};
use vswitch_proto::api::{Error, ErrorKind};
use vswitch_proto::id::{ContainerId, EndpointId, NetworkId};

use crate::control::Control;
use crate::shared::error;

mod address;
mod aliases;
mod calls;
mod connectivity;
mod endpoint;
mod engine;
mod families;
mod inventory;
mod leased;
mod leftovers;
mod network;
mod planned;
mod plugin;
pub mod server;
mod wire;

pub use inventory::ask_engine;
pub use plugin::{Plugin, refuse_waiting_calls, start};

use planned::Planned;

/// Everything that calls and inventories need. Cheap to clone; each connection has one.
#[derive(Clone)]
pub struct Docker {
    control: Control,
    planned: Arc<Planned>,
    calls: Arc<Notify>,
}

impl Docker {
    pub fn new(control: Control) -> Docker {
        Docker { control, planned: Arc::default(), calls: Arc::default() }
    }

    /// Docker for the calls of a client with these places for changes.
    fn of(&self, places: Arc<Semaphore>) -> Docker {
        Docker { control: self.control.of(places), ..self.clone() }
    }
}

/// Container that stands for the engine's endpoint in the state.
fn container_of(endpoint: &EndpointId) -> ContainerId {
    ContainerId(endpoint.0)
}

fn unknown_network(id: &NetworkId) -> Error {
    let message = format!(
        "vswitch does not know the network {}; remove it with docker network rm and create it again",
        id.short()
    );
    error(ErrorKind::NotFound, message)
}

fn invalid(message: impl Into<String>) -> Error {
    error(ErrorKind::Invalid, message)
}
