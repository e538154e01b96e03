//! `vswitch-netavark`, the network plugin for Podman. It is installed as `vswitch`, because that is the name of its driver.
#![forbid(unsafe_code)]

use std::process::ExitCode;

fn main() -> ExitCode {
    vswitch_plugins::netavark::run()
}
