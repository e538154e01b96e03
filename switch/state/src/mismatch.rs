//! Compares a request to create a network with an existing network of the same name.
//!
//! Podman, CNI runtimes and Docker Engine send a network's settings even if the network already exists. A setting that the
//! existing network lacks is rejected, because silently ignoring it would suggest that it is in effect. Settings are compared by
//! meaning, so explicitly requesting a default value is not a difference.

use std::net::IpAddr;

use ipnet::IpNet;
use vswitch_proto::api::{NetworkCreate, Route};
use vswitch_proto::command::{CreateNetwork, Driver, NetworkKind, Rate};
use vswitch_proto::id::{Name, Vni};
use vswitch_proto::security::{PortSecurity, Servers};

use super::configuration::is_reserved;
use super::network::{check_options, overlay_vni};
use super::{Network, Rejected, VXLAN_ID_OPTION};
use vswitch_datapath::gateway::egress::Egress;

/// Error that names the first requested setting that the existing network `name` does not have.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the existing vswitch network {name} {difference}, or remove network {name} first")]
pub struct Mismatch {
    pub name: Name,
    pub difference: Difference,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Difference {
    #[error("does not use the driver {0}: omit the driver")]
    Driver(String),
    #[error("was created without --internal: omit the flag")]
    Internal,
    #[error("was created without --ipv6: omit the flag")]
    Ipv6,
    #[error("was created without --wire: omit the flag")]
    Wire,
    #[error("has {}, not {asked}: omit the subnet", list(.has))]
    Subnet { has: Vec<IpNet>, asked: IpNet },
    #[error("has the gateway {has}, not {asked}: omit the gateway")]
    Gateway { has: IpAddr, asked: IpAddr },
    #[error("has the IP range {has}, not {asked}: omit the range")]
    Range { has: IpNet, asked: IpNet },
    #[error("has different auxiliary addresses: omit them")]
    AuxAddresses,
    #[error("was created without {option}={asked}: omit the option")]
    Option { option: String, asked: String },
    #[error("cannot be used with one of the requested options ({0}): omit the option")]
    Invalid(Rejected),
}

fn list(subnets: &[IpNet]) -> String {
    subnets.iter().map(IpNet::to_string).collect::<Vec<_>>().join(", ")
}

/// Effective settings that result from a network's options.
#[derive(PartialEq)]
struct Effects {
    mtu: u32,
    port_security: PortSecurity,
    servers: Servers,
    is_slow: bool,
    has_big_tcp: bool,
    has_checksums: bool,
    egress: Egress,
    vni: Option<Vni>,
    vteps: Vec<IpAddr>,
    inner_vlan: bool,
    rate: Option<Rate>,
    routes: Vec<Route>,
    is_isolated: bool,
    is_translated: Option<bool>,
}

impl Effects {
    /// Computes the effective settings of a network. `mtu` is used if the network has no MTU option.
    fn of(network: &Network, mtu: u32) -> Effects {
        Effects {
            mtu: network.mtu().unwrap_or(mtu),
            port_security: network.port_security(),
            servers: network.servers(),
            is_slow: network.is_slow(),
            has_big_tcp: network.has_big_tcp(),
            has_checksums: network.has_checksums(),
            egress: network.egress(),
            vni: network.options.get(VXLAN_ID_OPTION).map_or(Some(network.vni), |value| overlay_vni(value)),
            vteps: network.static_vteps(),
            inner_vlan: network.inner_vlan(),
            rate: network.rate().filter(|rate| rate.bits_per_s > 0),
            routes: network.routes(),
            is_isolated: network.is_isolated(),
            is_translated: network.is_translated(),
        }
    }
}

impl Network {
    /// Checks that this network has every setting in `request`. `mtu` is the MTU of the network's interfaces.
    pub fn check_asked(&self, request: &NetworkCreate, mtu: u32) -> Result<(), Mismatch> {
        let mismatch = |difference| Mismatch { name: self.name.clone(), difference };
        if let Some(driver) = request.driver.as_ref().filter(|driver| !self.has_driver(driver)) {
            return Err(mismatch(Difference::Driver(driver.clone())));
        }
        for (is_asked, difference) in [
            (request.internal && !self.internal, Difference::Internal),
            (request.ipv6 && !self.ipv6, Difference::Ipv6),
            (request.wire && self.kind != NetworkKind::Wire, Difference::Wire),
        ] {
            if is_asked {
                return Err(mismatch(difference));
            }
        }
        for asked in &request.pools {
            let Some(pool) = self.pools.iter().find(|pool| pool.subnet == asked.subnet) else {
                let has = self.pools.iter().map(|pool| pool.subnet).collect();
                return Err(mismatch(Difference::Subnet { has, asked: asked.subnet }));
            };
            let range = pool.ip_range.unwrap_or(pool.subnet);
            if let Some(asked) = asked.gateway.filter(|gateway| *gateway != pool.gateway) {
                return Err(mismatch(Difference::Gateway { has: pool.gateway, asked }));
            }
            if let Some(asked) = asked.ip_range.filter(|asked| asked.trunc() != range.trunc()) {
                return Err(mismatch(Difference::Range { has: range, asked }));
            }
            if asked.aux_addresses.values().any(|asked| !pool.aux_addresses.values().any(|ip| ip == asked)) {
                return Err(mismatch(Difference::AuxAddresses));
            }
        }
        self.check_asked_options(request.options.iter(), mtu)
    }

