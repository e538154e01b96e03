//! Handlers for `/v1/cluster`: this node's membership and cluster-wide operations.

use axum::Json as Answer;
use axum::extract::State;
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use serde::Deserialize;
use tokio::task::JoinError;
use vswitch_proto::api::{
    AuthorityRotation, ClusterFounded, ClusterHash, ClusterHealth, ClusterInit, ClusterJoin, ClusterJoined,
    ClusterLevels, ClusterStatus, ClusterToken, Error, ErrorKind, SnapshotSummary, TransferLeader,
};
use vswitch_proto::command::Role;

use super::failure::{CreatedResult, Done, Failure, Forced, Json, JsonResult, Probed, Snapshot, query};
use crate::cluster;
use crate::control::Control;
use crate::diagnostics::doctor::health::check_tunnels;
use crate::networks::overlaps;
use crate::paths::encryption;
use crate::shared::cluster_failed;
use vswitch_consensus::service;
use vswitch_sys::task;

#[derive(Deserialize)]
struct ReadOptions {
    #[serde(default)]
    stale: bool,
}

#[derive(Deserialize)]
struct Of {
    #[serde(default = "voter")]
    role: Role,
}

fn voter() -> Role {
    Role::Voter
}

/// Runs `work` to completion even if the client disconnects, so that a change is never left half done.
pub async fn whole<T: Send + 'static>(
    work: impl Future<Output = Result<T, Failure>> + Send + 'static,
) -> Result<T, Failure> {
    ended(task::run(task::boxed(work)).await)?
}

fn ended<T>(outcome: Result<T, JoinError>) -> Result<T, Failure> {
    outcome.map_err(|error| match error.try_into_panic() {
        Ok(panic) => std::panic::resume_unwind(panic),
        Err(_) => Error {
            kind: ErrorKind::Failed,
            message: "vswitchd is stopping; try again after it has restarted".into(),
            exit_code: None,
        }
        .into(),
    })
}

pub async fn status(State(control): State<Control>, uri: Uri) -> JsonResult<ClusterStatus> {
    let ReadOptions { stale } = query(&uri)?;
    Ok(Answer(control.daemon.cluster.status(stale).await))
}

pub async fn init(
    State(control): State<Control>,
    Json(ClusterInit { advertise_addr }): Json<ClusterInit>,
) -> CreatedResult<ClusterFounded> {
    let founded = whole(async move { Ok(cluster::init(&control.daemon, advertise_addr.as_deref()).await?) });
    let founded = founded.await?;
    Ok((StatusCode::CREATED, Answer(founded)))
}

pub async fn join(
    State(control): State<Control>,
    Json(request): Json<ClusterJoin>,
) -> JsonResult<ClusterJoined> {
    whole(async move {
        let mut joined = cluster::join(&control.daemon, &request).await?.map_err(cluster_failed)?;
        let nat = cluster::address::nat_warning(&control.daemon);
        joined.warnings.extend(overlaps::check(&control.daemon).await.into_iter().chain(nat));
        Ok(Answer(joined))
    })
    .await
}

pub async fn leave(State(control): State<Control>, uri: Uri) -> Done {
    let Forced { force } = query(&uri)?;
    whole(async move { Ok(cluster::leave(&control.daemon.cluster, force).await?) }).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub async fn transfer_leader(
    State(control): State<Control>,
    Json(TransferLeader { to }): Json<TransferLeader>,
) -> Done {
    whole(async move { Ok(control.daemon.cluster.transfer_leader(to.as_deref()).await?) }).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub async fn token(State(control): State<Control>, uri: Uri) -> JsonResult<ClusterToken> {
    let Of { role } = query(&uri)?;
    Ok(Answer(control.daemon.cluster.token(role).await?))
}

pub async fn rotate_token(State(control): State<Control>, uri: Uri) -> JsonResult<ClusterToken> {
    let Of { role } = query(&uri)?;
    whole(async move { Ok(Answer(control.daemon.cluster.rotate_token(role).await?)) }).await
}

#[derive(Deserialize)]
struct Finish {
    #[serde(default)]
    finish: bool,
}

pub async fn rotate_authority(State(control): State<Control>, uri: Uri) -> JsonResult<AuthorityRotation> {
    let Finish { finish } = query(&uri)?;
    whole(async move {
        let cluster = &control.daemon.cluster;
        let rotation =
            if finish { cluster.drop_former_authority().await } else { cluster.rotate_authority().await };
        Ok(Answer(rotation?))
    })
    .await
}

pub async fn levels(State(control): State<Control>) -> JsonResult<ClusterLevels> {
    Ok(Answer(control.daemon.cluster.levels().await?))
}

pub async fn raise_level(State(control): State<Control>) -> JsonResult<ClusterLevels> {
    whole(async move {
        let cluster = &control.daemon.cluster;
        cluster.raise_level().await?;
        Ok(Answer(cluster.levels().await?))
    })
    .await
}

pub async fn health(State(control): State<Control>, uri: Uri) -> JsonResult<ClusterHealth> {
    let Probed { all_paths } = query(&uri)?;
    let mut health = control.daemon.cluster.health().await?;
    check_tunnels(&control, &mut health, all_paths).await;
    encryption::add_relays(&control.daemon, &mut health.nodes);
    Ok(Answer(ClusterHealth { encryption: encryption::peers(&control.daemon), ..health }))
}

pub async fn hash(State(control): State<Control>) -> JsonResult<ClusterHash> {
    Ok(Answer(control.daemon.cluster.hash().await?))
}

pub async fn snapshot(State(control): State<Control>) -> Result<Response, Failure> {
    let bytes = control.daemon.cluster.save_snapshot().await?;
    Ok(([(header::CONTENT_TYPE, "application/octet-stream")], bytes).into_response())
}

pub async fn inspect_snapshot(Snapshot(bytes): Snapshot) -> JsonResult<SnapshotSummary> {
    // Hashing and decoding tens of megabytes would block the async runtime.
    let summary = ended(task::spawn_blocking(move || service::inspect(&bytes)).await)?;
    Ok(Answer(summary?))
}

pub async fn restore_snapshot(
    State(control): State<Control>,
    uri: Uri,
    Snapshot(bytes): Snapshot,
) -> CreatedResult<ClusterFounded> {
    let ClusterInit { advertise_addr } = query(&uri)?;
    let founded =
        whole(async move { Ok(cluster::restore(&control.daemon, &bytes, advertise_addr.as_deref()).await?) });
    let founded = founded.await?;
    Ok((StatusCode::CREATED, Answer(founded)))
}
