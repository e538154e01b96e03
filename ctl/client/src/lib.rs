//! A client for vswitchd's API: HTTP/1.1 over its Unix socket, one connection per request.
//!
//! ```no_run
//! # async fn example() -> Result<(), vswitch_client::Error> {
//! use vswitch_client::{Call, Client};
//! use vswitch_proto::api::Network;
//!
//! let client = Client::new("/run/vswitch/vswitchd.sock");
//! let networks: Vec<Network> = client.fetch(Call::get(&["networks"])).await?;
//! # Ok(())
//! # }
//! ```
//!
//! [`Client::fetch`] and its siblings send one [`Call`] and read the response. [`Client::attach`], [`Client::exec`],
//! [`Client::logs`] and [`Events::between`] open streams. Code without an async runtime uses [`blocking::Client`].
//!
//! If the connection breaks before the response is complete, the request is sent once more. This is safe: requests that
//! change something carry an `Idempotency-Key`, so the daemon applies them only once. Responses are not trusted: their
//! size is limited, and a response that does not come from vswitchd is reported as a distinct error.
//!
//! Responses of a later daemon are accepted. Unknown keys are skipped, and the comment of each enum says whether it can gain values,
//! and what they are decoded as. To send a response's data back without losing such keys, fetch it as a [`serde_json::Value`].
#![forbid(unsafe_code)]

pub mod blocking;
mod call;
mod capture;
mod client;
mod decode;
mod error;
mod events;
mod lost_socket;
mod socket;
mod stream;

pub use call::{ANSWER_TIMEOUT, Call};
pub use capture::Capture;
pub use client::{Client, Connection};
pub use error::Error;
pub use events::Events;
pub use lost_socket::LostSocket;
pub use socket::{SYSTEM_SOCKET, own_socket, socket};
pub use stream::{FrameReader, FrameWriter, Logs, Stream};

#[cfg(test)]
mod tests;
