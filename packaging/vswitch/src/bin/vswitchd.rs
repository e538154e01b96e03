//! `vswitchd`, the daemon.
#![forbid(unsafe_code)]
// These macros panic if the write fails, as it does on a full disk.
#![cfg_attr(not(test), deny(clippy::print_stderr, clippy::print_stdout))]

use std::process::ExitCode;

fn main() -> ExitCode {
    vswitchd::program::main(env!("VSWITCH_BUILD_COMMIT"))
}
