//! Errors with the codes of the specification (CNI 1.1, section 5, "Error").

use serde_json::{Value, json};
use vswitch_client::Error;
use vswitch_proto::api::ErrorKind;

use super::version::Version;
use crate::switch::told;

/// The error of a failed CNI command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Failure {
    pub(super) code: u64,
    pub(super) message: String,
}

impl Failure {
    pub(super) const VERSION: u64 = 1;
    pub(super) const UNKNOWN_KEY: u64 = 2;
    pub(super) const NO_CONTAINER: u64 = 3;
    pub(super) const ENVIRONMENT: u64 = 4;
    pub(super) const IO: u64 = 5;
    pub(super) const DECODING: u64 = 6;
    pub(super) const CONFIG: u64 = 7;
    pub(super) const TRY_AGAIN: u64 = 11;
    /// Error code for `STATUS`: the plugin cannot handle `ADD` requests.
    pub(super) const NOT_AVAILABLE: u64 = 50;
    /// Error code for `STATUS`: the plugin cannot handle `ADD` requests, and existing containers may have limited connectivity.
    pub(super) const LIMITED: u64 = 51;
    /// The first error code that the specification leaves to plugins.
    pub(super) const OWN: u64 = 100;

    pub(super) fn new(code: u64, message: impl Into<String>) -> Failure {
        Failure { code, message: message.into() }
    }

    /// Creates an error for an invalid configuration.
    pub(super) fn config(message: impl Into<String>) -> Failure {
        Failure::new(Failure::CONFIG, message)
    }

    pub(super) fn json(&self, version: Version) -> Value {
        json!({ "cniVersion": version.text(), "code": self.code, "msg": self.message })
    }
}

impl From<Error> for Failure {
    /// Converts the error of a daemon request to a CNI error.
    fn from(error: Error) -> Failure {
        let code = match &error {
            Error::Refused(refused) => match refused.kind {
                ErrorKind::Invalid | ErrorKind::NotFound => Failure::CONFIG,
                // A conflict may be temporary: a stopping container may still hold the address or name.
                ErrorKind::NoQuorum | ErrorKind::Busy | ErrorKind::Conflict => Failure::TRY_AGAIN,
                ErrorKind::Failed => Failure::OWN,
            },
            error if error.is_unreachable() => Failure::TRY_AGAIN,
            _ => Failure::OWN,
        };
        Failure::new(code, told(error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_that_may_pass_ask_for_another_attempt() {
        let code = |kind| {
            let refused = vswitch_proto::api::Error { kind, message: "no".into(), exit_code: None };
            Failure::from(Error::Refused(refused)).code
        };
        for passing in [ErrorKind::Conflict, ErrorKind::NoQuorum, ErrorKind::Busy] {
            assert_eq!(code(passing), 11, "{passing:?}");
        }
        assert_eq!((code(ErrorKind::Invalid), code(ErrorKind::Failed)), (7, 100));
    }
}
