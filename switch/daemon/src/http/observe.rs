//! Handlers that report on the daemon and the switch: `/v1/version`, `/v1/info`, `/v1/ports`, `/v1/fdb`, `/v1/flows`,
//! `/v1/drops`, `/v1/capture`, `/v1/stats`, `/v1/topology`, `/v1/trace`, `/v1/problems`, `/v1/verify` and `/v1/doctor`.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Json as Answer;
use axum::body::Body;
use axum::extract::{Extension, Path, State};
use axum::http::{HeaderValue, StatusCode, Uri};
use axum::response::Response;
use serde::Deserialize;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use vswitch_proto::api::{
    CAPTURE_HEADER, Diagnosis, DropList, FdbChange, FdbEntry, FdbFlush, FlowList, Flushed, Info, LimitsInfo,
    Migrated, Port, Problem, Stats, Topology, Trace, Version,
};
use vswitch_proto::command::Protocol;

use super::failure::{Done, Failure, Json, JsonResult, Probed, invalid, query};
use crate::admission::Connection;
use crate::control::Control;
use crate::diagnostics::trace::{self, Question};
use crate::diagnostics::{capture, doctor, topology, verify};
use crate::endpoints::migrate;
use crate::host::ports::remote;
use crate::networks;
use crate::read;
use crate::read::{drops, faults, flows, info, switch};
use vswitch_datapath::gateway::egress::Service;

pub async fn version(State(control): State<Control>) -> Answer<Version> {
    Answer(read::version(&control.daemon))
}

pub async fn problems(State(control): State<Control>) -> Answer<Vec<Problem>> {
    let cluster = control.daemon.cluster.status(true).await;
    Answer(control.daemon.blocking(move |daemon| faults::problems(daemon, &cluster)).await)
}

pub async fn verify(State(control): State<Control>) -> Answer<Diagnosis> {
    Answer(verify::verify(&control).await)
}

pub async fn doctor(State(control): State<Control>, uri: Uri) -> JsonResult<Diagnosis> {
    let Probed { all_paths } = query(&uri)?;
    Ok(Answer(doctor::doctor(&control, all_paths).await?))
}

#[derive(Deserialize)]
struct Detail {
    #[serde(default)]
    brief: bool,
}

pub async fn info(
    State(control): State<Control>,
    Extension(connection): Extension<Arc<Connection>>,
    uri: Uri,
) -> JsonResult<Info> {
    let Detail { brief } = query(&uri)?;
    if brief {
        return Ok(Answer(info::identity(&control.daemon)));
    }

    let mut info = info::info(&control).await;
    connection.count(&mut info.limits);
    Ok(Answer(info))
}

pub async fn limits(
    State(control): State<Control>,
    Extension(connection): Extension<Arc<Connection>>,
) -> Answer<LimitsInfo> {
    let mut limits = info::limits_info(&control);
    connection.count(&mut limits);
    Answer(limits)
}

pub async fn ports(State(control): State<Control>) -> Answer<Vec<Port>> {
    // Reading the kernel's counters may block while a change is being applied.
    Answer(control.daemon.blocking(switch::ports).await)
}

#[derive(Deserialize)]
struct Show {
    network: Option<String>,
}

pub async fn fdb(State(control): State<Control>, uri: Uri) -> JsonResult<Vec<FdbEntry>> {
    let Show { network } = query(&uri)?;
    Ok(Answer(switch::fdb_entries(&control.daemon, network.as_deref())?))
}

pub async fn fdb_add(State(control): State<Control>, Json(change): Json<FdbChange>) -> Done {
    networks::fdb::add(&control.daemon, &change)?;
    Ok(StatusCode::NO_CONTENT)
}

pub async fn fdb_remove(State(control): State<Control>, Json(change): Json<FdbChange>) -> Done {
    networks::fdb::remove(&control.daemon, &change)?;
    Ok(StatusCode::NO_CONTENT)
}

pub async fn fdb_flush(State(control): State<Control>, Json(flush): Json<FdbFlush>) -> JsonResult<Flushed> {
    let entries = networks::fdb::flush(&control.daemon, flush.network.as_deref())?;
    Ok(Answer(Flushed { entries }))
}

