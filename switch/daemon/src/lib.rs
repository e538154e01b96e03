//! The vswitch daemon, which manages networks and containers and serves the API.
//!
//! # Layers
//! Each layer imports only the layers below it.
//!
//! | Layer | Responsibility |
//! | --- | --- |
//! | [`program`], `private` | parses the arguments and selects what to run |
//! | [`serve`], `events`, `recover`, `journal` | startup, shutdown, logging and the control loop |
//! | `http`, [`docker`] | external requests, each mapped to a call into the layers below |
//! | `admission` | which clients may connect, and how many |
//! | `diagnostics` | `doctor`, `verify`, `trace`, `capture` and the topology, which send probes or ask other nodes |
//! | `read` | read-only API queries, answered from this node's state and counters |
//! | `containers`, `endpoints`, `networks`, [`cluster`] | the use cases, one per file |
//! | `control` | the pipeline of every change: request, ordering, commit, and application to the host |
//! | `dns` | the DNS proxies in Docker's and Podman's containers |
//! | `paths` | the tunnels to other nodes, their keys, and the probes that test them |
//! | `host` | namespaces, interfaces, published ports and third-party drivers on this host |
//! | `shared` | the daemon's shared in-memory data |
//! | `fabric` | the fast path's network namespace: veth pairs, the VXLAN device and kernel NAT |
//! | `handover` | the descriptors that pass from one daemon to the next |
//! | [`config`], `socket`, [`rootless`], `apparmor` | settings, Unix sockets, and startup as an unprivileged user |
//!
//! `docs/architecture.md` describes where each feature is implemented.
#![forbid(unsafe_code)]
// These macros panic if the write fails, as it does on a full disk.
#![cfg_attr(not(test), deny(clippy::print_stderr, clippy::print_stdout))]

mod admission;
mod apparmor;
pub mod cluster;
pub mod config;
mod containers;
mod control;
mod diagnostics;
mod dns;
pub mod docker;
mod endpoints;
mod events;
mod fabric;
mod handover;
mod host;
mod http;
mod journal;
mod networks;
mod paths;
mod private;
pub mod program;
mod read;
mod recover;
pub mod rootless;
pub mod serve;
mod shared;
mod socket;
