//! Refuses a new Docker network if the host has firewall or routing rules that would apply to a bridge in its place.
//!
//! The host forwards a bridge's traffic, but sends and receives that of a vswitch network as its own.

use ipnet::IpNet;
use vswitch_gateway::host_policy::{Diversion, rule_diverting};
use vswitch_proto::api::Error;
use vswitch_proto::command::NetworkKind;
use vswitch_proto::command::options::{OptionValues, PARENT_OPTION};
use vswitch_proto::docker::CreateNetwork;
use vswitch_state::{Network, Uplink};

use super::{Docker, conflict};
use crate::host::docker_user;

const KEEP_BRIDGE: &str = "keep Docker's bridge and make this network internal";

/// Returns whether a new network's traffic will pass through the gateway to the host. `shared` is the overlay network that the request
/// names, if that exists.
pub fn replaces_bridge(
    docker: &Docker,
    request: &CreateNetwork,
    kind: NetworkKind,
    shared: Option<&Network>,
) -> bool {
    // The host's rules do not see the bridges of rootless Docker either.
    if docker.control.daemon.config.docker_of_user.is_some() {
        return false;
    }

    let has_gateway = match shared {
        Some(network) => network.uplink() == Uplink::Gateway,
        None => !request.options.generic.contains_key(PARENT_OPTION),
    };
    has_gateway && kind.has_addresses() && !request.options.internal
}

/// Checks the host's rules for a network that [replaces a bridge](replaces_bridge).
///
/// # Errors
/// Fails if the network would bypass an `ip rule` for its subnet, or if it is the host's first one to bypass `DOCKER-USER`.
pub async fn check(docker: &Docker, request: &CreateNetwork, shared: Option<&Network>) -> Result<(), Error> {
    let has_egress = match shared {
        Some(network) => network.options.egress,
        None => OptionValues::parse(&request.options.generic).egress,
    };
    let subnets: Vec<IpNet> = request.ipv4.iter().chain(&request.ipv6).filter_map(|data| data.pool).collect();

    let checked = docker.control.daemon.blocking(move |daemon| {
        if has_egress {
            subnets.into_iter().try_for_each(check_routing)?;
        }

        match docker_user::refusal(daemon) {
            Some(reason) => Err(conflict(format!("{reason}; or else {KEEP_BRIDGE}"))),
            None => Ok(()),
        }
    });
    checked.await
}

fn check_routing(subnet: IpNet) -> Result<(), Error> {
    let Some(Diversion { rule, exemption }) = rule_diverting(subnet) else { return Ok(()) };
    Err(conflict(format!(
        "{rule} would not apply to the subnet {subnet}, because containers in a vswitch network connect from the host's own address: \
         {KEEP_BRIDGE}; if the rule is not meant for these containers, choose another subnet, or run `{exemption}`"
    )))
}
