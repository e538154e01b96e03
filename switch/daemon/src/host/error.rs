//! The error of an action on the host.

use super::interface::InterfaceError;
use vswitch_sys::netns::NetNsError;

#[derive(Debug, thiserror::Error)]
pub enum HostError {
    #[error("{name}: its network namespace is gone")]
    NoNamespace { name: String },
    #[error("{name}: cannot open its network namespace: {error}")]
    Namespace { name: String, error: NetNsError },
    #[error(
        "{name}: it runs in another user namespace than vswitchd, as happens when rootless Docker restarts: run `vswitchctl \
         restart {name}`"
    )]
    OtherUserNamespace { name: String },
    #[error("{name}: cannot open its network namespace: the file system that holds it is not responding")]
    NoAnswer { name: String },
    #[error("{name}: cannot create {interface}: {error}")]
    Attach { name: String, interface: String, error: InterfaceError },
    #[error("{name}: cannot change its link: {error}")]
    Link { name: String, error: InterfaceError },
    #[error("{name}: cannot create {interface}: {reason}")]
    Join { name: String, interface: String, reason: String },
    #[error("{name}: cannot set the routes: {reason}")]
    Routes { name: String, reason: String },
    #[error("{name}: cannot write its hosts file: {error}")]
    Hosts { name: String, error: std::io::Error },
    #[error("{reason}")]
    Publish { reason: String },
    #[error("{reason}")]
    External { reason: String },
}

impl HostError {
    /// Returns whether the error means that the namespace does not exist, as opposed to a failure to open it.
    pub fn is_absence(&self) -> bool {
        match self {
            HostError::NoNamespace { .. } => true,
            HostError::Namespace { error, .. } => match error {
                NetNsError::NoProcess(_) | NetNsError::NotNetNs { .. } => true,
                NetNsError::Open { source, .. } => {
                    matches!(source.kind(), std::io::ErrorKind::NotFound | std::io::ErrorKind::NotADirectory)
                }
                NetNsError::Create(_) | NetNsError::Identify { .. } => false,
            },
            _ => false,
        }
    }
}
