//! Parses containerlab topology files and plans how to deploy them. This crate does no I/O. It turns the text of a file into a
//! [`Lab`], and compares that with what already exists to compute the remaining [steps](plan).
//!
//! A file that is a Go template is first rendered by [`template`]. The text is then read in four stages:
//!
//! 1. [`variables`] expands environment variables.
//! 2. [`yaml`] parses the text into a tree that records the position of every value.
//! 3. [`levels`] checks the keys and merges inherited settings.
//! 4. [`node`], [`links`] and [`topology`] interpret the nodes and links, and [`addresses`] numbers the links.
//!
//! [`run_args`] converts a node to arguments for `docker run`, `podman run` or `vswitchctl run`. [`limits`] defines the size limits
//! for files.
#![forbid(unsafe_code)]
#![deny(clippy::disallowed_methods)]

pub mod addresses;
pub mod bridges;
pub mod change;
pub mod env_file;
pub mod export;
pub mod extras;
pub mod hosts;
pub mod image;
pub mod labels;
pub mod levels;
pub mod limits;
pub mod links;
pub mod management_driver;
pub mod names;
pub mod netem;
pub mod node;
pub mod own_network;
pub mod plan;
pub mod run_args;
pub mod seed;
pub mod startup;
pub mod template;
pub mod topology;
pub mod variables;
pub mod vm;
pub mod yaml;

pub use hosts::{Copies, HostName};
pub use links::{End, Network};
pub use node::{HOST, Kind, NetworkMode, Node, Pull};
pub use topology::{Environment, Lab, Management, digest, read};

use std::fmt::{self, Display};

/// A position in a file. Lines and columns are counted from 1.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    pub line: u64,
    pub column: u64,
}

/// An error or warning about a topology file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct Problem {
    pub place: Option<Place>,
    pub message: String,
    /// Whether this warning is about a misspelled key. Such a lab must not start, but can still be inspected and removed.
    pub is_misspelling: bool,
}

impl Problem {
    pub fn at(place: Place, message: impl Display) -> Problem {
        Problem { place: Some(place), ..Problem::of_file(message) }
    }

    pub fn of_file(message: impl Display) -> Problem {
        Problem { place: None, message: message.to_string(), is_misspelling: false }
    }
}

impl Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.place {
            Some(Place { line, column }) => write!(f, "line {line}, column {column}: {}", self.message),
            None => f.write_str(&self.message),
        }
    }
}

#[cfg(test)]
mod tests;
