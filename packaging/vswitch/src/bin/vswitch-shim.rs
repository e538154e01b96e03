//! `vswitch-shim`, the process that supervises one container. It owns the container's terminal, writes its log and records its
//! exit code.
//!
//! Usage: `vswitch-shim DIRECTORY [DESCRIPTORS]`. `DIRECTORY` is the container's directory. `DESCRIPTORS` is the soft
//! `RLIMIT_NOFILE` for the container's processes, and defaults to the current limit.
// These macros panic if the write fails, as it does on a full disk.
#![cfg_attr(not(test), deny(clippy::print_stderr, clippy::print_stdout))]

use std::path::PathBuf;
use std::process::ExitCode;

fn main() -> ExitCode {
    let mut arguments = std::env::args_os().skip(1);
    let directory = arguments.next().map(PathBuf::from).filter(|directory| directory.is_absolute());
    let Some(directory) = directory else {
        vswitch_runtime::shim::print_error(format_args!(
            "vswitch-shim: missing container directory argument; this program is started by vswitchd and is not meant to be \
             run directly"
        ));
        return ExitCode::from(2);
    };
    let descriptors = arguments.next().and_then(|number| number.to_str()?.parse().ok());
    vswitch_runtime::shim::main(&directory, descriptors)
}
