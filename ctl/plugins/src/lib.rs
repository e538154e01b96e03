//! Plugins that let container runtimes use vswitchd for networking: [`cni`], and [`netavark`] for Podman.
//!
//! The runtime starts a plugin once for each step in a container's lifecycle. The plugin reads a request from standard input,
//! passes it to the daemon, and prints the result. Plugins keep no state. The daemon identifies a container by the runtime's
//! container ID, so a call can safely be repeated, even after either side has crashed.
#![forbid(unsafe_code)]

pub mod cni;
mod input;
pub mod netavark;
mod switch;
