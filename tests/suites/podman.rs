//! Containers run by a real Podman.

vswitch_needs::needs!(Root);

mod client_addresses;
mod names;
mod restrictions;
mod with_podman;
