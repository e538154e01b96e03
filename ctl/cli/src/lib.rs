//! Errors with exit codes, messages, signal handling and file output, shared by `vswitchctl` and the crate that deploys labs.
#![forbid(unsafe_code)]

pub mod client;
pub mod failure;
pub mod interrupt;
pub mod private_file;