    /// Checks that this network has the requested driver options. `mtu` is the MTU of the network's interfaces.
    ///
    /// # Errors
    /// Reports the first option that is invalid or that the network does not have.
    pub fn check_asked_options<'a>(
        &self,
        asked: impl Iterator<Item = (&'a String, &'a String)>,
        mtu: u32,
    ) -> Result<(), Mismatch> {
        let mismatch = |difference| Mismatch { name: self.name.clone(), difference };
        for (option, value) in asked.filter(|(option, value)| self.options.get(*option) != Some(*value)) {
            let mut with = self.clone();
            with.options.insert(option.clone(), value.clone());
            let is_own = self.external_driver().is_none() && !is_reserved(option);
            if is_own {
                check_options(&only(&with, option))
                    .map_err(|rejected| mismatch(Difference::Invalid(rejected)))?;
            }
            if !is_own || Effects::of(&with, mtu) != Effects::of(self, mtu) {
                return Err(mismatch(Difference::Option { option: option.clone(), asked: value.clone() }));
            }
        }
        Ok(())
    }

    fn has_driver(&self, asked: &str) -> bool {
        match (self.external_driver(), self.driver) {
            (Some(external), _) => asked == external,
            (None, Driver::Bridge) => asked == "bridge",
            (None, Driver::Overlay) => asked == "overlay",
            (None, Driver::None) => ["null", "none"].contains(&asked),
            (None, Driver::Host) => asked == "host",
        }
    }
}

