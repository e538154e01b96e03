//! Starts processes and threads with given pids, to simulate unrelated programs that reuse those pids after a reboot.
//!
//! The arguments are the pids. They are used alternately for a thread of this program and for a separate process. The program
//! prints a line once all of them have started, and exits if one of them is killed.

use std::process::{Command, ExitCode};
use std::{env, fs, thread};

use anyhow::Context;
use nix::errno::Errno;
use nix::sys::wait::wait;

/// File that contains the last pid that the kernel assigned in this pid namespace.
const LAST: &str = "/proc/sys/kernel/ns_last_pid";

fn main() -> anyhow::Result<ExitCode> {
    for (at, id) in env::args().skip(1).enumerate() {
        let id: u32 = id.parse().context("an argument is not an id")?;
        fs::write(LAST, id.saturating_sub(1).to_string()).context(LAST)?;
        if at % 2 == 0 {
            thread::Builder::new().spawn(|| {
                loop {
                    thread::park();
                }
            })?;
        } else {
            Command::new("sleep").arg("100000").spawn()?;
        }
    }
    println!("all are here");
    match wait() {
        Err(Errno::ECHILD) => loop {
            thread::park();
        },
        ended => println!("one was killed: {ended:?}"),
    }
    Ok(ExitCode::FAILURE)
}
