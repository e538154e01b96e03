//! `vswitch-cni`, the Container Network Interface (CNI) plugin.
#![forbid(unsafe_code)]

use std::process::ExitCode;

fn main() -> ExitCode {
    vswitch_plugins::cni::run()
}
