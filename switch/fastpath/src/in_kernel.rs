//! Tests that load the eBPF programs into the kernel. They require root on the machine, and `make test` skips them otherwise.

mod checks;
mod fabric;
mod frames;
mod lan;
mod model;
pub(crate) mod mutation;
mod nat;
mod outdated;
mod traffic;
mod wires;
