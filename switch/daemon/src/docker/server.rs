//! The HTTP server of the Docker plugin, on a Unix socket. Each call has its own path, documented in [`vswitch_proto::docker`].
//!
//! Docker waits for a response indefinitely, and delays other calls in the meantime. Every call therefore gets a response within
//! `DEADLINE`, if necessary an error. Its change may still complete, in which case a repeated call succeeds. Just after daemon
//! startup, calls that need a cluster leader may take longer; see `wait_for_leader`. The server never closes an idle connection,
//! since Docker might retry a call on it without the body.
//!
//! Errors use status 200, so that Docker shows their text unchanged. Bodies are limited to `BODY_BYTES_MAX`, and
//! `Bounds::of_plugin` limits the number of connections and large bodies. A connection that has sent only part of a request may
//! be evicted.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::{Body as _, Incoming};
use hyper::header::{CONNECTION, CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use nix::sys::socket::{MsgFlags, recv};
use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use tokio::io::Interest;
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use vswitch_proto::docker::{
    ADDRESS_SPACE, AddressSpaces, Answer, Call, DriverCapabilities, IpamCapabilities, MEDIA_TYPE, Manifest,
};

use super::Docker;
use super::calls::{call, wait_for_leader};
use crate::admission::containers::refuse_container_client;
use crate::admission::{Bounds, Class, Connection, Gate, SMALL_BODY_BYTES_MAX};
use vswitch_sys::{process, task};

/// Timeout for receiving a request's body after its headers.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for a call. When dozens of containers start or stop at once on a busy host, creating and removing interfaces takes
/// seconds, because the kernel's RTNL lock is global.
const DEADLINE: Duration = Duration::from_secs(10);

/// Timeout for a call's requests to the cluster. The rest of the deadline is left for local work.
const CLUSTER_TIMEOUT: Duration = Duration::from_millis(1500);

/// Maximum size of a request body. Docker sends each published port twice, and all ports of one protocol take 6.5 MB.
const BODY_BYTES_MAX: usize = 8 << 20;

/// Maximum number of body bytes written to the debug log.
const LOGGED_BYTES_MAX: usize = 4 << 10;

const IPAM: &str = "/IpamDriver.";

enum Dispatch {
    Fixed(Vec<u8>),
    Call(Call),
}

/// The reason why a request is rejected before it is executed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    #[error("{0} is not a call of a network or address plugin")]
    NoSuchCall(String),
    #[error("{call}: the request has no body because Docker lost it; try again")]
    Empty { call: String },
    #[error("{call}: {reason}")]
    Malformed { call: String, reason: String },
}

/// Serves plugin calls until the task is dropped, which also closes all connections.
pub async fn serve(listener: UnixListener, docker: Docker) {
    let gate = Gate::new(Bounds::of_plugin(process::descriptors_max()));
    let mut connections = JoinSet::new();

    loop {
        let (stream, admitted) = gate.accept(&listener).await;
        while connections.try_join_next().is_some() {}

        match admitted {
            Ok(connection) => match refuse_container_client(&docker.control, &stream) {
                Ok(()) => {
                    let caller = stream.peer_cred().ok().and_then(|peer| peer.pid()).filter(|pid| *pid > 0);
                    let docker = docker.of(connection.changes(), caller);
                    connections.spawn(task::boxed(serve_connection(stream, connection, docker)));
                }
                Err(error) => turn_away(&mut connections, &gate, stream, error.message),
            },
            Err(refused) => turn_away(&mut connections, &gate, stream, refused.to_string()),
        }
    }
}

fn turn_away(connections: &mut JoinSet<()>, gate: &Arc<Gate>, stream: UnixStream, reason: String) {
    tracing::warn!(reason, "a connection to the plugin socket was refused");
    let gate = Arc::clone(gate);
    connections.spawn(task::boxed(async move { gate.turn_away(refuse(stream, reason)).await }));
}

