//! The DNS proxies that run inside the network namespaces of Docker's and Podman's containers (ADR 51).

pub mod docker;
pub mod podman;
