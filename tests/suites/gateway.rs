//! Outbound traffic and published ports, tested with real hosts, routers and servers.

mod abandoned_attempts;
mod bridges;
mod checksums;
pub mod client_addresses;
mod clients_in_kernel;
mod crowds;
mod datagrams;
pub mod datagrams_in_kernel;
mod failures;
mod flows;
mod hosts;
pub mod in_kernel;
mod isolation;
mod load;
mod losses;
mod names;
mod policy;
mod published;
mod reconnection;
mod refusals_in_kernel;
mod renumbering;
mod requests;
mod resolution;
mod restarts;
mod shared_source_port;
pub mod site;
mod streams;
