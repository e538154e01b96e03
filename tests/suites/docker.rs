//! The plugin with a real Docker Engine: the networking guide run with `docker` itself, and recovery from failures.
//!
//! The tests in `with_docker` run with Docker 28 or later, unless the run selects another version; see `Host::new`.

vswitch_needs::needs!(Root);

mod engine29;
pub mod with_docker;
mod with_docker_of_any_version;
