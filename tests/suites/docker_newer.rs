//! Runs the `docker` suite with Docker 28 or later, on Debian testing machines. `make test-engines` uses Docker 26 instead.

vswitch_needs::needs!(FullRun, Root);

#[path = "docker/with_docker.rs"]
mod with_docker_newer;
