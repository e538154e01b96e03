//! HTTP error responses, and the request extractors that can return them. Each response is an [`Error`] with an HTTP status.

use axum::body::{Body, Bytes, to_bytes};
use axum::extract::rejection::PathRejection;
use axum::extract::{FromRequest, FromRequestParts, Path, Request};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use vswitch_proto::api::{BODY_BYTES_MAX, Error, ErrorKind, SNAPSHOT_BYTES_MAX};
use vswitch_proto::id::RequestId;

use crate::admission::{Connection, Refusal};
use crate::control::Control;
use vswitch_consensus::service::ClusterError;

/// Timeout for a client to send the request body.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

/// An [`Error`] as an HTTP response.
#[derive(Debug, Clone)]
pub struct Failure {
    status: StatusCode,
    error: Error,
}

impl Failure {
    /// Creates the 403 response for a client that may not make any request.
    pub fn forbidden(error: Error) -> Failure {
        Failure { status: StatusCode::FORBIDDEN, error }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        let status =
            StatusCode::from_u16(error.kind.http_status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        Failure { status, error }
    }
}

impl From<ClusterError> for Failure {
    fn from(error: ClusterError) -> Failure {
        Error { kind: error.kind(), message: error.to_string(), exit_code: None }.into()
    }
}

impl From<Refusal> for Failure {
    fn from(refused: Refusal) -> Failure {
        Error { kind: ErrorKind::Busy, message: refused.to_string(), exit_code: None }.into()
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        (self.status, axum::Json(self.error)).into_response()
    }
}

/// Creates the error response for an invalid request, which can never succeed unchanged.
pub fn invalid(message: impl Into<String>) -> Failure {
    Error { kind: ErrorKind::Invalid, message: message.into(), exit_code: None }.into()
}

pub async fn unknown_path(uri: Uri) -> Failure {
    let message = format!("{} is not part of this API; its paths begin with /v1", uri.path());
    Error { kind: ErrorKind::NotFound, message, exit_code: None }.into()
}

pub async fn wrong_method(uri: Uri) -> Failure {
    Failure {
        status: StatusCode::METHOD_NOT_ALLOWED,
        ..invalid(format!("{} does not support this HTTP method", uri.path()))
    }
}

/// Result of a handler whose response has no body.
pub type Done = Result<StatusCode, Failure>;
pub type JsonResult<T> = Result<axum::Json<T>, Failure>;
/// Result of a handler that creates an object.
pub type CreatedResult<T> = Result<(StatusCode, axum::Json<T>), Failure>;

/// Extracts the control handle and the container, network or node name in the request path.
///
/// A request that changes a container or network uses [`Caller`] instead. `stop` and `kill` are exceptions: a client that has
/// reached its limit of concurrent changes needs them to cancel container starts that hang.
pub struct At(pub Control, pub String);

impl FromRequestParts<Control> for At {
    type Rejection = PathRejection;

    async fn from_request_parts(parts: &mut Parts, control: &Control) -> Result<At, PathRejection> {
        let Path(name) = Path::from_request_parts(parts, control).await?;
        Ok(At(control.clone(), name))
    }
}

/// Extracts a JSON body. An empty body is treated as `{}`.
pub struct Json<T>(pub T);

impl<S: Sync, T: DeserializeOwned> FromRequest<S> for Json<T> {
    type Rejection = Failure;

    async fn from_request(request: Request, _: &S) -> Result<Json<T>, Failure> {
        let bytes = body(request.into_body(), BODY_BYTES_MAX).await?;
        let bytes = if bytes.is_empty() { &b"{}"[..] } else { &bytes };
        serde_json::from_slice(bytes).map(Json).map_err(|error| invalid(format!("request body: {error}")))
    }
}

/// Extracts the control handle of the requesting client, for requests that change something.
pub struct Caller(pub Control);

impl FromRequestParts<Control> for Caller {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, control: &Control) -> Result<Caller, Infallible> {
        let connection = parts.extensions.get::<Arc<Connection>>();
        Ok(Caller(connection.map_or(control.clone(), |connection| control.of(connection.changes()))))
    }
}

pub struct Snapshot(pub Bytes);

impl<S: Sync> FromRequest<S> for Snapshot {
    type Rejection = Failure;

    async fn from_request(request: Request, _: &S) -> Result<Snapshot, Failure> {
        body(request.into_body(), SNAPSHOT_BYTES_MAX).await.map(Snapshot)
    }
}

pub async fn body(body: Body, bytes_max: usize) -> Result<Bytes, Failure> {
    match timeout(BODY_TIMEOUT, to_bytes(body, bytes_max)).await {
        Ok(Ok(bytes)) => Ok(bytes),
        Ok(Err(_)) => Err(invalid(format!("request body is truncated or larger than {bytes_max} bytes"))),
        Err(_) => Err(invalid(format!("request body did not arrive within {} s", BODY_TIMEOUT.as_secs()))),
    }
}

pub fn query<T: DeserializeOwned>(uri: &Uri) -> Result<T, Failure> {
    axum::extract::Query::try_from_uri(uri)
        .map(|axum::extract::Query(value)| value)
        .map_err(|error| invalid(format!("query parameters: {}", error.body_text())))
}

#[derive(Deserialize)]
pub struct Probed {
    #[serde(default)]
    pub all_paths: bool,
}

#[derive(Deserialize)]
pub struct Forced {
    #[serde(default)]
    pub force: bool,
}

/// Query parameter `?unclaimed=true`, which makes a removal or disconnect fail if a container runtime still uses the object.
/// vswitchctl sets it. The runtimes' own plugins do not.
#[derive(Deserialize)]
pub struct Unclaimed {
    #[serde(default)]
    pub unclaimed: bool,
}

pub fn request_id(headers: &HeaderMap) -> Result<Option<RequestId>, Failure> {
    let Some(value) = headers.get("idempotency-key") else { return Ok(None) };
    let id = value.to_str().ok().and_then(|text| text.parse().ok());
    id.map(Some).ok_or_else(|| invalid("Idempotency-Key is not 32 hexadecimal digits"))
}

/// Checks that a request asks to upgrade the connection to a stream.
///
/// # Errors
/// Fails if the request lacks the header `Upgrade: vswitch-stream`.
pub fn wants_stream(headers: &HeaderMap) -> Result<(), Failure> {
    let asked = headers.get(header::UPGRADE).is_some_and(|value| value == UPGRADE_PROTOCOL);
    if asked {
        Ok(())
    } else {
        Err(invalid(format!("this path needs the header Upgrade: {UPGRADE_PROTOCOL}")))
    }
}

pub const UPGRADE_PROTOCOL: &str = "vswitch-stream";
