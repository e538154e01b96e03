//! Encryption of the VXLAN packets between two nodes: key exchange, packet protection and path MTU discovery.
//!
//! # Theory of operation
//! A *security association* is a pair of keys, one for each direction between two nodes. One call over the cluster's TLS
//! transport creates it: both nodes contribute an ephemeral X25519 key, and derive the packet keys with HKDF-SHA256.
//!
//! The control plane owns a [`Keyring`]. It tells the keyring which peers exist and what they answered, and executes the
//! [`Action`]s that [`Keyring::poll`] returns. One of these actions publishes an immutable [`KeyTable`], with which the workers
//! encrypt ([`Route::encrypt`]) and decrypt ([`KeyTable::decrypt`]). Workers record what they receive in atomic variables of the
//! association, which the keyring reads when it is polled. They never wait for the control plane or wake it.
//!
//! An association goes through these steps:
//!
//! 1. The responder installs it before it answers the call, and the caller installs it when the answer arrives. From then on, each
//!    node can receive with it.
//! 2. The caller sends echo requests. The worker that receives one replies at once.
//! 3. The first packet that a node receives *confirms* the association, because it proves that the peer has installed it. Workers
//!    send frames with the newest confirmed association, so they switch to it immediately and no frame is lost.
//! 4. Any other association is removed once it has been unused for 150 seconds. After simultaneous calls, the nodes may disagree
//!    about which association is the newest. Both associations then stay in use, one in each direction, until the next renewal.
//!
//! Echo requests check that the peer answers and that the path MTU still holds. They are frequent only while frames go unanswered.
//! After about 15 seconds of unanswered requests, the node calls the peer again. A node that restarts has no associations, and so
//! calls its peers at once.
//!
//! # Invariants
//! 1. No nonce is used twice with a key. Keys exist only inside their association, each exchange consumes its private key, and
//!    every packet takes its counter from an atomic variable next to the key.
//! 2. No frame is sent with an association that is unconfirmed or beyond its [`Limits`]. The workers check this themselves, so it
//!    holds even if the control plane hangs.
//! 3. A packet changes nothing, not even a replay window, unless its tag is valid. Each packet is accepted at most once.
//! 4. The key identifies the sender of a packet. The source address only says where a peer may be; see `reach`.
//!    A relay forwards packets between peers that have no direct path, without having their keys.
//! 5. A peer has at most four associations, of about 22 KB each. Encryption and decryption allocate no memory.
//!
//! Modules in reading order: `association`, `window`, `table`, `relay` (the workers' side), `backoff`, `activity`, `path`, `reach`,
//! `peer`, `keyring` (the control plane's side).

mod activity;
mod association;
mod backoff;
mod keyring;
mod path;
mod peer;
mod reach;
mod relay;
mod table;
#[cfg(test)]
mod tests;
mod window;

pub use association::{Cipher, ExchangeError, Limits, Local, cpu_has_aes};
pub use keyring::{Action, CALL_TIMEOUT, Keyring, Member};
pub use peer::{PathStatus, PeerState, PeerStatus};
pub use ring::rand::SystemRandom;
pub use table::{KeyTable, Plaintext, Rejected, Route, SendBuffer, SendError, Target};
