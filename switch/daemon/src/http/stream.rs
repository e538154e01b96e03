//! Streaming handlers: `attach`, `exec` and `forward` upgrade the connection, and `logs` streams its response body.
//!
//! After the 101 response, the daemon only relays bytes between the client and the container's shim ([`relay`]). The shim itself
//! implements the framing of [`vswitch_proto::api::stream`].

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Extension, Path, Request, State};
use axum::http::{HeaderValue, StatusCode, Uri, header};
use axum::response::Response;
use hyper::upgrade::Upgraded;
use serde::Deserialize;
use tokio::net::UnixStream;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use vswitch_proto::api::{EXEC_HEADER, Error, ErrorKind, Exec};

use super::containers::{Kill, TerminalSize, signal};
use super::failure::{At, Done, Failure, Json, UPGRADE_PROTOCOL, invalid, query, wants_stream};
use super::relay::{pass_connection, relay};
use crate::admission::Connection;
use crate::containers::shims;
use crate::control::Control;
use crate::host::sockets;
use crate::shared::find_container;
use vswitch_runtime::{LogOptions, Shim, ShimError};
use vswitch_state::Phase;
use vswitch_sys::task;

#[derive(Deserialize)]
struct Attach {
    #[serde(default)]
    foreground: bool,
}

pub async fn attach(
    At(control, reference): At,
    Extension(connection): Extension<Arc<Connection>>,
    request: Request,
) -> Result<Response, Failure> {
    wants_stream(request.headers())?;
    let Attach { foreground } = query(request.uri())?;
    let shim = shims::present(&control.daemon, &reference)?;
    let stream = shim.attach(foreground).await.map_err(refused)?;
    Ok(switch_to(connection, stream, None, request))
}

pub async fn exec(
    At(control, reference): At,
    Extension(connection): Extension<Arc<Connection>>,
    mut request: Request,
) -> Result<Response, Failure> {
    wants_stream(request.headers())?;
    let upgrade = request.extensions_mut().remove::<hyper::upgrade::OnUpgrade>();
    let size = query::<TerminalSize>(request.uri())?.get();
    let Json(exec) = <Json<Exec> as axum::extract::FromRequest<()>>::from_request(request, &()).await?;
    if exec.command.is_empty() {
        return Err(invalid("the command to execute is missing"));
    }

    let shim = shims::started(&control.daemon, &reference)?;
    let (stream, number) = shim.exec(&exec, size).await.map_err(refused)?;

    let mut head = Request::new(Body::empty());
    if let Some(upgrade) = upgrade {
        head.extensions_mut().insert(upgrade);
    }

    let mut response = switch_to(connection, stream, number.map(|number| (shim, number)), head);
    if let Some(number) = number {
        response.headers_mut().insert(EXEC_HEADER, HeaderValue::from(number));
    }
    Ok(response)
}

/// Query parameter such as `?port=80`, the TCP port to connect to in the container.
#[derive(Deserialize)]
struct Forward {
    port: u16,
}

/// Connects to a TCP port from inside a container, and relays the connection to the client.
pub async fn forward(
    At(control, reference): At,
    Extension(connection): Extension<Arc<Connection>>,
    request: Request,
) -> Result<Response, Failure> {
    wants_stream(request.headers())?;
    let Forward { port } = query(request.uri())?;

    let seen = control.snapshot();
    let container = find_container(seen.view(), &reference)?;
    if container.kind.is_host() {
        return Err(invalid("the target is the host itself, not a container: connect to the port directly"));
    }
    if container.kind.sockets().is_some() {
        let name = &container.name;
        return Err(invalid(format!(
            "{name} is a virtual machine: publish its port with vswitchctl port add"
        )));
    }
    if container.phase != Phase::Running {
        return Err(shims::not_running(container).into());
    }

    let addresses =
        seen.view().interfaces_of(&container.id).flat_map(|(_, interface)| interface.addresses()).collect();
    let connected = sockets::connect(&control.host.namespaces, container, addresses, port).await?;
    Ok(upgraded(connection, request, |client| pass_connection(client, connected)))
}

pub async fn kill_exec(
    State(control): State<Control>,
    Path((reference, exec)): Path<(String, u64)>,
    uri: Uri,
) -> Done {
    let number = signal(&query::<Kill>(&uri)?)?;
    let shim = shims::started(&control.daemon, &reference)?;
    match shim.signal_exec(exec, number).await {
        Ok(()) => Ok(StatusCode::NO_CONTENT),
        Err(ShimError::Refused { line }) => {
            Err(Error { kind: ErrorKind::Conflict, message: line, exit_code: None }.into())
        }
        Err(error) => Err(refused(error)),
    }
}

fn refused(error: ShimError) -> Failure {
    let kind = match error {
        ShimError::NotRunning => ErrorKind::Conflict,
        _ => ErrorKind::Failed,
    };
    Error { kind, message: error.to_string(), exit_code: None }.into()
}

/// Responds with status 101, and relays bytes until the shim closes or the client disconnects.
fn switch_to(
    connection: Arc<Connection>,
    stream: UnixStream,
    exec: Option<(Arc<Shim>, u64)>,
    request: Request,
) -> Response {
    upgraded(connection, request, |client| relay(client, stream, exec))
}

fn upgraded<F>(
    connection: Arc<Connection>,
    request: Request,
    then: impl FnOnce(Upgraded) -> F + Send + 'static,
) -> Response
where
    F: Future<Output = ()> + Send + 'static,
{
    task::spawn(async move {
        // Keep the connection's admission slot until the stream ends.
        let _connection = connection;
        match hyper::upgrade::on(request).await {
            Ok(upgraded) => then(upgraded).await,
            Err(error) => tracing::debug!(%error, "a client did not complete its connection upgrade"),
        }
    });
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(header::UPGRADE, HeaderValue::from_static(UPGRADE_PROTOCOL));
    response
}

#[derive(Deserialize)]
struct Logs {
    #[serde(default)]
    follow: bool,
    tail: Option<usize>,
    #[serde(default)]
    timestamps: bool,
    since_ns: Option<u64>,
    until_ns: Option<u64>,
}

pub async fn logs(At(control, reference): At, uri: Uri) -> Result<Response, Failure> {
    let Logs { follow, tail, timestamps, since_ns, until_ns } = query(&uri)?;
    let options = LogOptions { follow, tail, timestamps, since_ns, until_ns };
    let frames = shims::logs(&control.daemon, &reference, options)?;
    let bytes = ReceiverStream::new(frames).map(|frame| Ok::<_, std::convert::Infallible>(frame.to_bytes()));
    Ok(Response::new(Body::from_stream(bytes)))
}
