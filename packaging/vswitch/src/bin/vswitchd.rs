//! `vswitchd`, the daemon.
#![forbid(unsafe_code)]

use std::process::ExitCode;

fn main() -> ExitCode {
    vswitchd::program::main(env!("VSWITCH_BUILD_COMMIT"))
}
