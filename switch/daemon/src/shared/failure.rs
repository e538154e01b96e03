//! Constructors for the API errors that failed requests return.

use vswitch_consensus::service::ClusterError;
use vswitch_proto::api::{Error, ErrorKind};
use vswitch_state::{Container, LookupError, Network, Rejected, View};

pub fn find_network<'a>(view: View<'a>, reference: &str) -> Result<&'a Network, Error> {
    view.find_network(reference).map_err(lookup_failed)
}

pub fn find_container<'a>(view: View<'a>, reference: &str) -> Result<&'a Container, Error> {
    view.find_container(reference).map_err(lookup_failed)
}

/// Returns the API error for a name that is unknown or ambiguous.
pub fn lookup_failed(failed: LookupError) -> Error {
    error(failed.kind(), failed.to_string())
}

pub fn error(kind: ErrorKind, message: impl Into<String>) -> Error {
    Error { kind, message: message.into(), exit_code: None }
}

/// Returns the API error for a command that the state machine rejected.
pub fn rejected(rejected: &Rejected) -> Error {
    error(rejected.kind(), rejected.to_string())
}

pub fn cluster_failed(failed: ClusterError) -> Error {
    error(failed.kind(), failed.to_string())
}
