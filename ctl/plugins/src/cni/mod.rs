//! The Container Network Interface (CNI) plugin, for containerd, CRI-O, nerdctl and Podman 4. It supports versions 0.3.0 to
//! 1.1.0 of the specification.
//!
//! The runtime passes the command (called a step in this code) in `CNI_COMMAND`, the container in other variables, and the
//! configuration on standard input. The plugin writes the result, or an error with its code, to standard output.
//!
//! | Command | Action |
//! | --- | --- |
//! | `ADD` | adds an interface to a container, and creates the network if necessary |
//! | `DEL` | removes the interface; succeeds even if it no longer exists |
//! | `CHECK` | compares the interface with the result of `ADD` |
//! | `GC` | removes the interfaces that the runtime does not list as valid |
//! | `STATUS` | reports whether `ADD` can succeed |
//! | `VERSION` | reports the supported versions of the specification |
//!
//! Another plugin can name this one as its `ipam.type`. This plugin then only allocates addresses.

use std::process::ExitCode;

use serde_json::Value;

use call::Call;
use config::Config;
use failure::Failure;
use version::{Step, VERSIONS, Version};

use crate::input;
use crate::switch::finish;

mod call;
mod config;
mod failure;
mod ipam;
mod reply;
mod spelling;
mod steps;
mod version;

/// Runs the CNI command given in the environment.
pub fn run() -> ExitCode {
    let (version, done) = match input::read(std::io::stdin().lock()) {
        Ok(config) => answer(&config),
        Err(error) => (Version::NEWEST, Err(Failure::new(Failure::IO, format!("standard input: {error}")))),
    };
    finish(done.map_err(|failure| failure.json(version)))
}

/// Runs the command, and returns its result along with the specification version to report it in.
fn answer(config: &[u8]) -> (Version, Result<Option<Value>, Failure>) {
    let step = match call::step() {
        Ok(Step::Version) => return (Version::NEWEST, Ok(Some(VERSIONS.clone()))),
        Ok(step) => step,
        Err(failure) => return (Version::NEWEST, Err(failure)),
    };

    let (version, object) = match version::of(config, step) {
        Ok(found) => found,
        Err(failure) => return (Version::NEWEST, Err(failure)),
    };

    let done = Call::read(step, config).and_then(|call| {
        let mut config = Config::parse(version, step, object)?;
        if step == Step::Add {
            config.runtime.add_arguments(&call.arguments)?;
        }
        steps::carry_out(&call, config)
    });
    (version, done)
}
