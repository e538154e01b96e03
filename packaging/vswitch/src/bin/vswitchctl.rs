//! `vswitchctl`, the command-line client for vswitch.
#![forbid(unsafe_code)]

use std::process::ExitCode;

fn main() -> ExitCode {
    vswitch_ctl::main(env!("VSWITCH_BUILD_COMMIT"))
}
