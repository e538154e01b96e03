//! Types shared by all parts of vswitch: identifiers, wire formats, API types and replicated commands.
//!
//! This crate performs no I/O and reads no clock. It is `no_std` (with `alloc`), so the compiler enforces
//! this.
//!
//! Modules in reading order:
//!
//! 1. [`id`]: checked newtypes; no other crate uses raw integers or strings for identifiers.
//! 2. [`wire`]: views over the bytes of the protocol headers that vswitch handles.
//! 3. [`command`]: entries of the replicated log.
//! 4. [`stored`]: protocol levels, which version the data stored in logs and sent between nodes.
//! 5. [`peer`]: messages between the nodes of a replicated group, and the entries of its log.
//! 6. [`docker`]: calls from Docker Engine to its network and IPAM plugin.
//! 7. [`address`]: parsing of the addresses that users enter.
//! 8. [`security`]: port security of a network.
//! 9. [`text`]: encoding of arbitrary bytes as strings, and decoding of text files.
//! 10. [`api`]: requests and responses of the daemon's HTTP API, and the framing of attached streams.
//! 11. [`key_exchange`]: the messages with which two nodes agree on keys for encrypted networks.
//! 12. [`qemu`]: the command-line options that connect QEMU to the switch.
//! 13. [`port_syntax`]: parsing of the published and exposed ports that users enter.
#![no_std]
#![forbid(unsafe_code)]
#![deny(clippy::disallowed_methods)]
// These macros panic if the write fails, as it does on a full disk.
#![cfg_attr(not(test), deny(clippy::print_stderr, clippy::print_stdout))]

extern crate alloc;

pub mod address;
pub mod api;
pub mod command;
pub mod docker;
pub mod id;
pub mod key_exchange;
pub mod peer;
pub mod port_syntax;
pub mod qemu;
pub mod security;
#[cfg(feature = "spelling")]
pub mod spelling;
pub mod stored;
pub mod text;
pub mod wire;
