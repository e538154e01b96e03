//! Handlers for `/v1/nodes`. A node is identified by its name or number.

use axum::Json as Answer;
use axum::extract::State;
use axum::http::{StatusCode, Uri};
use vswitch_proto::api::{Node, NodeAddress};

use super::cluster::whole;
use super::failure::{At, Done, Forced, Json, JsonResult, query};
use crate::control::Control;

pub async fn list(State(control): State<Control>) -> JsonResult<Vec<Node>> {
    let mut nodes = control.daemon.cluster.nodes().await?;
    crate::paths::encryption::add_relays(&control.daemon, &mut nodes);
    Ok(Answer(nodes))
}

pub async fn promote(At(control, node): At) -> Done {
    whole(async move { Ok(control.daemon.cluster.promote(&node).await?) }).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub async fn demote(At(control, node): At) -> Done {
    whole(async move { Ok(control.daemon.cluster.demote(&node).await?) }).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub async fn remove(At(control, node): At, uri: Uri) -> Done {
    let Forced { force } = query(&uri)?;
    whole(async move { Ok(control.daemon.cluster.remove(&node, force).await?) }).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub async fn update_address(At(control, node): At, Json(NodeAddress { address }): Json<NodeAddress>) -> Done {
    whole(async move { Ok(control.daemon.cluster.update_address(&node, address).await?) }).await?;
    Ok(StatusCode::NO_CONTENT)
}
