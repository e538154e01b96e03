//! The `vswitch.route` network option, which gives containers static routes in addition to the default route.

use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use vswitch_proto::address;
use vswitch_proto::api::Route;
use vswitch_proto::command::ROUTE_OPTION;

use super::ipam::{overlap, reserved};
use super::rejected::ReservedRange;
use super::{Network, Pool, Rejected};

pub const ROUTES_MAX: usize = 64;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum RouteMistake {
    #[error("{0:?} is not a route; expected PREFIX=GATEWAY, such as 10.9.0.0/16=10.1.0.7")]
    NotARoute(String),
    #[error("{prefix} has host bits set, did you mean {meant}?")]
    HostBits { prefix: IpNet, meant: IpNet },
    #[error(
        "{0} is the default route, which always uses the network's gateway: list the specific prefixes instead"
    )]
    Default(IpNet),
    #[error("{prefix} contains {reserved}, which is {what}")]
    Reserved { prefix: IpNet, reserved: IpNet, what: ReservedRange },
    #[error("there are two routes to {0}")]
    Twice(IpNet),
    #[error(
        "{prefix} overlaps with the network's own subnet {subnet}, whose addresses are reached without a router"
    )]
    OwnSubnet { prefix: IpNet, subnet: IpNet },
    #[error("the gateway {0} is not in a subnet of the network, so containers cannot reach it")]
    Gateway(IpAddr),
    #[error("containers cannot reach a router in a network with vswitch.isolate=on")]
    Isolated,
    #[error("give at most {ROUTES_MAX} routes")]
    TooMany,
}

impl Network {
    /// Returns the static routes that the network's containers get in addition to the default route.
    pub fn routes(&self) -> Vec<Route> {
        self.options.get(ROUTE_OPTION).and_then(|value| parse(value).ok()).unwrap_or_default()
    }

    pub(super) fn check_routes(&self) -> Result<(), Rejected> {
        let Some(value) = self.options.get(ROUTE_OPTION).filter(|_| self.external_driver().is_none()) else {
            return Ok(());
        };
        let subnets = || self.pools.iter().map(|pool| pool.subnet);
        let check = |Route { destination: prefix, gateway, .. }: &Route| {
            if let Some(subnet) = subnets().find(|subnet| overlap(*subnet, *prefix)) {
                return Err(RouteMistake::OwnSubnet { prefix: *prefix, subnet });
            }
            let is_host = |pool: &Pool| pool.check_host("gateway", *gateway).is_ok();
            if prefix.addr().is_ipv4() == gateway.is_ipv4() && self.pools.iter().any(is_host) {
                Ok(())
            } else {
                Err(RouteMistake::Gateway(*gateway))
            }
        };
        let isolated = if self.is_isolated() { Err(RouteMistake::Isolated) } else { Ok(()) };
        let checked =
            isolated.and_then(|()| parse(value)).and_then(|routes| routes.iter().try_for_each(check));
        checked.map_err(|mistake| Rejected::InvalidRoute { value: value.clone(), mistake })
    }
}

/// Validates the option on its own. It is checked against the network's subnets later, once they are known.
pub(super) fn check(value: &str) -> Result<(), Rejected> {
    let refused = |mistake| Rejected::InvalidRoute { value: value.into(), mistake };
    parse(value).map(drop).map_err(refused)
}

