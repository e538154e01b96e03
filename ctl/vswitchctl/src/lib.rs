//! `vswitchctl`, the command-line client of vswitch.
//!
//! `args` defines the command line, `commands` implements it. `client` sends requests to the daemon; `session`, `output` and
//! `terminal` handle attached processes. Invalid templates, filters and subnets are detected before a
//! request is sent.
#![forbid(unsafe_code)]

mod age;
mod args;
mod commands;
mod completion;
mod detach;
mod filter;
mod graph;
mod help;
mod key_files;
mod listing;
mod moment;
mod output;
mod pools;
mod ports;
mod prune;
mod session;
mod table;
mod terminal;
mod usage;

use std::process::ExitCode;

use vswitch_cli::{client, failure, interrupt, private_file};

pub use args::Cli;
use failure::{FAILED, Failure, complain};

/// Parses this process's arguments and runs the command.
pub fn main(commit: &str) -> ExitCode {
    let code = match args::parse_from(std::env::args_os()) {
        Ok(cli) => run(cli, commit),
        Err(error) => usage::report(&error),
    };
    ExitCode::from(code)
}

fn run(cli: Cli, commit: &str) -> u8 {
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            complain(format_args!("cannot start: {error}"));
            return FAILED;
        }
    };

    match runtime.block_on(commands::execute(cli, commit)) {
        Ok(code) => code,
        Err(Failure::OutputClosed) => 0,
        Err(failure) => {
            complain(&failure);
            failure.code()
        }
    }
}
