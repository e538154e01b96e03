//! The daemon: what changes networks and containers, and who may ask for it.
//!
//! # Rooms
//! Each imports only those below it.
//!
//! | room | answers |
//! | --- | --- |
//! | [`program`] | the arguments, and which of the others they ask for |
//! | [`serve`], `events`, `recover`, `journal` | start, end, the log, and what follows from events and ticks |
//! | `http`, [`orchestrators`] | requests from outside, each a call of the rooms below |
//! | `read` | queries for the API |
//! | `containers`, `endpoints`, `networks`, [`cluster`] | the use cases, a file for each |
//! | `control` | the way that every change takes: asked for, in its turn, committed, followed by the host |
//! | `host` | interfaces, routes, names files and tunnels on this host |
//! | `shared` | what the daemon knows at present |
//! | [`config`], [`rootless`] | settings, and the start by an ordinary user |
//!
//! `docs/architecture.md` says where what is done.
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
