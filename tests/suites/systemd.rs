//! The Debian package on Debian 13 with its real systemd and Docker.

mod defaults;
mod handover;
mod service;
mod shutdown;
