//! Read-only API queries, served from the published state.

use vswitch_proto::api::Version;
use vswitch_proto::stored::Levels;

use crate::shared::Daemon;

pub mod cluster_ports;
pub mod drops;
pub mod faults;
pub mod flows;
pub mod impairments;
pub mod info;
pub mod interfaces;
pub mod locations;
pub mod metrics;
pub mod ports;
pub mod privileges;
pub mod settings;
mod socket_reasons;
pub mod switch;
pub mod view;
pub mod vm;
pub mod waits;

/// Returns the versions of the daemon, its API and the kernel.
pub fn version(daemon: &Daemon) -> Version {
    let kernel = nix::sys::utsname::uname().map(|name| name.release().to_string_lossy().into_owned());
    Version {
        version: env!("CARGO_PKG_VERSION").into(),
        api: "v1".into(),
        node_name: daemon.cluster.name().to_string(),
        kernel: kernel.unwrap_or_default(),
        commit: Some(daemon.config.commit.into()),
        oldest_level: Some(Levels::own().oldest),
        newest_level: Some(Levels::own().newest),
    }
}
