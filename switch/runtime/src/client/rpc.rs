//! Requests to a shim over its Unix socket.
//!
//! Only two errors prove that no shim is serving the container: the socket does not exist, or nothing is listening on it. Other
//! errors, such as file descriptor exhaustion, a full backlog or a timeout, say nothing about the container's state.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep, timeout_at};
use vswitch_proto::api::Exit;
use vswitch_proto::api::stream::{Decoder, Frame, PAYLOAD_BYTES_MAX, REQUEST_BYTES_MAX};

use crate::protocol::{Answer, Request};
use vswitch_sys::process::is_stopped;

/// Timeout for a shim's response. A shim responds immediately to everything except `wait`, so a timeout means that the shim is
/// stopped or the host is overloaded or hung.
pub(super) const ANSWER_MAX: Duration = Duration::from_secs(30);
/// Shorter response timeout for a shim that is in the stopped state, for example after SIGSTOP.
const STOPPED_MAX: Duration = Duration::from_secs(5);
/// Delay between connection attempts while the socket's backlog is full.
const BACKLOG_PAUSE: Duration = Duration::from_millis(10);

#[derive(Debug, thiserror::Error)]
pub enum ShimError {
    #[error("the container is not running")]
    NotRunning,
    /// The command could not be executed. The container exits with this status.
    #[error("{}", .0.error)]
    NotStarted(Exit),
    /// The shim reported an error.
    #[error("{line}")]
    Refused { line: String },
    #[error(
        "the container's shim sent a response that this version does not understand: see shim.err in the container's directory"
    )]
    Protocol,
    #[error(
        "the container's shim does not answer and may be suspended; the container may still be running: check host process {0}"
    )]
    Unanswered(i32),
    #[error("cannot connect to the container's shim: {0}")]
    Unreachable(io::Error),
}

/// Sends one request and returns the response. `limit` is an optional timeout. `shim_pid` identifies the shim if it times out.
pub(super) async fn call(
    dir: &Path,
    request: &Request,
    shim_pid: i32,
    limit: Option<Duration>,
) -> Result<Answer, ShimError> {
    let call = async {
        let mut stream = self::request(dir, request).await?;
        answer(&mut stream).await
    };
    match limit {
        None => call.await,
        Some(limit) => within(limit, shim_pid, call).await,
    }
}

/// Applies a timeout to a request. Fails with [`ShimError::Unanswered`] after `limit`, or earlier if the shim process is stopped.
pub(super) async fn within<T>(
    limit: Duration,
    shim_pid: i32,
    call: impl Future<Output = Result<T, ShimError>>,
) -> Result<T, ShimError> {
    let deadline = Instant::now() + limit;
    let mut call = std::pin::pin!(call);
    let soon = timeout_at(deadline.min(Instant::now() + STOPPED_MAX), &mut call).await;
    let answered = match soon {
        Err(_) if !is_stopped(shim_pid) => timeout_at(deadline, call).await,
        answered => answered,
    };
    answered.unwrap_or(Err(ShimError::Unanswered(shim_pid)))
}

pub(super) async fn request(dir: &Path, request: &Request) -> Result<UnixStream, ShimError> {
    let mut stream = connect(dir).await?;
    let json = serde_json::to_vec(request).expect("a request is plain data");
    if json.len() > REQUEST_BYTES_MAX {
        return Err(ShimError::Refused { line: "the command and its environment exceed 2 MiB".into() });
    }
    stream.write_all(&Frame::Request(json).to_bytes()).await.map_err(|_| ShimError::NotRunning)?;
    Ok(stream)
}

/// Reads the response without consuming any stream frames that follow it.
pub(super) async fn answer(stream: &mut UnixStream) -> Result<Answer, ShimError> {
    match first_frame(stream).await? {
        Frame::Answer(json) => serde_json::from_slice(&json).map_err(|_| ShimError::Protocol),
        Frame::Error(line) => Err(ShimError::Refused { line: String::from_utf8_lossy(&line).into_owned() }),
        _ => Err(ShimError::Protocol),
    }
}

/// Reads exactly one frame, without reading ahead.
pub(super) async fn first_frame(stream: &mut UnixStream) -> Result<Frame, ShimError> {
    let mut head = [0; 5];
    stream.read_exact(&mut head).await.map_err(|_| ShimError::NotRunning)?;
    let [_, length @ ..] = head;
    let length = u32::from_be_bytes(length) as usize;
    if length > PAYLOAD_BYTES_MAX {
        return Err(ShimError::Protocol);
    }
    let mut payload = vec![0; length];
    stream.read_exact(&mut payload).await.map_err(|_| ShimError::NotRunning)?;
    let mut decoder = Decoder::default();
    decoder.push(&head);
    decoder.push(&payload);
    decoder.next_frame().ok().flatten().ok_or(ShimError::Protocol)
}

/// Connects to the shim's socket through a file descriptor for its directory, because the full path may exceed the 107-byte limit
/// of a Unix socket address.
async fn connect(dir: &Path) -> Result<UnixStream, ShimError> {
    let directory = File::open(dir).map_err(failed)?;
    let path = format!("/proc/self/fd/{}/shim.sock", directory.as_raw_fd());
    let deadline = Instant::now() + ANSWER_MAX;
    loop {
        match timeout_at(deadline, UnixStream::connect(&path)).await {
            Ok(Err(error)) if error.kind() == io::ErrorKind::WouldBlock && Instant::now() < deadline => {
                sleep(BACKLOG_PAUSE).await;
            }
            Ok(connected) => return connected.map_err(failed),
            Err(_) => return Err(failed(io::ErrorKind::TimedOut.into())),
        }
    }
}

fn failed(error: io::Error) -> ShimError {
    match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => ShimError::NotRunning,
        _ => ShimError::Unreachable(error),
    }
}
