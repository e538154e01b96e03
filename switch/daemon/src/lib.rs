//! The vswitch daemon, which manages networks and containers and serves the API.
//!
//! # Layers
//! Each layer imports only the layers below it.
//!
//! | Layer | Responsibility |
//! | --- | --- |
//! | [`program`] | parses the arguments and selects what to run |
//! | [`serve`], `events`, `recover`, `journal` | startup, shutdown, logging and the control loop |
//! | `http`, [`orchestrators`] | external requests, each mapped to a call into the layers below |
//! | `read` | read-only API queries |
//! | `containers`, `endpoints`, `networks`, [`cluster`] | the use cases, one per file |
//! | `control` | the pipeline of every change: request, ordering, commit, and application to the host |
//! | `host` | interfaces, routes, hosts files and tunnels on this host |
//! | `shared` | the daemon's shared in-memory data |
//! | [`config`], [`rootless`] | settings, and startup as an unprivileged user |
//!
//! `docs/architecture.md` describes where each feature is implemented.
#![forbid(unsafe_code)]

mod admission;
pub mod cluster;
pub mod config;
mod containers;
mod control;
mod endpoints;
mod events;
mod host;
mod http;
mod journal;
mod networks;
pub mod orchestrators;
pub mod program;
mod read;
mod recover;
pub mod rootless;
pub mod serve;
mod shared;
mod socket;
