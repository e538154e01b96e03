//! Validation of the `vswitch.route` network option against the network's subnets.

use std::net::IpAddr;

use ipnet::IpNet;
use vswitch_proto::address::overlap;
use vswitch_proto::command::options::{ROUTE_OPTION, RouteMistake, routes};

use super::{Network, Pool, Rejected};

impl Network {
    pub(super) fn check_routes(&self) -> Result<(), Rejected> {
        let Some(value) = self.options.text().get(ROUTE_OPTION) else { return Ok(()) };
        if self.external_driver().is_some() {
            return Ok(());
        }

        let invalid = |mistake| Rejected::InvalidRoute { value: value.clone(), mistake };
        if self.is_isolated() {
            return Err(invalid(RouteMistake::Isolated));
        }

        for route in routes(value).map_err(invalid)? {
            self.check_route(route).map_err(invalid)?;
        }
        Ok(())
    }

    fn check_route(&self, (prefix, gateway): (IpNet, IpAddr)) -> Result<(), RouteMistake> {
        if let Some(pool) = self.pools.iter().find(|pool| overlap(pool.subnet, prefix)) {
            return Err(RouteMistake::OwnSubnet { prefix, subnet: pool.subnet });
        }

        let is_host = |pool: &Pool| pool.check_host("gateway", gateway).is_ok();
        let is_reachable = prefix.addr().is_ipv4() == gateway.is_ipv4() && self.pools.iter().any(is_host);
        if is_reachable { Ok(()) } else { Err(RouteMistake::Gateway(gateway)) }
    }
}

#[cfg(test)]
mod tests {
    use vswitch_proto::command::options::ROUTES_MAX;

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
