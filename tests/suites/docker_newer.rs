//! Runs the `docker` suite with Docker 26, on Debian 13 machines.

vswitch_needs::needs!(FullRun, Root);

#[path = "docker/with_docker.rs"]
mod with_docker_26;
