//! The Debian package on Debian 13 with its real systemd and Docker.

mod defaults;
mod handover;
mod plugin_socket;
mod restore;
mod service;
mod shutdown;
