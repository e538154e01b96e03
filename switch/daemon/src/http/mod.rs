//! The HTTP API on a Unix socket. [`vswitch_proto::api`] documents the request and response of each route.
//!
//! Reads are served from the published state ([`read`](crate::read)). Every request that modifies this node is a
//! [change](crate::control::change). Requests about the cluster itself go directly to the cluster, which orders them itself.
//! [`admission`](crate::admission) limits each client's connections and requests. Request bodies are limited to
//! [`BODY_BYTES_MAX`] bytes, and snapshots to [`SNAPSHOT_BYTES_MAX`](vswitch_proto::api::SNAPSHOT_BYTES_MAX).

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, get, post, put};
use http_body_util::{BodyExt, Limited};
use hyper::Request;
use hyper::body::Incoming;
use hyper::header::{CONNECTION, CONTENT_LENGTH, HeaderValue, TRANSFER_ENCODING};
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::net::{UnixListener, UnixStream};
use vswitch_proto::api::BODY_BYTES_MAX;

use crate::admission::containers::refuse_container_client;
use crate::admission::{Bounds, Class, Connection, Gate, SMALL_BODY_BYTES_MAX};
use crate::control::Control;
use failure::Failure;
use vswitch_sys::{process, task};

mod cluster;
mod containers;
mod failure;
mod feed;
mod links;
pub mod metrics;
mod networks;
mod nodes;
mod observe;
mod relay;
mod routing;
mod stream;

/// Timeout for a client to send the request line and headers.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for draining the body of a rejected request.
const DISCARD_TIMEOUT: Duration = Duration::from_millis(500);

pub async fn serve(listener: UnixListener, control: Control) {
    let gate = Gate::new(Bounds::of_api(process::descriptors_max()));
    let router = TowerToHyperService::new(router(control.clone()));
    loop {
        match gate.accept(&listener).await {
            (stream, Ok(connection)) => match refuse_container_client(&control, &stream) {
                Ok(()) => {
                    connection.allow_eviction();
                    task::spawn(serve_connection(stream, connection, router.clone()));
                }
                Err(error) => turn_away(&gate, stream, Failure::forbidden(error)),
            },
            (stream, Err(refused)) => turn_away(&gate, stream, refused.into()),
        }
    }
}

fn turn_away(gate: &Arc<Gate>, stream: UnixStream, failure: Failure) {
    let gate = Arc::clone(gate);
    task::spawn(async move { gate.turn_away(refuse(stream, failure)).await });
}

async fn serve_connection(
    stream: UnixStream,
    connection: Arc<Connection>,
    router: TowerToHyperService<Router>,
) {
    let of_requests = Arc::clone(&connection);
    let service = service_fn(move |request: Request<Incoming>| {
        answer(Arc::clone(&of_requests), router.clone(), request)
    });
    let served = http().serve_connection(TokioIo::new(stream), service).with_upgrades();
    tokio::select! {
        served = served => {
            if let Err(error) = served {
                tracing::debug!(%error, "an API connection ended");
            }
        }
        () = connection.evicted() => tracing::debug!("evicted an API connection that had not sent a request"),
    }
}

fn http() -> http1::Builder {
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT).max_buf_size(64 << 10);
    builder
}

async fn answer(
    connection: Arc<Connection>,
    router: TowerToHyperService<Router>,
    mut request: Request<Incoming>,
) -> Result<Response, Infallible> {
    if let Err(refused) = connection.begin(class_of(&request)).await {
        discard(request.into_body()).await;
        return Ok(Failure::from(refused).into_response());
    }
    request.extensions_mut().insert(connection);
    router.call(request).await
}

