//! Handlers for `/v1/containers`.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::Json as Answer;
use axum::extract::{Extension, Path, State};
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::Response;
use serde::Deserialize;
use vswitch_proto::api::{
    self, AddVm, Adopt, Container, ContainerSummary, Created, Exit, Interfaces, PortChange, Run, Top, Update,
    Warned,
};
use vswitch_proto::command::LAB_NODE_LABEL;
use vswitch_proto::id::{MacAddr, Name};

use super::failure::{
    At, Caller, CreatedResult, Done, Failure, Forced, Json, JsonResult, Unclaimed, invalid, query, request_id,
};
use super::networks::warned;
use crate::admission::Connection;
use crate::containers::lifecycle::is_restarting;
use crate::containers::{self, Reason, exposure, shims};
use crate::control::Control;
use crate::diagnostics::cluster_ports;
use crate::endpoints;
use crate::host::interface::inspect;
use crate::read::waits::Reasons;
use crate::read::{self, view};
use crate::shared::{find_container, lookup_failed};
use vswitch_state::{Object, Phase, View};

#[derive(Deserialize)]
struct List {
    #[serde(default)]
    all: bool,
    /// The name of a container, or the short name of a lab node.
    named: Option<String>,
}

fn has_name(container: &vswitch_state::Container, name: &str) -> bool {
    container.name.as_str() == name || container.labels().get(LAB_NODE_LABEL).is_some_and(|node| node == name)
}

pub async fn list(State(control): State<Control>, uri: Uri) -> JsonResult<Vec<ContainerSummary>> {
    let List { all, named } = query(&uri)?;
    let snapshot = control.snapshot();
    let now = SystemTime::now();
    let restarts = |c: &vswitch_state::Container| is_restarting(&control.daemon, &c.id);
    let shown = snapshot.local.containers().filter(|c| all || c.phase == Phase::Running || restarts(c));
    let shown = shown.filter(|c| named.as_ref().is_none_or(|name| has_name(c, name)));
    let shown = shown.filter(|c| view::is_shown(&snapshot.local, c));
    let mut rows: Vec<_> = shown.collect();
    rows.sort_by_key(|container| std::cmp::Reverse(container.created_at_ms));
    let reasons = Reasons::of(&control.daemon.waits);
    let row = |container: &vswitch_state::Container| {
        let row = view::summary(snapshot.view(), container, now);
        reasons.in_row(&container.id, restarts(container), row)
    };
    Ok(Answer(rows.into_iter().map(row).collect()))
}

pub async fn inspect(At(control, reference): At) -> JsonResult<Container> {
    let snapshot = control.snapshot();
    let container = find_container(snapshot.view(), &reference)?;
    Ok(Answer(describe(&control, snapshot.view(), container)))
}

/// Handles `/v1/objects/{ref}`, which looks up a container first and then a network.
pub async fn inspect_object(At(control, reference): At) -> JsonResult<api::Object> {
    let snapshot = control.snapshot();
    Ok(Answer(match snapshot.view().find_object(&reference).map_err(lookup_failed)? {
        Object::Container(found) => api::Object::Container(describe(&control, snapshot.view(), found).into()),
        Object::Network(found) => {
            api::Object::Network(view::network(snapshot.view(), &control.daemon.settings(), found).into())
        }
    }))
}

fn describe(control: &Control, view: View<'_>, container: &vswitch_state::Container) -> Container {
    let dir = control.daemon.container_dir(&container.id);
    let pid = if container.phase == Phase::Running { shims::pid(&control.daemon, &container.id) } else { 0 };
    let mut shown = view::container(view, container, pid, &dir);
    if container.kind.sockets().is_some() {
        tokio::task::block_in_place(|| read::vm::add_sockets(&control.daemon, view, container, &mut shown));
    }
    let restarts = is_restarting(&control.daemon, &container.id);
    Reasons::of(&control.daemon.waits).in_container(&container.id, restarts, shown)
}

