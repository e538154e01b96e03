//! Wraps the API client, and turns its errors and warnings into messages for the user.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::unistd::{Gid, Group};
use serde::de::DeserializeOwned;
use vswitch_client::{Capture, Connection, Error, Events, Logs, LostSocket, SYSTEM_SOCKET, Stream};
use vswitch_proto::api::Exec;

pub use vswitch_client::{ANSWER_TIMEOUT, Call};

use crate::failure::{FAILED, Failure, UNREACHABLE, warn};

/// [`vswitch_client::Client`] whose errors are [`Failure`]s.
#[derive(Debug, Clone)]
pub struct Client(vswitch_client::Client);

impl Client {
    pub fn new(socket: PathBuf) -> Client {
        Client(vswitch_client::Client::new(socket))
    }

    pub fn socket(&self) -> &Path {
        self.0.socket()
    }

    pub async fn fetch<T: DeserializeOwned>(&self, call: Call) -> Result<T, Failure> {
        self.0.fetch(call).await.map_err(|error| self.failure(error))
    }

    pub async fn fetch_bytes(&self, call: Call) -> Result<Vec<u8>, Failure> {
        self.0.fetch_bytes(call).await.map(Into::into).map_err(|error| self.failure(error))
    }

    /// Sends a request that returns no data. Warnings are ignored.
    pub async fn perform(&self, call: Call) -> Result<(), Failure> {
        self.0.perform(call).await.map(drop).map_err(|error| self.failure(error))
    }

    /// Sends a request like [`Client::perform`], and prints the daemon's warnings.
    pub async fn perform_warned(&self, call: Call) -> Result<(), Failure> {
        self.perform_for_warnings(call).await?.iter().for_each(warn);
        Ok(())
    }

    /// Performs a call, and returns the daemon's warnings instead of printing them.
    pub async fn perform_for_warnings(&self, call: Call) -> Result<Vec<String>, Failure> {
        self.0.perform(call).await.map_err(|error| self.failure(error))
    }

    pub async fn attach(&self, container: &str, foreground: bool) -> Result<Stream, Failure> {
        self.0.attach(container, foreground).await.map_err(|error| self.failure(error))
    }

    pub async fn exec(
        &self,
        container: &str,
        exec: &Exec,
        size: Option<(u16, u16)>,
    ) -> Result<(Stream, Option<String>), Failure> {
        self.0.exec(container, exec, size).await.map_err(|error| self.failure(error))
    }

    pub async fn forward(&self, container: &str, port: u16) -> Result<Connection, Failure> {
        self.0.forward(container, port).await.map_err(|error| self.failure(error))
    }

    pub async fn logs(&self, call: Call) -> Result<Logs, Failure> {
        self.0.logs(call).await.map_err(|error| self.failure(error))
    }

    pub async fn capture(&self, call: Call) -> Result<Capture, Failure> {
        self.0.capture(call).await.map_err(|error| self.failure(error))
    }

    pub async fn events(&self, since_ms: Option<u64>, until_ms: Option<u64>) -> Result<Events, Failure> {
        Events::between(self.0.clone(), since_ms, until_ms).await.map_err(|error| self.failure(error))
    }

    /// Converts a client error to a failure whose message names the socket and suggests a fix.
    pub fn failure(&self, error: Error) -> Failure {
        let path = self.0.socket().display();
        let (code, message) = match error {
            Error::Refused(error) => return error.into(),
            Error::TooLong { .. } => return Failure::usage(error),
            Error::Connect(cause) => {
                let (cause, remedy) = match cause.kind() {
                    ErrorKind::NotFound => (
                        "there is no such socket".into(),
                        "start vswitchd, or specify its socket with -H".into(),
                    ),
                    ErrorKind::PermissionDenied => {
                        ("permission denied".into(), without_access(self.0.socket()))
                    }
                    ErrorKind::ConnectionRefused => {
                        ("connection refused".into(), "start vswitchd, or specify its socket with -H".into())
                    }
                    _ => (cause.to_string(), "specify the socket of vswitchd with -H".into()),
                };
                let remedy = self
                    .lost_socket()
                    .map_or(remedy, |lost| format!("{lost}, or specify its socket with -H"));
                (UNREACHABLE, format!("cannot reach the daemon at unix://{path}: {cause}; {remedy}"))
            }
            Error::Closed => {
                let what = "closed the connection before it answered; see its log";
                (UNREACHABLE, format!("the daemon at unix://{path} {what}"))
            }
            Error::Timeout(limit) => {
                let limit_s = limit.as_secs();
                (
                    UNREACHABLE,
                    format!("the daemon at unix://{path} did not answer within {limit_s} s; see its log"),
                )
            }
            error @ (Error::Foreign(_) | Error::Stream(_)) => (
                FAILED,
                format!("unix://{path}: {error}; is this the socket of a vswitchd of this version? (see -H)"),
            ),
        };

        Failure::new(code, message)
    }

    /// Returns the user's daemon if it has lost its socket, unless the user chose an unrelated socket. A client whose user has no
    /// socket falls back to the system's.
    fn lost_socket(&self) -> Option<LostSocket> {
        LostSocket::find()
            .filter(|lost| self.socket() == lost.socket || self.socket() == Path::new(SYSTEM_SOCKET))
    }
}

/// Returns advice for a user who lacks permission to use the socket.
fn without_access(socket: &Path) -> String {
    let group = std::fs::metadata(socket).map_or(0, |found| found.gid());
    match Group::from_gid(Gid::from_raw(group)) {
        Ok(Some(Group { name, .. })) if group != 0 => {
            format!(
                "start your own daemon with vswitchd --detach, use sudo, or join the socket's group (equivalent to root access) and log in again: sudo usermod -aG {name} $USER"
            )
        }
        _ => "start your own daemon with vswitchd --detach, or use sudo".into(),
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::time::Duration;

    use vswitch_proto::api;

    use super::*;
    use crate::failure::NOT_FOUND;

    #[test]
    fn errors_say_what_to_do() {
        let client = Client::new("/run/d.sock".into());
        let not_found = api::Error {
            kind: api::ErrorKind::NotFound,
            message: "no network 'x'; see network ls".into(),
            exit_code: None,
        };
        for (error, code, message) in [
            (Error::Refused(not_found), NOT_FOUND, "no network 'x'; see network ls"),
            (
                Error::Connect(io::ErrorKind::NotFound.into()),
                UNREACHABLE,
                "cannot reach the daemon at unix:///run/d.sock: there is no such socket; start vswitchd, or specify its socket with -H",
            ),
            (
                Error::Connect(io::ErrorKind::PermissionDenied.into()),
                UNREACHABLE,
                "cannot reach the daemon at unix:///run/d.sock: permission denied; start your own daemon with vswitchd --detach, or use sudo",
            ),
            (
                Error::Closed,
                UNREACHABLE,
                "the daemon at unix:///run/d.sock closed the connection before it answered; see its log",
            ),
            (
                Error::Timeout(Duration::from_secs(60)),
                UNREACHABLE,
                "the daemon at unix:///run/d.sock did not answer within 60 s; see its log",
            ),
            (
                Error::Foreign("HTTP status 404".into()),
                FAILED,
                "unix:///run/d.sock: the daemon sent HTTP status 404; is this the socket of a vswitchd of this \
                 version? (see -H)",
            ),
        ] {
            let failure = client.failure(error);
            assert_eq!((failure.code(), failure.to_string().as_str()), (code, message));
        }
    }
}