/// Returns a request to create `network` with only the given option, so that the option can be validated on its own.
fn only(network: &Network, option: &str) -> CreateNetwork {
    let mut options = network.options.clone();
    options.retain(|key, _| key == option);
    CreateNetwork {
        id: network.id,
        name: network.name.clone(),
        driver: network.driver,
        pools: Vec::new(),
        internal: network.internal,
        ipv6: network.ipv6,
        options,
        labels: Default::default(),
        occupied: Vec::new(),
        builtin: false,
        kind: network.kind,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use vswitch_proto::api::Pool;

    use super::super::testing::Lab;
    use super::*;

    const MTU: u32 = 1500;

    /// Creates a network with these options and the subnet 10.5.0.0/24, and compares it with a request modified by `change`.
    fn compare(made: &[(&str, &str)], change: impl FnOnce(&mut NetworkCreate)) -> Result<(), String> {
        let mut lab = Lab::new();
        let id = lab.create("blue", |request| {
            request.options = made.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect();
            request.pools = vec![vswitch_proto::command::PoolRequest {
                subnet: "10.5.0.0/24".parse().unwrap(),
                gateway: None,
                ip_range: "10.5.0.128/25".parse().ok(),
                aux_addresses: [("router".into(), "10.5.0.9".parse().unwrap())].into(),
            }];
        });
        let mut request = NetworkCreate::named("blue".parse().unwrap());
        change(&mut request);
        let asked = lab.state.network(&id.unwrap()).unwrap().check_asked(&request, MTU);
        asked.map_err(|mismatch| mismatch.to_string())
    }

    fn options(made: &[(&str, &str)], option: &str, value: &str) -> Result<(), String> {
        compare(made, |request| drop(request.options.insert(option.into(), value.into())))
    }

    #[test]
    fn an_option_that_a_network_lacks_is_named() {
        for (made, option, value) in [
            (&[][..], "vswitch.egress", "off"),
            (&[("vswitch.egress", "off")], "vswitch.egress", "on"),
            (&[], "com.docker.network.driver.mtu", "1400"),
            (&[], "vswitch.port-security", "off"),
            (&[("vswitch.fastpath", "off")], "vswitch.checksums", "on"),
            (&[("vswitch.servers", "dhcp")], "vswitch.servers", "router"),
            (&[("vswitch.egress.deny", "10.0.0.0/8")], "vswitch.egress.deny", "10.1.0.0/16"),
        ] {
            let refused = options(made, option, value).unwrap_err();
            let told =
                format!("the existing vswitch network blue was created without {option}={value}: omit");
            assert!(refused.starts_with(&told), "{refused}");
        }
        assert!(options(&[], "no_default_route", "true").unwrap_err().contains("no_default_route"));
        assert!(options(&[], "vswitch.egress", "maybe").unwrap_err().contains("give 'on' or 'off'"));
        assert!(options(&[], "vswitch.attachable", "true").is_err(), "it is not an option that can be given");
    }

    #[test]
    fn equivalent_settings_are_not_a_difference() {
        for (made, option, value) in [
            (&[("vswitch.egress", "off")][..], "vswitch.egress", "off"),
            (&[], "vswitch.egress", "on"),
            (&[], "com.docker.network.driver.mtu", "1500"),
            (&[], "vswitch.port-security", "registered"),
            (&[("vswitch.servers", "dhcp,router")], "vswitch.servers", "router,dhcp"),
            (
                &[("vswitch.egress.deny", "10.0.0.0/8,192.0.2.1")],
                "vswitch.egress.deny",
                "192.0.2.1/32, 10.0.0.0/8",
            ),
        ] {
            assert_eq!(options(made, option, value), Ok(()), "{option}={value}");
        }
    }

    #[test]
    fn addresses_and_properties_are_compared() {
        let pool = |subnet: &str| Pool {
            subnet: subnet.parse().unwrap(),
            gateway: None,
            ip_range: None,
            aux_addresses: Default::default(),
        };
        let ask = |change: &dyn Fn(&mut Pool)| {
            let mut asked = pool("10.5.0.0/24");
            change(&mut asked);
            compare(&[], |request| request.pools.push(asked))
        };
        assert_eq!(ask(&|_| ()), Ok(()));
        assert_eq!(ask(&|pool| pool.gateway = "10.5.0.1".parse().ok()), Ok(()));
        assert_eq!(ask(&|pool| pool.ip_range = "10.5.0.128/25".parse().ok()), Ok(()));
        let aux = |ip: &str| BTreeMap::from([("a".into(), ip.parse().unwrap())]);
        assert_eq!(ask(&|pool| pool.aux_addresses = aux("10.5.0.9")), Ok(()));
        for (refused, told) in [
            (ask(&|pool| pool.subnet = "10.9.0.0/24".parse().unwrap()), "has 10.5.0.0/24, not 10.9.0.0/24"),
            (ask(&|pool| pool.gateway = "10.5.0.7".parse().ok()), "has the gateway 10.5.0.1, not 10.5.0.7"),
            (ask(&|pool| pool.ip_range = "10.5.0.0/25".parse().ok()), "range 10.5.0.128/25, not 10.5.0.0/25"),
            (ask(&|pool| pool.aux_addresses = aux("10.5.0.8")), "auxiliary addresses"),
        ] {
            assert!(refused.as_ref().unwrap_err().contains(told), "{refused:?}");
        }
        let of = |change: fn(&mut NetworkCreate)| compare(&[], change);
        assert!(of(|request| request.internal = true).unwrap_err().contains("--internal"));
        assert!(of(|request| request.ipv6 = true).unwrap_err().contains("--ipv6"));
        assert!(of(|request| request.driver = Some("overlay".into())).unwrap_err().contains("overlay"));
        assert_eq!(of(|request| request.driver = Some("bridge".into())), Ok(()));
    }
}
