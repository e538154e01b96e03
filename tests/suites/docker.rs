//! The plugin with a real Docker Engine: the networking guide run with `docker` itself, and recovery from failures.
//!
//! All module names begin with `with_docker`, so that they can be excluded when Docker cannot run for lack of root.

pub mod with_docker;
mod with_docker_of_any_version;
