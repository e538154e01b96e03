//! Handlers for `/v1/impairments`, and for `impairment` and `link` under `/v1/containers/{ref}/interfaces/{place}/`.

use axum::Json as Answer;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::Response;
use serde::Deserialize;
use vswitch_proto::api::{Impaired, ImpairmentTarget, SetImpairments};
use vswitch_proto::command::{Destination, IMPAIRMENT_FILE_BYTES_MAX, Impairment, ImpairmentRule};
use vswitch_proto::id::FileDigest;

use super::failure::{Caller, Failure, Json, body, invalid, query, request_id};
use super::networks::warned;
use crate::control::Control;
use crate::endpoints::{impair, link};
use crate::read::impairments::impairments;

#[derive(Deserialize)]
struct Listing {
    /// Whether to list inbound impairments too. A client that does not expect them would take them for outbound ones.
    #[serde(default)]
    inbound: bool,
    /// Whether to list rules too. A client that does not expect them would take one for the impairment of the whole interface.
    #[serde(default)]
    rules: bool,
    #[serde(default)]
    overridden: bool,
}

#[derive(Deserialize)]
struct Destinations {
    to: String,
}

pub async fn list(State(control): State<Control>, uri: Uri) -> Result<Answer<Vec<Impaired>>, Failure> {
    let Listing { inbound, rules, overridden } = query(&uri)?;
    // This may block while a port is being changed.
    let mut rows = control.daemon.blocking(impairments).await;
    rows.retain(|row| {
        (inbound || !row.inbound) && (rules || row.to.is_empty()) && (overridden || !row.overridden)
    });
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
        .blocking(move |daemon| {
            daemon.impairment_files.store(digest, &bytes, &daemon.snapshot().local, &daemon.overridden_netem)
        })
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

pub async fn impair(
    Caller(control): Caller,
    Path((container, link_name)): Path<(String, String)>,
    uri: Uri,
    headers: HeaderMap,
    Json(impairment): Json<Impairment>,
) -> Result<Response, Failure> {
    let options = query(&uri)?;
    let set = |change| impair::set_one(change, &container, &link_name, impairment, options);
    Ok(warned(control.once(request_id(&headers)?, set).await?))
}

pub async fn set_all(
    Caller(control): Caller,
    headers: HeaderMap,
    Json(request): Json<SetImpairments>,
) -> Result<Response, Failure> {
    Ok(warned(control.once(request_id(&headers)?, |change| impair::set(change, request, None)).await?))
}

pub async fn remove_all(
    Caller(control): Caller,
    headers: HeaderMap,
    Json(targets): Json<Vec<ImpairmentTarget>>,
) -> Result<Response, Failure> {
    Ok(warned(control.once(request_id(&headers)?, |change| impair::remove(change, targets)).await?))
}

fn one_target(container: String, link_name: String, to: Vec<Destination>) -> Vec<ImpairmentTarget> {
    vec![ImpairmentTarget { container, interface: Some(link_name), to }]
}

pub async fn set_rules(
    Caller(control): Caller,
    Path((container, link_name)): Path<(String, String)>,
    uri: Uri,
    headers: HeaderMap,
    Json(rules): Json<Vec<ImpairmentRule>>,
) -> Result<Response, Failure> {
    let options = query(&uri)?;
    let set = |change| impair::set_rules(change, &container, &link_name, rules, options);
    Ok(warned(control.once(request_id(&headers)?, set).await?))
}

pub async fn remove_rule(
    Caller(control): Caller,
    Path((container, link_name)): Path<(String, String)>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<StatusCode, Failure> {
    let Destinations { to } = query(&uri)?;
    let to: Result<Vec<Destination>, _> = to.split(',').map(str::parse).collect();
    let to = to.map_err(|advice| invalid(format!("invalid destination: {advice}")))?;

    let targets = one_target(container, link_name, to);
    control.once(request_id(&headers)?, |change| impair::remove(change, targets)).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub async fn repair(
    Caller(control): Caller,
    Path((container, link_name)): Path<(String, String)>,
    headers: HeaderMap,
) -> Result<StatusCode, Failure> {
    let targets = one_target(container, link_name, Vec::new());
    control.once(request_id(&headers)?, |change| impair::remove(change, targets)).await?;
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
