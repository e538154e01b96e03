//! Handlers for `/v1/networks`.

use axum::Json as Answer;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use vswitch_proto::api::{
    Connect, Created, Disconnect, Network, NetworkCreate, NetworkPrune, Pruned, Warned,
};

use super::failure::{
    At, Caller, CreatedResult, Done, Failure, Forced, Json, JsonResult, Unclaimed, invalid, query, request_id,
};
use crate::containers;
use crate::control::Control;
use crate::diagnostics::query::networks_needed_by_others;
use crate::endpoints;
use crate::networks;
use crate::read::view;
use crate::shared::lookup_failed;

pub async fn list(State(control): State<Control>) -> Answer<Vec<Network>> {
    let snapshot = control.snapshot();
    let networks = snapshot.view().networks();
    let settings = control.daemon.settings();
    Answer(networks.map(|network| view::network(snapshot.view(), &settings, network)).collect())
}

pub async fn inspect(At(control, reference): At) -> JsonResult<Network> {
    let snapshot = control.snapshot();
    // Prefer the local network if the name is ambiguous: inspecting is harmless, and plugins look up their networks by name.
    let network = snapshot.view().find_network_here_first(&reference).map_err(lookup_failed)?;
    Ok(Answer(view::network(snapshot.view(), &control.daemon.settings(), network)))
}

pub async fn compare(At(control, reference): At, Json(request): Json<NetworkCreate>) -> Done {
    let snapshot = control.snapshot();
    let network = snapshot.view().find_network_here_first(&reference).map_err(lookup_failed)?;
    let mtu = control.daemon.settings().configured_mtu(snapshot.view(), network);
    network.check_matches(&request, mtu).map_err(|mismatch| invalid(mismatch.to_string()))?;
    Ok(StatusCode::NO_CONTENT)
}

pub async fn create(
    Caller(control): Caller,
    headers: HeaderMap,
    Json(request): Json<NetworkCreate>,
) -> CreatedResult<Created> {
    let created = control.once(request_id(&headers)?, |change| networks::create(change, request)).await?;
    Ok((StatusCode::CREATED, Answer(created)))
}

pub async fn remove(
    Caller(control): Caller,
    Path(reference): Path<String>,
    uri: Uri,
    headers: HeaderMap,
) -> Done {
    let Forced { force } = query(&uri)?;
    control.once(request_id(&headers)?, |change| networks::remove(change, &reference, force)).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub async fn prune(
    Caller(control): Caller,
    headers: HeaderMap,
    Json(filter): Json<NetworkPrune>,
) -> JsonResult<Pruned> {
    let kept = networks_needed_by_others(&control.daemon).await;
    Ok(Answer(control.once(request_id(&headers)?, |change| networks::prune(change, filter, kept)).await?))
}

pub fn warned(answer: Warned) -> Response {
    if answer.warnings.is_empty() {
        return StatusCode::NO_CONTENT.into_response();
    }
    Answer(answer).into_response()
}

pub async fn connect(
    Caller(control): Caller,
    Path(network): Path<String>,
    headers: HeaderMap,
    Json(request): Json<Connect>,
) -> Result<Response, Failure> {
    let id = request_id(&headers)?;
    let container = request.container.clone();
    let was_exposed = containers::exposure::warning(&control.daemon, &container).is_some();
    let open_before = endpoints::impair::notices::open_paths(&control.daemon, &container);

    let mut connected = if control.state().means_host(&request.container) {
        control.once(id, |change| containers::connect_host(change, &network, request.endpoint)).await?
    } else {
        control.once(id, |change| endpoints::connect(change, network, request)).await?
    };

    if !was_exposed {
        connected.warnings.extend(containers::exposure::warning(&control.daemon, &container));
    }
    let open = endpoints::impair::notices::open_paths(&control.daemon, &container);
    connected.warnings.extend(open.difference(&open_before).cloned());
    Ok(warned(connected))
}

pub async fn disconnect(
    Caller(control): Caller,
    Path(network): Path<String>,
    uri: Uri,
    headers: HeaderMap,
    Json(request): Json<Disconnect>,
) -> Result<Response, Failure> {
    let Unclaimed { unclaimed } = query(&uri)?;
    let disconnect = |change| endpoints::disconnect(change, &network, request, unclaimed);
    Ok(warned(control.once(request_id(&headers)?, disconnect).await?))
}
