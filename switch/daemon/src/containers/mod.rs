//! The container lifecycle from `run` to `rm`, and the adoption of namespaces that other programs created.
//!
//! Changes to one container run one at a time (each has its `Turn`). Stop, kill and wait requests can last until the container's
//! process exits, so they wait without a `Turn` and never block other changes.

mod adopt;
pub mod exit;
mod host_port;
pub mod inside;
pub mod launch;
mod names;
mod needs;
pub mod remove;
pub mod restart;
mod run;
mod settings;
pub mod shims;
pub mod start;
pub mod stop;
mod update;

pub use adopt::adopt;
pub use host_port::connect_host;
pub use remove::remove;
pub use restart::restart;
pub use run::run;
pub use start::{Reason, start};
pub use update::{rename, update};