fn class_of<B>(request: &Request<B>) -> Option<Class> {
    let mut segments = request.uri().path().split('/').skip(2);
    let path = [segments.next(), segments.next(), segments.next()].map(Option::unwrap_or_default);
    let is_deeper = segments.next().is_some();

    match path {
        ["events" | "capture", "", ""] => return Some(Class::Stream),
        // Sending a signal to an exec process is a short request, not a stream.
        ["containers", _, "exec"] if is_deeper => {}
        ["containers", _, "logs" | "attach" | "exec" | "forward" | "wait" | "stop" | "restart"] => {
            return Some(Class::Stream);
        }
        ["cluster", "snapshot", _] => return Some(Class::Snapshot),
        _ => {}
    }

    let headers = request.headers();
    let length = headers.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse::<u64>().ok());
    let is_large = match length {
        Some(bytes) => bytes > SMALL_BODY_BYTES_MAX,
        None => headers.contains_key(TRANSFER_ENCODING),
    };
    is_large.then_some(Class::Body)
}

/// Drains the body of a rejected request, up to a timeout. A client that is still sending when its connection closes would not
/// see the response.
async fn discard(body: Incoming) {
    let mut body = Limited::new(body, BODY_BYTES_MAX);
    let all = async { while let Some(Ok(_)) = body.frame().await {} };
    // A slower client may miss the response.
    let _ = tokio::time::timeout(DISCARD_TIMEOUT, all).await;
}

/// Responds to one request on a rejected connection with an error, and closes the connection.
async fn refuse(stream: UnixStream, failure: Failure) {
    let service = service_fn(move |request: Request<Incoming>| {
        let mut response: Response<Body> = failure.clone().into_response();
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        async move {
            discard(request.into_body()).await;
            Ok::<_, Infallible>(response)
        }
    });
    if let Err(error) = http().serve_connection(TokioIo::new(stream), service).await {
        tracing::debug!(%error, "cannot send the rejection to a client");
    }
}

fn router(control: Control) -> Router {
    let v1 = Router::new()
        .route("/version", get(observe::version))
        .route("/info", get(observe::info))
        .route("/info/limits", get(observe::limits))
        .route("/networks", get(networks::list).post(networks::create))
        .route("/networks/prune", post(networks::prune))
        .route("/networks/{network}", get(networks::inspect).delete(networks::remove))
        .route("/networks/{network}/compare", post(networks::compare))
        .route("/networks/{network}/connect", post(networks::connect))
        .route("/networks/{network}/disconnect", post(networks::disconnect))
        .route("/containers", get(containers::list).post(containers::run))
        .route("/containers/adopt", post(containers::adopt))
        .route("/containers/{container}", get(containers::inspect).delete(containers::remove))
        .route("/containers/{container}/interfaces", get(containers::interfaces))
        .route(
            "/containers/{container}/interfaces/{place}/impairment",
            put(links::impair).delete(links::repair),
        )
        .route(
            "/containers/{container}/interfaces/{place}/impairment-rules",
            post(links::set_rules).delete(links::remove_rule),
        )
        .route("/containers/{container}/interfaces/{place}/link", post(links::set_link))
        .route("/containers/{container}/routing", put(routing::set))
        .route("/containers/{container}/start", post(containers::start))
        .route("/containers/{container}/stop", post(containers::stop))
        .route("/containers/{container}/restart", post(containers::restart))
        .route("/containers/{container}/rename", post(containers::rename))
        .route("/containers/{container}/update", post(containers::update))
        .route("/containers/{container}/ports", post(containers::publish).delete(containers::unpublish))
        .route("/containers/{container}/top", get(containers::top))
        .route("/containers/{container}/kill", post(containers::kill))
        .route("/containers/{container}/wait", post(containers::wait))
        .route("/containers/{container}/logs", get(stream::logs))
        .route("/containers/{container}/attach", post(stream::attach))
        .route("/containers/{container}/exec", post(stream::exec))
        .route("/containers/{container}/forward", post(stream::forward))
        .route("/containers/{container}/exec/{exec}/kill", post(stream::kill_exec))
        .route("/vms", post(containers::add_vm))
        .route("/objects/{object}", get(containers::inspect_object))
        .route("/ports", get(observe::ports))
        .route("/ports/retry", post(observe::retry_port))
        .route("/ports/migrate", post(observe::migrate))
        .route("/fdb", get(observe::fdb).post(observe::fdb_add).delete(observe::fdb_remove))
        .route("/fdb/flush", post(observe::fdb_flush))
        .route("/flows", get(observe::flows))
        .route("/impairments", get(links::list))
        .route("/impairments/set", post(links::set_all))
        .route("/impairments/remove", post(links::remove_all))
        .route("/impairments/files/{digest}", put(links::upload))
        .route("/labs/{lab}/addresses", get(routing::addresses).put(routing::set_addresses))
        .route("/capture", get(observe::capture))
        .route("/capture/{number}", delete(observe::end_capture))
        .route("/drops", get(observe::drops))
        .route("/stats", get(observe::stats))
        .route("/topology", get(observe::topology))
        .route("/trace", get(observe::trace))
        .route("/problems", get(observe::problems))
        .route("/verify", get(observe::verify))
        .route("/doctor", get(observe::doctor))
        .route("/events", get(feed::events))
        .merge(cluster_routes())
        .with_state(control.clone());
    let metrics = Router::new().route("/metrics", get(metrics::get)).with_state(control);
    Router::new()
        .nest("/v1", v1)
        .merge(metrics)
        .fallback(failure::unknown_path)
        .method_not_allowed_fallback(failure::wrong_method)
}

