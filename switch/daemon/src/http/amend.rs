//! Handlers for `restart`, `rename`, `update`, `ports` and `top` under `/v1/containers/{ref}/`.

use axum::Json as Answer;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::Response;
use serde::Deserialize;
use vswitch_proto::api::{PortChange, Top, Update};
use vswitch_proto::id::Name;

use super::containers::Stop;
use super::failure::{At, Done, Failure, Json, Told, query, request_id};
use super::networks::warned;
use crate::containers::{self, shims};
use crate::endpoints;

pub async fn restart(At(control, reference): At, uri: Uri) -> Result<Response, Failure> {
    let timeout = query::<Stop>(&uri)?.timeout();
    Ok(warned(containers::restart(&control, &reference, timeout).await?))
}

#[derive(Deserialize)]
struct NewName {
    name: Name,
}

pub async fn rename(At(control, reference): At, uri: Uri, headers: HeaderMap) -> Done {
    let NewName { name } = query(&uri)?;
    control.once(request_id(&headers)?, |change| containers::rename(change, &reference, name)).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub async fn update(At(control, reference): At, headers: HeaderMap, Json(request): Json<Update>) -> Done {
    control.once(request_id(&headers)?, |change| containers::update(change, &reference, request)).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub async fn publish(
    At(control, reference): At,
    headers: HeaderMap,
    Json(PortChange { ports }): Json<PortChange>,
) -> Result<Response, Failure> {
    let publish = |change| endpoints::publish(change, &reference, ports);
    Ok(warned(control.once(request_id(&headers)?, publish).await?))
}

pub async fn unpublish(
    At(control, reference): At,
    headers: HeaderMap,
    Json(PortChange { ports }): Json<PortChange>,
) -> Done {
    control.once(request_id(&headers)?, |change| endpoints::unpublish(change, &reference, ports)).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub async fn top(At(control, reference): At) -> Told<Top> {
    Ok(Answer(shims::top(&control.daemon, &reference).await?))
}