async fn serve_connection(stream: UnixStream, connection: Arc<Connection>, docker: Docker) {
    // A connection that has sent nothing may be one of Docker's spare connections, so it is not evicted.
    if has_sent(&stream).await {
        connection.allow_eviction();
    }

    let of_requests = Arc::clone(&connection);
    let service = service_fn(move |request: Request<Incoming>| {
        let docker = docker.clone();
        let connection = Arc::clone(&of_requests);
        async move {
            let bytes = request.body().size_hint().upper().unwrap_or(u64::MAX);
            let class = (bytes > SMALL_BODY_BYTES_MAX).then_some(Class::Body);
            if let Err(refused) = connection.begin(class).await {
                return Ok::<_, Infallible>(refused_unread(&refused.to_string()));
            }

            let response = answer(&docker, request).await;
            connection.end();
            Ok(response.map(Body::new))
        }
    });

    let served = http1::Builder::new().max_buf_size(64 << 10).serve_connection(TokioIo::new(stream), service);
    tokio::select! {
        served = served => {
            if let Err(error) = served {
                tracing::debug!(%error, "a connection from Docker Engine ended");
            }
        }
        () = connection.evicted() => tracing::warn!("evicted a plugin connection that had sent an incomplete request"),
    }
}

/// Waits for a client's first byte without consuming it. Returns `false` if the client closes the connection first.
async fn has_sent(stream: &UnixStream) -> bool {
    let peek = || recv(stream.as_raw_fd(), &mut [0], MsgFlags::MSG_PEEK).map_err(io::Error::from);
    stream.async_io(Interest::READABLE, peek).await.is_ok_and(|bytes| bytes > 0)
}

pub(super) async fn refuse(stream: UnixStream, reason: String) {
    let service = service_fn(move |_: Request<Incoming>| {
        let mut response = refused_unread(&reason);
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        std::future::ready(Ok::<_, Infallible>(response))
    });
    if let Err(error) = http1::Builder::new().serve_connection(TokioIo::new(stream), service).await {
        tracing::debug!(%error, "cannot send the rejection to a client");
    }
}

/// Builds the error response for a request that was not read. The protocol of the request is unknown, so the response has the
/// error keys of both the network and the IPAM protocol.
fn refused_unread(message: &str) -> Response<Body> {
    let body = json(&serde_json::json!({ "Err": message, "Error": message }));
    response(StatusCode::TOO_MANY_REQUESTS, body).map(Body::new)
}

async fn answer(docker: &Docker, request: Request<Incoming>) -> Response<Full<Bytes>> {
    docker.calls.notify_waiters();

    let path = request.uri().path().to_owned();
    let asked = timeout(RECEIVE_TIMEOUT, receive(request, &path)).await;
    let answer = match asked {
        Ok(Ok(Dispatch::Fixed(body))) => Ok(body),
        Ok(Ok(Dispatch::Call(call))) => {
            wait_for_leader(docker, &call).await;
            let deadline = DEADLINE + super::lan::dhcp_time(&docker.control, &call);
            in_time(&path, deadline, |until| carry_out(docker, call, until)).await
        }
        Ok(Err(message)) => Err(message),
        Err(_) => Err(late(&path, RECEIVE_TIMEOUT)),
    };

    match answer {
        Ok(body) => response(StatusCode::OK, body),
        Err(message) => {
            tracing::warn!(call = path, message, "refused a call from Docker Engine");
            let status = if is_known(&path) { StatusCode::OK } else { StatusCode::NOT_FOUND };
            response(status, refusal(&path, &message))
        }
    }
}

fn late(path: &str, timeout: Duration) -> String {
    format!("vswitchd did not complete {path} within {} s; try again", timeout.as_secs())
}

/// Runs a call with a timeout. `carry_out` receives the time at which requests to the cluster must give up.
async fn in_time<F>(
    path: &str,
    deadline: Duration,
    carry_out: impl FnOnce(Instant) -> F,
) -> Result<Vec<u8>, String>
where
    F: Future<Output = Result<Vec<u8>, String>>,
{
    let done = timeout(deadline, carry_out(Instant::now() + CLUSTER_TIMEOUT)).await;
    done.unwrap_or_else(|_| Err(late(path, deadline)))
}

