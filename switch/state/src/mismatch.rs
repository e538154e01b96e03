//! Compares a request to create a network with an existing network of the same name.
//!
//! Podman, CNI runtimes and Docker Engine send a network's settings even if the network already exists. A setting that the
//! existing network lacks is rejected, because silently ignoring it would suggest that it is in effect. Settings are compared by
//! meaning, so explicitly requesting a default value is not a difference.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use vswitch_datapath::tables::Egress;
use vswitch_proto::api::NetworkCreate;
use vswitch_proto::command::options::{LAN_OPTION, OptionValues, is_reserved};
use vswitch_proto::command::{Driver, NetworkKind};
use vswitch_proto::id::Name;
use vswitch_proto::stored::newest;

use super::{Network, Rejected, options};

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

/// Returns a network's options in a form that is equal for networks that behave alike. `mtu` is used if the network has no MTU
/// option. Only options that depend on other settings or have several equivalent values are listed here.
fn effective(network: &Network, mtu: u32) -> (OptionValues, Egress) {
    let values = OptionValues {
        mtu: network.options.mtu.or(Some(mtu)),
        vni: network.options.vni.or(Some(network.vni)),
        rate: network.options.rate.filter(|rate| rate.bits_per_s > 0),
        fast_path: !network.is_slow(),
        gateway_offload: network.is_translated(),
        isolate: network.is_isolated(),
        icc: !network.is_isolated(),
        // These options are compared as part of the `Egress` rules.
        egress: true,
        egress_allow: Vec::new(),
        egress_deny: Vec::new(),
        ..OptionValues::clone(&network.options)
    };
    (values, network.egress())
}

impl Network {
    /// Checks that this network has every setting in `request`. `mtu` is the MTU of the network's interfaces.
    pub fn check_matches(&self, request: &NetworkCreate, mtu: u32) -> Result<(), Mismatch> {
        let mismatch = |difference| Mismatch { name: self.name.clone(), difference };
        if let Some(driver) = &request.driver
            && !self.has_driver(driver)
        {
            return Err(mismatch(Difference::Driver(driver.clone())));
        }

        if request.internal && !self.internal {
            return Err(mismatch(Difference::Internal));
        }
        if request.ipv6 && !self.ipv6 {
            return Err(mismatch(Difference::Ipv6));
        }
        if request.wire && self.kind != NetworkKind::Wire {
            return Err(mismatch(Difference::Wire));
        }

        for asked in &request.pools {
            let Some(pool) = self.pools.iter().find(|pool| pool.subnet == asked.subnet) else {
                let has = self.pools.iter().map(|pool| pool.subnet).collect();
                return Err(mismatch(Difference::Subnet { has, asked: asked.subnet }));
            };

            let range = pool.ip_range.unwrap_or(pool.subnet);
            if let Some(asked) = asked.gateway
                && asked != pool.gateway
            {
                return Err(mismatch(Difference::Gateway { has: pool.gateway, asked }));
            }
            if let Some(asked) = asked.ip_range
                && asked.trunc() != range.trunc()
            {
                return Err(mismatch(Difference::Range { has: range, asked }));
            }
            if asked.aux_addresses.values().any(|asked| !pool.aux_addresses.values().any(|ip| ip == asked)) {
                return Err(mismatch(Difference::AuxAddresses));
            }
        }

        self.check_has_options(request.options.iter(), mtu)
    }

    /// Checks that this network has the requested driver options. `mtu` is the MTU of the network's interfaces.
    ///
    /// # Errors
    /// Reports the first option that is invalid or that the network does not have.
    pub fn check_has_options<'a>(
        &self,
        asked: impl Iterator<Item = (&'a String, &'a String)>,
        mtu: u32,
    ) -> Result<(), Mismatch> {
        let mismatch = |difference| Mismatch { name: self.name.clone(), difference };
        for (option, value) in asked {
            if self.options.text().get(option) == Some(value) {
                continue;
            }

            let mut text = self.options.text().clone();
            text.insert(option.clone(), value.clone());
            let with = Network { options: text.into(), ..self.clone() };

            let is_own = self.external_driver().is_none() && !is_reserved(option);
            if is_own {
                let mut single = BTreeMap::from([(option.clone(), value.clone())]);
                if self.has_parent() {
                    single.insert(LAN_OPTION.into(), String::new());
                }
                options::check(&single, self.driver, self.kind, self.ipv6, newest())
                    .map_err(|rejected| mismatch(Difference::Invalid(rejected)))?;
            }

            if !is_own || effective(&with, mtu) != effective(self, mtu) {
                return Err(mismatch(Difference::Option { option: option.clone(), asked: value.clone() }));
            }
        }
        Ok(())
    }

    fn has_driver(&self, asked: &str) -> bool {
        match (self.external_driver(), self.driver) {
            _ if asked == self.driver_name() => true,
            // A macvlan network is stored with one of these drivers.
            (None, Driver::Bridge) => asked == "bridge",
            (None, Driver::Overlay) => asked == "overlay",
            (None, Driver::None) => asked == "none",
            (Some(_), _) | (None, Driver::Host) => false,
        }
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
        let asked = lab.state.network(&id.unwrap()).unwrap().check_matches(&request, MTU);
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