#[derive(Deserialize)]
struct Check {
    #[serde(default)]
    check: bool,
    /// An interface whose MAC address the client has changed to `mac`.
    interface: Option<String>,
    mac: Option<MacAddr>,
}

pub async fn interfaces(At(control, reference): At, uri: Uri) -> JsonResult<Interfaces> {
    let Check { check, interface, mac } = query(&uri)?;
    let snapshot = control.snapshot();
    let container = find_container(snapshot.view(), &reference)?;
    let pid = shims::pid(&control.daemon, &container.id);
    let settings = control.daemon.settings();
    let found = read::interfaces::interfaces(snapshot.view(), container, pid, &settings);
    if !check || container.kind.sockets().is_some() {
        return Ok(Answer(found));
    }
    let changed_mac = interface.as_deref().zip(mac);
    let interfaces =
        inspect::check(&control.host.namespaces, snapshot.view(), container, found.interfaces, changed_mac)
            .await;
    Ok(Answer(Interfaces { interfaces, ..found }))
}

/// Query parameters such as `?rows=41&columns=137`, which set the initial size of the container's terminal.
#[derive(Deserialize)]
pub(super) struct TerminalSize {
    rows: Option<u16>,
    columns: Option<u16>,
}

impl TerminalSize {
    /// Returns the rows and columns, if both were given.
    pub(super) fn get(self) -> Option<(u16, u16)> {
        self.rows.zip(self.columns)
    }
}

pub async fn run(
    Caller(control): Caller,
    uri: Uri,
    headers: HeaderMap,
    Json(request): Json<Run>,
) -> CreatedResult<Created> {
    let size = query::<TerminalSize>(&uri)?.get();
    let mut created =
        control.once(request_id(&headers)?, |change| containers::run(change, request, size)).await?;
    created.warnings.extend(exposure::warning(&control.daemon, &created.id));
    created.warnings.extend(cluster_ports::warnings(&control.daemon, &created.id).await);
    Ok((StatusCode::CREATED, Answer(created)))
}

pub async fn adopt(
    Caller(control): Caller,
    headers: HeaderMap,
    Json(request): Json<Adopt>,
) -> CreatedResult<Created> {
    let mut created =
        control.once(request_id(&headers)?, |change| containers::adopt(change, request)).await?;
    created.warnings.extend(cluster_ports::warnings(&control.daemon, &created.id).await);
    Ok((StatusCode::CREATED, Answer(created)))
}

pub async fn add_vm(
    Caller(control): Caller,
    Extension(connection): Extension<Arc<Connection>>,
    headers: HeaderMap,
    Json(request): Json<AddVm>,
) -> CreatedResult<Created> {
    let add = |change| containers::add_vm(change, request, connection.user);
    let mut created = control.once(request_id(&headers)?, add).await?;
    created.warnings.extend(cluster_ports::warnings(&control.daemon, &created.id).await);
    Ok((StatusCode::CREATED, Answer(created)))
}

/// Responds to a request that has started a container or published its ports.
async fn with_port_warnings(control: &Control, reference: &str, mut answer: Warned) -> Response {
    answer.warnings.extend(cluster_ports::warnings(&control.daemon, reference).await);
    warned(answer)
}

pub async fn start(
    Caller(control): Caller,
    Path(reference): Path<String>,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    let start = |change| containers::start(change, &reference, Reason::ByHand);
    let answer = control.once(request_id(&headers)?, start).await?;
    Ok(with_port_warnings(&control, &reference, answer).await)
}

pub async fn remove(
    Caller(control): Caller,
    Path(reference): Path<String>,
    uri: Uri,
    headers: HeaderMap,
) -> Done {
    let Forced { force } = query(&uri)?;
    let Unclaimed { unclaimed } = query(&uri)?;
    control
        .once(request_id(&headers)?, |change| containers::remove(change, &reference, force, unclaimed))
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Query parameter with the stop timeout. The default is the container's own stop timeout.
#[derive(Deserialize)]
struct Stop {
    #[serde(default)]
    timeout_s: Option<u32>,
}

impl Stop {
    fn timeout(&self) -> Option<Duration> {
        self.timeout_s.map(|s| Duration::from_secs(s.into()))
    }
}

pub async fn stop(At(control, reference): At, uri: Uri) -> Done {
    containers::stop(&control, &reference, query::<Stop>(&uri)?.timeout()).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize)]
