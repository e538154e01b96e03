//! The plugin with a real Docker Engine: the networking guide run with `docker` itself, and recovery from failures.

vswitch_needs::needs!(Root);

pub mod with_docker;
mod with_docker_of_any_version;