/// Parses a comma-separated list of routes, each in the form `PREFIX=GATEWAY`.
fn parse(value: &str) -> Result<Vec<Route>, RouteMistake> {
    let mut routes: Vec<Route> = Vec::new();
    for text in value.split(',').map(str::trim) {
        let not_a_route = || RouteMistake::NotARoute(text.into());
        let (prefix, gateway) = text.split_once('=').ok_or_else(not_a_route)?;
        let prefix: IpNet = prefix.trim().parse().map_err(|_| not_a_route())?;
        let (prefix, meant) = (address::canonical(prefix), address::canonical(prefix.trunc()));
        let gateway = address::ip(gateway.trim()).map_err(|_| not_a_route())?;
        if prefix != meant {
            return Err(RouteMistake::HostBits { prefix, meant });
        }
        if prefix.prefix_len() == 0 {
            return Err(RouteMistake::Default(prefix));
        }
        if let Some((reserved, what)) = reserved(prefix) {
            return Err(RouteMistake::Reserved { prefix, reserved, what });
        }
        if routes.iter().any(|other| other.destination == prefix) {
            return Err(RouteMistake::Twice(prefix));
        }
        if routes.len() == ROUTES_MAX {
            return Err(RouteMistake::TooMany);
        }
        routes.push(Route { destination: prefix, gateway, metric: None });
    }
    Ok(routes)
}

#[cfg(test)]
mod tests {
    use super::super::testing::{Lab, pool};
    use super::*;

    fn create(routes: &str, change: fn(&mut vswitch_proto::command::CreateNetwork)) -> Result<usize, String> {
        let mut lab = Lab::default();
        let created = lab.create("net", |request| {
            request.ipv6 = true;
            request.pools = vec![pool("10.1.0.0/16"), pool("fd01::/64")];
            request.options.insert(ROUTE_OPTION.into(), routes.into());
            change(request);
        });
        let id = created.map_err(|rejected| rejected.to_string())?;
        Ok(lab.state.network(&id).unwrap().routes().len())
    }

    #[test]
    fn routes_are_checked_against_the_network() {
        assert_eq!(create("10.9.0.0/16=10.1.0.7, fd09::/64=fd01::7", |_| ()), Ok(2));
        assert_eq!(create("::ffff:10.9.0.0/112=::ffff:10.1.0.7", |_| ()), Ok(1));
        assert_eq!(create("10.9.0.0/16=10.1.0.1", |_| ()), Ok(1), "through this network's gateway");
        let many: Vec<String> = (0..=ROUTES_MAX).map(|n| format!("10.{}.0.0/16=10.1.0.7", n + 2)).collect();
        for (value, told) in [
            ("", "\"\" is not a route; expected PREFIX=GATEWAY, such as 10.9.0.0/16=10.1.0.7"),
            ("10.9.0.0/16", "is not a route"),
            ("10.9.0.0=10.1.0.7", "is not a route"),
            ("10.9.0.0/16=router", "is not a route"),
            ("10.9.0.1/16=10.1.0.7", "did you mean 10.9.0.0/16?"),
            ("0.0.0.0/0=10.1.0.7", "0.0.0.0/0 is the default route"),
            ("::/0=fd01::7", "::/0 is the default route"),
            ("224.0.0.0/4=10.1.0.7", "224.0.0.0/4, which is reserved for multicast"),
            ("10.9.0.0/16=10.1.0.7,10.9.0.0/16=10.1.0.8", "two routes to 10.9.0.0/16"),
            ("10.1.5.0/24=10.1.0.7", "overlaps with the network's own subnet 10.1.0.0/16"),
            ("10.0.0.0/8=10.1.0.7", "overlaps with the network's own subnet 10.1.0.0/16"),
            ("10.9.0.0/16=10.2.0.7", "the gateway 10.2.0.7 is not in a subnet"),
            ("10.9.0.0/16=10.1.0.0", "the gateway 10.1.0.0 is not in a subnet"),
            ("10.9.0.0/16=fd01::7", "the gateway fd01::7 is not in a subnet"),
            (&many.join(","), "at most 64 routes"),
        ] {
            let refused = create(value, |_| ()).unwrap_err();
            assert!(refused.starts_with("invalid vswitch.route ") && refused.contains(told), "{refused}");
            assert!(!refused.contains('\n'));
        }
        let isolate = |request: &mut vswitch_proto::command::CreateNetwork| {
            request.options.insert("vswitch.isolate".into(), "on".into());
        };
        assert!(
            create("10.9.0.0/16=10.1.0.7", isolate).unwrap_err().contains("containers cannot reach a router")
        );
    }
}