fn cluster_routes() -> Router<Control> {
    Router::new()
        .route("/cluster", get(cluster::status))
        .route("/cluster/init", post(cluster::init))
        .route("/cluster/join", post(cluster::join))
        .route("/cluster/leave", post(cluster::leave))
        .route("/cluster/transfer-leader", post(cluster::transfer_leader))
        .route("/cluster/token", get(cluster::token))
        .route("/cluster/token/rotate", post(cluster::rotate_token))
        .route("/cluster/ca/rotate", post(cluster::rotate_authority))
        .route("/cluster/upgrade", get(cluster::levels).post(cluster::raise_level))
        .route("/cluster/health", get(cluster::health))
        .route("/cluster/hash", get(cluster::hash))
        .route("/cluster/snapshot", get(cluster::snapshot))
        .route("/cluster/snapshot/inspect", post(cluster::inspect_snapshot))
        .route("/cluster/snapshot/restore", post(cluster::restore_snapshot))
        .route("/nodes", get(nodes::list))
        .route("/nodes/{node}", delete(nodes::remove))
        .route("/nodes/{node}/promote", post(nodes::promote))
        .route("/nodes/{node}/demote", post(nodes::demote))
        .route("/nodes/{node}/address", put(nodes::update_address))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_count_as_what_they_keep() {
        let class = |method: &str, path: &str, headers: &[(&str, &str)]| {
            let mut request = Request::builder().method(method).uri(path);
            for (name, value) in headers {
                request = request.header(*name, *value);
            }
            class_of(&request.body(()).unwrap())
        };
        let plain = |method, path: &str| class(method, path, &[]);
        assert_eq!(plain("GET", "/v1/events"), Some(Class::Stream));
        assert_eq!(plain("GET", "/v1/capture?of=web"), Some(Class::Stream));
        for verb in ["logs?follow=true", "attach", "exec", "forward", "wait"] {
            assert_eq!(plain("POST", &format!("/v1/containers/c/{verb}")), Some(Class::Stream), "{verb}");
        }
        assert_eq!(plain("POST", "/v1/cluster/snapshot/restore"), Some(Class::Snapshot));
        assert_eq!(plain("GET", "/v1/cluster/snapshot"), Some(Class::Snapshot));
        for path in [
            "/v1/capture/3",
            "/v1/containers/c/exec/3/kill",
            "/v1/containers/logs",
            "/v1/networks/events",
            "/v1/containers",
            "/",
            "/v1",
        ] {
            assert_eq!(plain("GET", path), None, "{path}");
        }
        let body = |name, value| class("POST", "/v1/networks", &[(name, value)]);
        assert_eq!(body("content-length", "65536"), None);
        assert_eq!(body("content-length", "65537"), Some(Class::Body));
        assert_eq!(body("transfer-encoding", "chunked"), Some(Class::Body));
    }
}
