//! Sends requests over the daemon's socket.

use std::path::{Path, PathBuf};
use std::time::Duration;

use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::upgrade::Upgraded;
use hyper::{Request, Response, StatusCode, header};
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use tokio::net::UnixStream;
use vswitch_proto::api::{self, Exec, Warned};

use crate::call::{ANSWER_TIMEOUT, Call};
use crate::capture::Capture;
use crate::decode::decode;
use crate::error::Error;
use crate::stream::{Logs, Stream};

/// Maximum size of a response, in bytes. Each container takes about 1 KiB in a list.
const ANSWER_BYTES_MAX: usize = 64 << 20;

/// The protocol that a connection is upgraded to. It carries [`api::stream`] frames in both directions.
const STREAM_PROTOCOL: &str = "vswitch-stream";

/// A connection to a TCP port inside a container.
pub type Connection = TokioIo<Upgraded>;

/// A client for the daemon at one socket path.
#[derive(Debug, Clone)]
pub struct Client {
    socket: PathBuf,
}

impl Client {
    /// Creates a client without connecting to the daemon.
    pub fn new(socket: impl Into<PathBuf>) -> Client {
        Client { socket: socket.into() }
    }

    /// Path of the daemon's socket.
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// Sends a request and decodes the JSON response.
    ///
    /// # Errors
    /// [`Error::Refused`] with the daemon's own error, or the reason why there is no valid response.
    pub async fn fetch<T: DeserializeOwned>(&self, call: Call) -> Result<T, Error> {
        decode(&self.answer(call).await?)
    }

    /// Sends a request whose response is not JSON.
    ///
    /// # Errors
    /// As [`Client::fetch`].
    pub async fn fetch_bytes(&self, call: Call) -> Result<Bytes, Error> {
        self.answer(call).await
    }

    /// Sends a request that returns no data, and returns the daemon's warnings, one line each.
    ///
    /// # Errors
    /// As [`Client::fetch`].
    pub async fn perform(&self, call: Call) -> Result<Vec<String>, Error> {
        let answer = self.answer(call).await?;
        Ok(serde_json::from_slice::<Warned>(&answer).unwrap_or_default().warnings)
    }

    /// Attaches to the process of a running container. If the client reads too slowly, the daemon normally disconnects it. With
    /// `foreground`, the daemon waits for the client instead.
    ///
    /// # Errors
    /// As `Client::fetch`.
    pub async fn attach(&self, container: &str, foreground: bool) -> Result<Stream, Error> {
        let call = Call::post(&["containers", container, "attach"]);
        let call = call.query("foreground", if foreground { "true" } else { "false" });
        Ok(self.upgrade(call).await?.0)
    }

    /// Runs a command in a container. Returns the command's stream and, if the daemon assigned one, the exec number for sending
    /// signals (`POST /v1/containers/{ref}/exec/{number}/kill`). `size` is the terminal size, as for [`Call::terminal`].
    ///
    /// # Errors
    /// As [`Client::fetch`].
    pub async fn exec(
        &self,
        container: &str,
        request: &Exec,
        size: Option<(u16, u16)>,
    ) -> Result<(Stream, Option<String>), Error> {
        self.upgrade(Call::post(&["containers", container, "exec"]).terminal(size).body(request)).await
    }

    /// Opens a connection to a TCP port from inside a container, and returns it as a bidirectional stream.
    ///
    /// # Errors
    /// As [`Client::fetch`].
    pub async fn forward(&self, container: &str, port: u16) -> Result<Connection, Error> {
        let call = Call::post(&["containers", container, "forward"]).query("port", &port.to_string());
        Ok(TokioIo::new(self.switch(call).await?.0))
    }

    /// Reads the log of a container; `call` is a `GET /v1/containers/{ref}/logs`.
    ///
    /// # Errors
    /// As [`Client::fetch`].
    pub async fn logs(&self, call: Call) -> Result<Logs, Error> {
        Ok(Logs::new(self.body(call).await?))
    }

    /// Reads a capture; `call` is a `GET /v1/capture`.
    ///
    /// # Errors
    /// As [`Client::fetch`].
    pub async fn capture(&self, call: Call) -> Result<Capture, Error> {
        let response = self.begin(call).await?;
        let number = number(&response, api::CAPTURE_HEADER)
            .ok_or_else(|| Error::Foreign("a capture without a number".into()))?;
        Ok(Capture::new(number, response.into_body()))
    }

    async fn answer(&self, call: Call) -> Result<Bytes, Error> {
        let mut result = self.exchange(&call).await;
        if matches!(result, Err(Error::Closed)) {
            result = self.exchange(&call).await;
        }
        match result? {
            (status, body) if status.is_success() => Ok(body),
            (status, body) => Err(refusal(status, &body)),
        }
    }

