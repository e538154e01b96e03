//! Errors of the client.

use std::io;
use std::time::Duration;

use vswitch_proto::api;
use vswitch_proto::api::stream::StreamError;

/// The reason why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The daemon refused the request, or failed to carry it out.
    #[error("{}", .0.message)]
    Refused(api::Error),
    /// The request is longer than the daemon accepts. It was not sent.
    #[error("{part} of the request has {bytes} bytes, the limit is {bytes_max}; {remedy}")]
    TooLong { part: &'static str, bytes: usize, bytes_max: usize, remedy: &'static str },
    #[error("cannot connect to the daemon: {0}")]
    Connect(#[source] io::Error),
    /// The connection ended before the response or stream was complete.
    #[error("the daemon closed the connection")]
    Closed,
    #[error("the daemon did not answer within {} s", .0.as_secs())]
    Timeout(Duration),
    /// The response does not match this version of vswitchd's API. The string describes the response.
    #[error("the daemon sent {0}")]
    Foreign(String),
    /// A stream contains an invalid frame.
    #[error("the daemon sent an invalid stream: {0}")]
    Stream(#[from] StreamError),
}

impl Error {
    /// Whether the daemon could not be reached, or did not complete its response. The same request may succeed later.
    pub fn is_unreachable(&self) -> bool {
        matches!(self, Error::Connect(_) | Error::Closed | Error::Timeout(_))
    }

    /// Whether the daemon reported that the object does not exist.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Error::Refused(error) if error.kind == api::ErrorKind::NotFound)
    }
}