#[derive(Deserialize)]
struct Only {
    container: Option<String>,
}

pub async fn flows(State(control): State<Control>, uri: Uri) -> JsonResult<FlowList> {
    let Only { container } = query(&uri)?;
    let list = control.daemon.blocking(move |daemon| flows::flows(daemon, container.as_deref())).await?;
    Ok(Answer(list))
}

#[derive(Deserialize)]
struct After {
    #[serde(default)]
    after: u64,
}

pub async fn drops(State(control): State<Control>, uri: Uri) -> JsonResult<DropList> {
    let After { after } = query(&uri)?;
    Ok(Answer(control.daemon.blocking(move |daemon| drops::drops(daemon, after)).await))
}

#[derive(Deserialize)]
struct Capture {
    of: Option<String>,
    frame_bytes_max: Option<u32>,
    frames_max: Option<u64>,
    duration_ms: Option<u64>,
}

pub async fn capture(State(control): State<Control>, uri: Uri) -> Result<Response, Failure> {
    let Capture { of, frame_bytes_max, frames_max, duration_ms } = query(&uri)?;
    let limits = capture::Limits {
        frame_bytes_max: frame_bytes_max.unwrap_or(u32::MAX),
        frames_max: frames_max.unwrap_or(u64::MAX),
        duration: duration_ms.map(Duration::from_millis),
    };
    let (number, blocks) = capture::begin(&control, of.as_deref(), limits).await?;
    let mut response = Response::new(Body::from_stream(ReceiverStream::new(blocks).map(Ok::<_, Infallible>)));
    response.headers_mut().insert(CAPTURE_HEADER, HeaderValue::from(number));
    Ok(response)
}

pub async fn end_capture(Path(number): Path<u64>) -> Done {
    capture::end(number)?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize)]
struct BlockedPort {
    port: u16,
    #[serde(default)]
    protocol: Protocol,
}

pub async fn retry_port(State(control): State<Control>, uri: Uri) -> Done {
    let BlockedPort { port, protocol } = query(&uri)?;
    control.daemon.blocking(move |daemon| remote::retry(daemon, protocol, port)).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub async fn migrate(State(control): State<Control>, uri: Uri) -> JsonResult<Migrated> {
    let Only { container } = query(&uri)?;
    Ok(Answer(migrate::migrate(&control, container.as_deref()).await?))
}

pub async fn stats(State(control): State<Control>) -> Answer<Stats> {
    Answer(control.daemon.blocking(switch::stats).await)
}

#[derive(Deserialize)]
struct Extent {
    #[serde(default)]
    local: bool,
}

pub async fn topology(State(control): State<Control>, uri: Uri) -> JsonResult<Topology> {
    let Extent { local } = query(&uri)?;
    Ok(Answer(topology::topology(&control, local).await))
}

/// Query parameters that describe the packet to trace: either the first packet of a connection to the destination `to` (a ping by
/// default), or a raw `frame` in hexadecimal.
#[derive(Deserialize)]
struct Packet {
    from: String,
    to: Option<String>,
    tcp: Option<u16>,
    udp: Option<u16>,
    frame: Option<String>,
}

pub async fn trace(State(control): State<Control>, uri: Uri) -> Result<Answer<Trace>, Failure> {
    let Packet { from, to, tcp, udp, frame } = query(&uri)?;
    let question = match (to, tcp, udp, frame) {
        (None, None, None, Some(digits)) => {
            let bytes = hex::decode(digits)
                .map_err(|_| invalid("`frame` must consist of pairs of hexadecimal digits"))?;
            Question::Frame(bytes)
        }
        (Some(to), Some(port), None, None) => Question::Service(to, Service::Tcp(port)),
        (Some(to), None, Some(port), None) => Question::Service(to, Service::Udp(port)),
        (Some(to), None, None, None) => Question::Service(to, Service::Echo),
        _ => return Err(invalid("specify either `frame`, or `to` with at most one of `tcp` and `udp`")),
    };
    Ok(Answer(trace::trace(&control, &from, question).await?))
}
