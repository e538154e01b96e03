//! Containers run by a real Podman.

vswitch_needs::needs!(Root);

mod with_podman;
