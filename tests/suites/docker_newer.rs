//! Runs the `docker` suite with Docker 26, on Debian 13 machines.

#[path = "docker/with_docker.rs"]
mod with_docker_26;
