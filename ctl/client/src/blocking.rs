//! The client for code without an async runtime.

use std::io;
use std::path::PathBuf;

use serde::de::DeserializeOwned;
use tokio::runtime::{Builder, Runtime};

use crate::call::Call;
use crate::client;
use crate::error::Error;

/// A [`Client`](crate::Client) whose methods block. Must not be used inside an async runtime.
#[derive(Debug)]
pub struct Client {
    client: client::Client,
    runtime: Runtime,
}

impl Client {
    /// Creates a client without connecting to the daemon.
    ///
    /// # Errors
    /// When the process has run out of file descriptors.
    pub fn new(socket: impl Into<PathBuf>) -> io::Result<Client> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        Ok(Client { client: client::Client::new(socket), runtime })
    }

    /// Sends a request and decodes the JSON response.
    ///
    /// # Errors
    /// As [`Client::fetch`](crate::Client::fetch).
    pub fn fetch<T: DeserializeOwned>(&self, call: Call) -> Result<T, Error> {
        self.runtime.block_on(self.client.fetch(call))
    }

    /// Sends a request that returns no data, and returns the daemon's warnings.
    ///
    /// # Errors
    /// As [`Client::fetch`](crate::Client::fetch).
    pub fn perform(&self, call: Call) -> Result<Vec<String>, Error> {
        self.runtime.block_on(self.client.perform(call))
    }
}
