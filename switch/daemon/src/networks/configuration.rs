//! Config-only networks, networks created from them, and the filter for `network prune`.

use vswitch_proto::api::{Error, ErrorKind, NetworkCreate, NetworkPrune};

use crate::shared::error;
use vswitch_proto::command::options::{
    ATTACHABLE_OPTION, CONFIG_FROM_OPTION, CONFIG_ONLY_OPTION, LAN_OPTION, is_reserved,
};
use vswitch_state::{Network, State};

fn invalid(message: impl Into<String>) -> Error {
    error(ErrorKind::Invalid, message)
}

/// Resolves `--config-only` and `--config-from` in a request, and adds the internal options that record them. The rules follow
/// Docker's.
pub(super) fn resolve(mut request: NetworkCreate, state: &State) -> Result<NetworkCreate, Error> {
    if let Some(option) = request.options.keys().find(|option| is_reserved(option)) {
        let flag = if option == LAN_OPTION { "opt parent" } else { option.trim_start_matches("vswitch.") };
        return Err(invalid(format!("the option {option} cannot be set directly; use --{flag}")));
    }
    match (request.config_only, request.config_from.take()) {
        (true, Some(_)) => Err(invalid(
            "a configuration network cannot be created from another one: use either --config-only or --config-from",
        )),
        (true, None) => only(request),
        (false, Some(name)) => from(request, &name, state),
        (false, None) => Ok(attachable(request)),
    }
}

fn only(request: NetworkCreate) -> Result<NetworkCreate, Error> {
    if request.internal || request.attachable {
        return Err(invalid(
            "a configuration network holds only addresses, options and labels: use --internal and --attachable on the network \
             that is created from it",
        ));
    }

    let kept = NetworkCreate { config_only: false, ..request.clone() };
    let text = serde_json::to_string(&kept)
        .map_err(|e| invalid(format!("cannot encode the network configuration: {e}")))?;

    Ok(NetworkCreate {
        driver: Some("null".into()),
        pools: Vec::new(),
        ipv6: false,
        options: [(CONFIG_ONLY_OPTION.into(), text)].into(),
        ipam_driver: None,
        wire: false,
        ..request
    })
}

fn from(request: NetworkCreate, name: &str, state: &State) -> Result<NetworkCreate, Error> {
    let network = state.networks().find(|network| network.name.as_str() == name).ok_or_else(|| {
        error(ErrorKind::NotFound, format!("no configuration network '{name}'; see vswitchctl network ls"))
    })?;
    let configuration = network.configuration().ok_or_else(|| {
        invalid(format!("{name} is not a configuration network; create one with --config-only"))
    })?;

    let plain =
        request.pools.is_empty() && !request.ipv6 && request.options.is_empty() && request.labels.is_empty();
    if !plain {
        return Err(invalid(format!(
            "subnets, options and labels come from the configuration {name}; omit them"
        )));
    }

    let is_local = request.driver.as_deref() != Some("overlay");
    let mut options = configuration.options;
    if is_local {
        options.insert(CONFIG_FROM_OPTION.into(), name.into());
    }

    let made = NetworkCreate {
        pools: configuration.pools,
        ipv6: configuration.ipv6,
        options,
        labels: configuration.labels,
        ipam_driver: configuration.ipam_driver,
        ipam_options: configuration.ipam_options,
        wire: request.wire || configuration.wire,
        ..request
    };
    Ok(attachable(made))
}

/// Records the `--attachable` flag. It has no effect, since containers can be connected to any network.
fn attachable(mut request: NetworkCreate) -> NetworkCreate {
    if request.attachable && request.driver.as_deref() != Some("overlay") {
        request.options.insert(ATTACHABLE_OPTION.into(), "true".into());
    }
    request
}

/// Checks that a network is not in use as a configuration.
///
/// # Errors
/// Fails while any network created from this configuration exists.
pub(super) fn check_removal(network: &Network, state: &State) -> Result<(), Error> {
    let made = state.networks().filter(|other| {
        network.is_config_only() && other.options.config_from.as_deref() == Some(network.name.as_str())
    });
    let made: Vec<&str> = made.map(|other| other.name.as_str()).collect();
    if made.is_empty() {
        return Ok(());
    }
    let message = format!(
        "the configuration {} is used by {}: remove those networks first",
        network.name,
        made.join(", ")
    );
    Err(error(ErrorKind::Conflict, message))
}

pub(super) fn may_prune(network: &Network, filter: &NetworkPrune) -> bool {
    let has = |label: &String| match label.split_once('=') {
        Some((key, value)) => network.labels.get(key).is_some_and(|found| found == value),
        None => network.labels.contains_key(label),
    };
    !network.is_config_only()
        && filter.until_ms.is_none_or(|until| network.created_at_ms < until)
        && filter.labels.iter().all(has)
        && !filter.labels_absent.iter().any(has)
}
