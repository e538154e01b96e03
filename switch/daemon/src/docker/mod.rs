//! The network and IPAM plugin for Docker Engine.
//!
//! [`server`] receives all calls, and `calls` turns each into a change. Docker may repeat any call, with the same body or after
//! either side restarts, so each change first checks whether it has already been applied. A failed call changes nothing.
//!
//! Plugin calls carry no names, and never report objects that Docker has lost. Both are derived from Docker's own lists
//! (`inventory`).
//!
//! # An endpoint's interface
//! Docker moves the interface into the container, renames it, and assigns its addresses; see `host::interface::docker`.

use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use tokio::sync::{Notify, Semaphore};
use vswitch_proto::api::{Error, ErrorKind};
use vswitch_proto::id::{ContainerId, EndpointId, Name, NetworkId};
use vswitch_state::docker::Stops;
use vswitch_sys::lock;

use crate::control::Control;
use crate::shared::error;

mod address;
mod aliases;
mod bridge_rules;
mod calls;
mod cluster_ports;
mod compose;
mod conflicts;
mod connectivity;
mod endpoint;
mod engine;
mod engine_config;
mod families;
mod inventory;
mod kept_rules;
mod lan;
mod leased;
mod liveness;
mod mistakes;
mod network;
mod orphans;
mod planned;
mod plugin;
pub mod readiness;
mod saved_addresses;
pub mod server;
mod shared_pools;
mod sysctls;

pub use inventory::ask_engine;
pub use lan::reclaim_after_reboot;
pub use plugin::{Plugin, refuse_waiting_calls, start};

use mistakes::Unchecked;
use planned::Planned;

/// Handle to everything that plugin calls and inventories need. Cheap to clone; each connection has its own.
#[derive(Clone)]
pub struct Docker {
    control: Control,
    planned: Arc<Planned>,
    unchecked: Arc<Unchecked>,
    calls: Arc<Notify>,
    /// ID of the process that has opened this connection, if it is in the daemon's PID namespace.
    caller: Option<i32>,
    /// The stops in single-host networks. The allocator tracks those in shared networks.
    stops: Arc<Mutex<Stops<IpAddr>>>,
}

impl Docker {
    pub fn new(control: Control) -> Docker {
        let stops = Arc::new(Mutex::new(saved_addresses::load(&control.daemon.config.data_dir)));
        Docker {
            control,
            planned: Arc::default(),
            unchecked: Arc::default(),
            calls: Arc::default(),
            caller: None,
            stops,
        }
    }

    /// Saves the addresses that container names have had, and any unsaved default address of ports, for the next daemon. Blocks.
    pub fn save_addresses(&self) {
        saved_addresses::save(&self.control.daemon.config.data_dir, &lock(&self.stops));
        self.control.daemon.docker_host.retry_save();
    }

    /// Returns a copy of this handle for one connection to the plugin socket. The semaphore `permits` limits how many changes the
    /// connection can have in progress at once.
    fn of(&self, permits: Arc<Semaphore>, caller: Option<i32>) -> Docker {
        Docker { control: self.control.of(permits), caller, ..self.clone() }
    }
}

/// Returns the ID of the container record that represents a Docker endpoint in the state.
fn container_of(endpoint: &EndpointId) -> ContainerId {
    ContainerId(endpoint.0)
}

/// Returns a placeholder name for a network or for an endpoint's container, used until Docker Engine lists the real name.
fn provisional_name(short_id: &str) -> Name {
    format!("docker-{short_id}").parse().expect("letters, digits and a dash make a name")
}

fn unknown_network(id: &NetworkId) -> Error {
    let message = format!(
        "vswitch does not know the network {}; remove it with docker network rm and create it again",
        id.short()
    );
    error(ErrorKind::NotFound, message)
}

fn conflict(message: impl Into<String>) -> Error {
    error(ErrorKind::Conflict, message)
}

fn invalid(message: impl Into<String>) -> Error {
    error(ErrorKind::Invalid, message)
}
