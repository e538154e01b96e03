//! Handlers for `/v1/impairments`, and for `impairment` and `link` under `/v1/containers/{ref}/interfaces/{place}/`.

use axum::Json as Answer;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode, Uri};
use serde::Deserialize;
use vswitch_proto::api::Impaired;
use vswitch_proto::command::{IMPAIRMENT_FILE_BYTES_MAX, Impairment};
use vswitch_proto::id::FileDigest;

use super::failure::{Caller, Failure, Json, body, invalid, query, request_id};
use crate::control::Control;
use crate::endpoints::link;
use crate::read::impairments::impairments;

#[derive(Deserialize)]
struct Listing {
    /// Older clients would take an inbound impairment for an outbound one.
    #[serde(default)]
    inbound: bool,
}

pub async fn list(State(control): State<Control>, uri: Uri) -> Result<Answer<Vec<Impaired>>, Failure> {
    let Listing { inbound } = query(&uri)?;
    // This may block while a port is being changed.
    let mut rows = control.daemon.blocking(impairments).await;
    rows.retain(|row| inbound || !row.inbound);
    Ok(Answer(rows))
}

pub async fn upload(
    State(control): State<Control>,
    Path(digest): Path<String>,
    file: Body,
) -> Result<StatusCode, Failure> {
    let bytes = body(file, IMPAIRMENT_FILE_BYTES_MAX).await?;
    let digest: FileDigest =
        digest.parse().map_err(|_| invalid("a SHA-256 digest must be 64 hexadecimal digits"))?;
    control
        .daemon
        .blocking(move |daemon| daemon.impairment_files.store(digest, &bytes, &daemon.snapshot().local))
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

pub async fn impair(
    Caller(control): Caller,
    Path((container, link_name)): Path<(String, String)>,
    headers: HeaderMap,
    Json(impairment): Json<Impairment>,
) -> Result<StatusCode, Failure> {
    let impair = |change| link::impair(change, &container, &link_name, impairment);
    control.once(request_id(&headers)?, impair).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub async fn repair(
    Caller(control): Caller,
    Path((container, link_name)): Path<(String, String)>,
    headers: HeaderMap,
) -> Result<StatusCode, Failure> {
    control.once(request_id(&headers)?, |change| link::repair(change, &container, &link_name)).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize)]
struct Carrier {
    up: bool,
}

pub async fn set_link(
    Caller(control): Caller,
    Path((container, link_name)): Path<(String, String)>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<StatusCode, Failure> {
    let Carrier { up } = query(&uri)?;
    control.once(request_id(&headers)?, |change| link::set_link(change, &container, &link_name, up)).await?;
    Ok(StatusCode::NO_CONTENT)
}
