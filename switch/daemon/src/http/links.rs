//! Handlers for `/v1/impairments`, and for `impairment` and `link` under `/v1/containers/{ref}/interfaces/{place}/`.

use axum::Json as Answer;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode, Uri};
use serde::Deserialize;
use vswitch_proto::api::Impaired;
use vswitch_proto::command::Impairment;

use super::failure::{Caller, Failure, Json, query, request_id};
use crate::control::Control;
use crate::endpoints::link;
use crate::read::impairments::impairments;

pub async fn list(State(control): State<Control>) -> Answer<Vec<Impaired>> {
    // This may block while a port is being changed.
    Answer(control.daemon.blocking(impairments).await)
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