    async fn exchange(&self, call: &Call) -> Result<(StatusCode, Bytes), Error> {
        let whole = async {
            let response = self.send(call, None).await?;
            let status = response.status();
            Ok((status, read_body(response.into_body()).await?))
        };
        match call.timeout {
            Some(limit) => within(limit, whole).await,
            None => whole.await,
        }
    }

    /// Sends a request and returns as soon as the response headers have arrived.
    async fn send(&self, call: &Call, upgrade: Option<&str>) -> Result<Response<Incoming>, Error> {
        call.check()?;

        let stream = UnixStream::connect(&self.socket).await.map_err(Error::Connect)?;
        let handshake = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await;
        let (mut sender, connection) = handshake.map_err(broken)?;
        // Connection errors can be ignored here, because the sender and the body also report them.
        tokio::spawn(async { drop(connection.with_upgrades().await) });

        let mut request = Request::builder()
            .method(call.method.clone())
            .uri(&call.uri)
            .header(header::HOST, "vswitchd")
            .header(header::CONTENT_TYPE, call.content_type);
        if let Some(key) = &call.key {
            request = request.header("Idempotency-Key", key);
        }
        if let Some(id) = call.last_event_id {
            request = request.header("Last-Event-ID", id);
        }
        if let Some(protocol) = upgrade {
            request = request.header(header::CONNECTION, "Upgrade").header(header::UPGRADE, protocol);
        }

        let request =
            request.body(Full::new(call.body.clone())).expect("paths and header values are encoded");
        sender.send_request(request).await.map_err(broken)
    }

    /// Sends a request and returns the response body as a stream, without waiting for all of it.
    pub(crate) async fn body(&self, call: Call) -> Result<Incoming, Error> {
        Ok(self.begin(call).await?.into_body())
    }

    /// Sends a request, checks that the status is a success, and returns the response without reading its body.
    async fn begin(&self, call: Call) -> Result<Response<Incoming>, Error> {
        let response = within(ANSWER_TIMEOUT, self.send(&call, None)).await?;
        if response.status().is_success() { Ok(response) } else { Err(refused(response).await) }
    }

    /// Sends a request that upgrades the connection to a frame stream. Also returns the exec number, if there is one.
    async fn upgrade(&self, call: Call) -> Result<(Stream, Option<String>), Error> {
        let (upgraded, exec) = self.switch(call).await?;
        Ok((Stream::new(TokioIo::new(upgraded)), exec))
    }

    /// Sends an HTTP upgrade request, and returns the raw connection and the exec number, if there is one.
    async fn switch(&self, call: Call) -> Result<(Upgraded, Option<String>), Error> {
        let response = within(ANSWER_TIMEOUT, self.send(&call, Some(STREAM_PROTOCOL))).await?;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            let exec = number(&response, api::EXEC_HEADER);
            let upgraded: Upgraded = hyper::upgrade::on(response).await.map_err(broken)?;
            return Ok((upgraded, exec));
        }
        if response.status().is_success() {
            return Err(Error::Foreign("a response without the upgrade to a stream".into()));
        }
        Err(refused(response).await)
    }
}

/// Reads the exec number or capture number from a response header. The daemon assigns these numbers.
fn number(response: &Response<Incoming>, header: &str) -> Option<String> {
    response.headers().get(header)?.to_str().ok().map(String::from)
}

async fn within<T>(limit: Duration, work: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    tokio::time::timeout(limit, work).await.unwrap_or(Err(Error::Timeout(limit)))
}

async fn refused(response: Response<Incoming>) -> Error {
    let status = response.status();
    match within(ANSWER_TIMEOUT, read_body(response.into_body())).await {
        Ok(body) => refusal(status, &body),
        Err(error) => error,
    }
}

fn refusal(status: StatusCode, body: &[u8]) -> Error {
    match decode::<api::Error>(body) {
        Ok(error) => Error::Refused(error),
        Err(_) => Error::Foreign(format!("HTTP status {}", status.as_u16())),
    }
}

fn broken(error: hyper::Error) -> Error {
    if error.is_parse() { Error::Foreign("a response that is not HTTP".into()) } else { Error::Closed }
}

async fn read_body(body: Incoming) -> Result<Bytes, Error> {
    match Limited::new(body, ANSWER_BYTES_MAX).collect().await {
        Ok(collected) => Ok(collected.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => {
            Err(Error::Foreign("a response of more than 64 MiB".into()))
        }
        Err(_) => Err(Error::Closed),
    }
}
