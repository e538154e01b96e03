//! Containers from `run` to `rm`, and the adoption of namespaces that other programs created. Start with [`lifecycle`].
//!
//! Changes to one container run one at a time (each has its `Turn`). Stop, kill and wait requests can last until the container's
//! process exits, so they wait without a `Turn` and never block other changes.

mod adopt;
pub mod exposure;
mod host_endpoint;
mod launch;
pub mod lifecycle;
mod names;
mod prerequisites;
mod run;
mod settings;
pub mod shims;
mod stop;
mod supervisor;
mod update;
mod vm;

pub use adopt::adopt;
pub use host_endpoint::connect_host;
pub use lifecycle::{Reason, start};
pub use run::run;
pub use stop::{kill, remove, restart, stop, stop_containers_without_scope, wait};
pub use update::{rename, update};
pub use vm::add_vm;
