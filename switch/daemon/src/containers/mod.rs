//! The container lifecycle from `run` to `rm`, and the adoption of namespaces that other programs created.
//!
//! Changes to one container run one at a time (each has its `Turn`). Stop, kill and wait requests can last until the container's
//! process exits, so they wait without a `Turn` and never block other changes.

mod adopt;
pub mod exit;
mod host_endpoint;
pub mod launch;
pub mod lifecycle;
mod names;
mod prerequisites;
pub mod remove;
pub mod restart;
mod run;
mod settings;
pub mod shims;
pub mod stop;
mod update;

pub use adopt::adopt;
pub use host_endpoint::connect_host;
pub use lifecycle::{Reason, start};
pub use remove::remove;
pub use restart::restart;
pub use run::run;
pub use update::{rename, update};