pub struct Kill {
    #[serde(default = "kill_signal")]
    signal: String,
}

pub fn signal(Kill { signal }: &Kill) -> Result<i32, Failure> {
    signal_number(signal).ok_or_else(|| {
        invalid(format!("{signal:?} is not a signal; give a name such as TERM or a number from 1 to 64"))
    })
}

fn kill_signal() -> String {
    "KILL".into()
}

pub async fn kill(At(control, reference): At, uri: Uri) -> Done {
    let number = signal(&query(&uri)?)?;
    containers::kill(&control, &reference, number).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Parses a signal written as `TERM`, `SIGTERM` or `15` into its number.
fn signal_number(text: &str) -> Option<i32> {
    if let Ok(number) = text.parse::<i32>() {
        return (1..=64).contains(&number).then_some(number);
    }
    let upper = text.to_ascii_uppercase();
    let name = if upper.starts_with("SIG") { upper } else { format!("SIG{upper}") };
    name.parse::<nix::sys::signal::Signal>().ok().map(|signal| signal as i32)
}

pub async fn wait(At(control, reference): At) -> JsonResult<Exit> {
    Ok(Answer(containers::wait(&control, &reference).await?))
}

pub async fn restart(
    Caller(control): Caller,
    Path(reference): Path<String>,
    uri: Uri,
) -> Result<Response, Failure> {
    let timeout = query::<Stop>(&uri)?.timeout();
    let answer = containers::restart(&control, &reference, timeout).await?;
    Ok(with_port_warnings(&control, &reference, answer).await)
}

#[derive(Deserialize)]
struct NewName {
    name: Name,
}

pub async fn rename(
    Caller(control): Caller,
    Path(reference): Path<String>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    let NewName { name } = query(&uri)?;
    let rename = |change| containers::rename(change, &reference, name);
    Ok(warned(control.once(request_id(&headers)?, rename).await?))
}

pub async fn update(
    Caller(control): Caller,
    Path(reference): Path<String>,
    headers: HeaderMap,
    Json(request): Json<Update>,
) -> Done {
    control.once(request_id(&headers)?, |change| containers::update(change, &reference, request)).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub async fn publish(
    Caller(control): Caller,
    Path(reference): Path<String>,
    headers: HeaderMap,
    Json(PortChange { ports }): Json<PortChange>,
) -> Result<Response, Failure> {
    let publish = |change| endpoints::publish(change, &reference, ports);
    let mut answer = control.once(request_id(&headers)?, publish).await?;
    answer.warnings.extend(exposure::warning(&control.daemon, &reference));
    Ok(with_port_warnings(&control, &reference, answer).await)
}

pub async fn unpublish(
    Caller(control): Caller,
    Path(reference): Path<String>,
    headers: HeaderMap,
    Json(PortChange { ports }): Json<PortChange>,
) -> Done {
    control.once(request_id(&headers)?, |change| endpoints::unpublish(change, &reference, ports)).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub async fn top(At(control, reference): At) -> JsonResult<Top> {
    Ok(Answer(shims::top(&control.daemon, &reference).await?))
}

#[cfg(test)]
mod tests {
    use super::signal_number;

    #[test]
    fn signals_by_name_and_number() {
        for (text, number) in [("TERM", Some(15)), ("sigkill", Some(9)), ("2", Some(2)), ("64", Some(64))] {
            assert_eq!(signal_number(text), number);
        }
        for bad in ["", "0", "65", "-9", "SIG", "SIGSIGTERM", "NOPE"] {
            assert_eq!(signal_number(bad), None, "{bad}");
        }
    }
}
