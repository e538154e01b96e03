//! Endpoints, which connect containers to networks, and their interfaces.

pub mod claims;
pub mod cluster_ports;
pub mod connect;
pub mod impair;
pub mod lan;
pub mod link;
pub mod lost;
pub mod migrate;
pub mod owned;
pub mod ports;

pub use connect::{connect, disconnect};
pub use ports::{publish, unpublish};