async fn receive(request: Request<Incoming>, path: &str) -> Result<Dispatch, String> {
    if request.method() != Method::POST {
        return Err(format!("{path} accepts only POST"));
    }
    let body = Limited::new(request.into_body(), BODY_BYTES_MAX).collect().await;
    let body = body.map_err(|error| match error.downcast::<LengthLimitError>() {
        Ok(_) => {
            format!("{path}: the request has more than {} MiB, which is the limit", BODY_BYTES_MAX >> 20)
        }
        Err(error) => format!("{path}: the request cannot be read: {error}"),
    });
    let body = body?.to_bytes();
    let told = &body[..body.len().min(LOGGED_BYTES_MAX)];
    tracing::debug!(call = path, body = %String::from_utf8_lossy(told), "received a call from Docker Engine");
    parse(path, &body).map_err(|refused| refused.to_string())
}

async fn carry_out(docker: &Docker, asked: Call, until: Instant) -> Result<Vec<u8>, String> {
    let answer = call(docker, asked, until).await.map_err(|error| error.message)?;
    Ok(json(&answer))
}

/// Decodes a request, for fuzzing. Any input must either be rejected or yield a call.
pub fn check(path: &str, body: &[u8]) -> Result<(), Refused> {
    parse(path, body).map(|_| ())
}

fn parse(path: &str, body: &[u8]) -> Result<Dispatch, Refused> {
    if let Some(answer) = always(path) {
        if !is_empty(body) {
            read::<BTreeMap<String, IgnoredAny>>(path, body)?;
        }
        return Ok(Dispatch::Fixed(answer));
    }

    let call = match path {
        "/NetworkDriver.CreateNetwork" => Call::CreateNetwork(read(path, body)?),
        "/NetworkDriver.DeleteNetwork" => Call::DeleteNetwork(read(path, body)?),
        "/NetworkDriver.CreateEndpoint" => Call::CreateEndpoint(read(path, body)?),
        "/NetworkDriver.DeleteEndpoint" => Call::DeleteEndpoint(read(path, body)?),
        "/NetworkDriver.Join" => Call::Join(read(path, body)?),
        "/NetworkDriver.Leave" => Call::Leave(read(path, body)?),
        "/NetworkDriver.ProgramExternalConnectivity" => Call::ProgramConnectivity(read(path, body)?),
        "/NetworkDriver.RevokeExternalConnectivity" => Call::RevokeConnectivity(read(path, body)?),
        "/NetworkDriver.EndpointOperInfo" => Call::EndpointOperInfo(read(path, body)?),
        "/IpamDriver.RequestPool" => Call::RequestPool(read(path, body)?),
        "/IpamDriver.ReleasePool" => Call::ReleasePool(read(path, body)?),
        "/IpamDriver.RequestAddress" => Call::RequestAddress(read(path, body)?),
        "/IpamDriver.ReleaseAddress" => Call::ReleaseAddress(read(path, body)?),
        _ => return Err(Refused::NoSuchCall(path.into())),
    };
    Ok(Dispatch::Call(call))
}

/// Returns the fixed response for a call whose request body is irrelevant and may be missing. Returns `None` for other calls.
fn always(path: &str) -> Option<Vec<u8>> {
    let answer = match path {
        "/Plugin.Activate" => json(&Manifest { implements: ["NetworkDriver", "IpamDriver"] }),
        "/NetworkDriver.GetCapabilities" => {
            json(&DriverCapabilities { scope: "local", connectivity_scope: "global" })
        }
        // Sent by Docker 28 and later. Every network needs its gateway address, which is also its DNS server.
        "/NetworkDriver.GwAllocCheck" => json(&serde_json::json!({ "SkipIPv4": false, "SkipIPv6": false })),
        "/NetworkDriver.DiscoverNew" | "/NetworkDriver.DiscoverDelete" => json(&Answer::NOTHING),
        "/IpamDriver.GetCapabilities" => {
            json(&IpamCapabilities { requires_mac_address: true, requires_request_replay: false })
        }
        "/IpamDriver.GetDefaultAddressSpaces" => json(&AddressSpaces {
            local_default_address_space: ADDRESS_SPACE,
            global_default_address_space: ADDRESS_SPACE,
        }),
        _ => return None,
    };
    Some(answer)
}

