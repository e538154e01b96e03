//! Tests that load the eBPF programs into the kernel.

vswitch_needs::needs!(FullRun, Root);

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
