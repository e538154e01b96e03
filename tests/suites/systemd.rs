//! The Debian package on Debian 13 with its real systemd and Docker.

mod defaults;
mod handover;
mod home_server;
mod plugin_socket;
mod restore;
mod service;
mod shutdown;