fn is_empty(body: &[u8]) -> bool {
    body.trim_ascii().is_empty()
}

/// Returns whether the plugin implements a call. Others get status 404, which Docker takes to mean "not implemented".
fn is_known(path: &str) -> bool {
    !matches!(parse(path, b""), Err(Refused::NoSuchCall(_)))
}

fn read<T: DeserializeOwned>(path: &str, body: &[u8]) -> Result<T, Refused> {
    let call = || path.trim_start_matches('/').to_owned();
    if is_empty(body) {
        return Err(Refused::Empty { call: call() });
    }
    if !body.trim_ascii_start().starts_with(b"{") {
        return Err(Refused::Malformed { call: call(), reason: "the body is not a JSON object".into() });
    }
    serde_json::from_slice(body).map_err(|e| Refused::Malformed { call: call(), reason: e.to_string() })
}

fn json(answer: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(answer).expect("answers are plain data")
}

fn refusal(path: &str, message: &str) -> Vec<u8> {
    let key = if path.starts_with(IPAM) { "Error" } else { "Err" };
    json(&serde_json::json!({ key: message }))
}

fn response(status: StatusCode, body: Vec<u8>) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(body.into()));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(MEDIA_TYPE));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_are_told_apart_from_nonsense() {
        assert!(matches!(parse("/Plugin.Activate", b""), Ok(Dispatch::Fixed(_))));
        assert!(matches!(parse("/NetworkDriver.GwAllocCheck", br#"{"Options":{}}"#), Ok(Dispatch::Fixed(_))));
        for body in [&b""[..], b" \n", b"{}", br#"{"DiscoveryType":1,"DiscoveryData":{"Self":true}}"#] {
            assert!(matches!(parse("/NetworkDriver.DiscoverNew", body), Ok(Dispatch::Fixed(_))), "{body:?}");
        }
        for body in [&b"\xff"[..], b"null", b"[]", b"7", b"{", b"{}{}"] {
            let refused = check("/NetworkDriver.DiscoverNew", body);
            assert!(matches!(refused, Err(Refused::Malformed { .. })), "{body:?}: {refused:?}");
        }
        assert!(matches!(check("/IpamDriver.RequestPool", b"[]"), Err(Refused::Malformed { .. })));
        assert_eq!(
            check("/NetworkDriver.Join", b" \n"),
            Err(Refused::Empty { call: "NetworkDriver.Join".into() })
        );
        assert!(matches!(check("/IpamDriver.RequestPool", b"{"), Err(Refused::Malformed { .. })));
        assert!(matches!(parse("/IpamDriver.RequestPool", b"{}"), Ok(Dispatch::Call(Call::RequestPool(_)))));
        assert!(matches!(check("/NetworkDriver.AllocateNetwork", b"{}"), Err(Refused::NoSuchCall(_))));
        assert!(is_known("/NetworkDriver.Join") && !is_known("/VolumeDriver.Create"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_is_answered_in_time_whatever_it_waits_for() {
        let start = Instant::now();
        let late = in_time("/NetworkDriver.Join", DEADLINE, |_| std::future::pending()).await;
        assert_eq!(start.elapsed().as_secs(), DEADLINE.as_secs());
        assert!(late.unwrap_err().contains("/NetworkDriver.Join within 10 s"));
        // A cluster request times out earlier, with its own error message.
        let start = Instant::now();
        let refused = in_time("/IpamDriver.RequestAddress", DEADLINE, |until| async move {
            tokio::time::sleep_until(until).await;
            Err::<Vec<u8>, String>("no quorum".into())
        });
        assert_eq!(refused.await, Err("no quorum".into()));
        assert!(start.elapsed() < DEADLINE);
    }

    #[test]
    fn each_driver_has_its_own_word_for_errors() {
        assert_eq!(refusal("/IpamDriver.RequestPool", "no"), br#"{"Error":"no"}"#);
        assert_eq!(refusal("/NetworkDriver.Join", "no"), br#"{"Err":"no"}"#);
    }
}
