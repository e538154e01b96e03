//! Storage and validation of a network's options, which are declared in [`vswitch_proto::command::options`].

use std::collections::BTreeMap;
use std::ops::Deref;

use serde::{Deserialize, Serialize};
use vswitch_datapath::gateway::egress::is_never_reached;
use vswitch_proto::command::options::{
    self, EXTERNAL_DRIVER_OPTION, LAN_OPTION, Mistake, NetworkOption, OptionValues, WithParent,
};
use vswitch_proto::command::{Driver, NetworkKind};

use super::Rejected;

/// Options up to this protocol level are accepted regardless of the state's level, because released versions accept them.
const UNCONDITIONAL_LEVEL: u8 = 11;

/// The options of a network. They are stored as text, and dereference to their parsed values.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "BTreeMap<String, String>")]
pub struct Options {
    text: BTreeMap<String, String>,
    #[serde(skip)]
    values: OptionValues,
}

impl Options {
    /// Returns the options as they were given.
    pub fn text(&self) -> &BTreeMap<String, String> {
        &self.text
    }
}

impl From<BTreeMap<String, String>> for Options {
    fn from(text: BTreeMap<String, String>) -> Options {
        Options { values: OptionValues::parse(&text), text }
    }
}

impl Deref for Options {
    type Target = OptionValues;

    fn deref(&self) -> &OptionValues {
        &self.values
    }
}

/// Checks that a new network accepts the requested options and that each value is valid on its own.
///
/// An option above the state's protocol `level` is unknown. An older node can propose such an option, and all nodes must reject
/// it as that node does.
pub(super) fn check(
    text: &BTreeMap<String, String>,
    driver: Driver,
    kind: NetworkKind,
    ipv6: bool,
    level: u8,
) -> Result<(), Rejected> {
    if text.contains_key(EXTERNAL_DRIVER_OPTION) {
        // The third-party driver validates its own options.
        return Ok(());
    }

    let mut values = OptionValues::default();
    let mut needs_addresses = None;
    for (name, value) in text {
        let known = NetworkOption::named(name).filter(|option| {
            option.supports(driver)
                && option.level <= level.max(UNCONDITIONAL_LEVEL)
                && option.exists_among(text)
        });
        let Some(option) = known else {
            return Err(Rejected::UnknownOption { option: name.clone(), driver });
        };
        option.check(value, ipv6, &mut values).map_err(|mistake| invalid(name, value, mistake))?;

        if option.with_parent == WithParent::Never && text.contains_key(LAN_OPTION) {
            let mistake = Mistake::WithParent;
            return Err(Rejected::InvalidOption { option: name.clone(), value: value.clone(), mistake });
        }
        if let Some(prefix) = values.egress_allow.iter().copied().find(is_never_reached) {
            return Err(invalid(name, value, Mistake::Unreachable(prefix)));
        }

        if !kind.has_addresses() && !option.also_in.contains(&kind) {
            needs_addresses.get_or_insert(name);
        }
    }

    if values.encrypted && !values.static_vteps.is_empty() {
        let name = options::VXLAN_REMOTE_OPTION;
        let mistake = Mistake::EncryptedWithRemotes;
        return Err(Rejected::InvalidOption { option: name.into(), value: text[name].clone(), mistake });
    }
    if let Some(name) = needs_addresses {
        return Err(Rejected::NeedsAddresses(name.clone()));
    }
    Ok(())
}

/// Returns the error for an invalid value. Errors are part of the replicated state, so the options listed here must keep their
/// own variants. A new option does not need one.
fn invalid(name: &str, value: &str, mistake: Mistake) -> Rejected {
    let value = value.to_owned();
    match (name, mistake) {
        (options::MTU_OPTION, _) => Rejected::InvalidMtu(value),
        (options::PORT_SECURITY_OPTION, _) => Rejected::InvalidPortSecurity(value),
        (options::SERVERS_OPTION, _) => Rejected::InvalidServers(value),
        (options::FASTPATH_OPTION, _) => Rejected::InvalidFastPath(value),
        (options::CHECKSUMS_OPTION, _) => Rejected::InvalidChecksums(value),
        (options::RATE_OPTION, _) => Rejected::InvalidRate(value),
        (options::ROUTE_OPTION, Mistake::Route(mistake)) => Rejected::InvalidRoute { value, mistake },
        (options::ISOLATE_OPTION, _) => Rejected::InvalidIsolate(value),
        (options::ICC_OPTION, _) => Rejected::InvalidIcc(value),
        (options::GATEWAY_OPTION, _) => Rejected::InvalidGatewayMode(value),
        (options::BIG_TCP_OPTION, _) => Rejected::InvalidBigTcp(value),
        (options::VXLAN_ID_OPTION, _) => Rejected::InvalidVni(value),
        (options::VXLAN_REMOTE_OPTION, _) => Rejected::InvalidRemotes(value),
        (options::VXLAN_INNER_VLAN_OPTION, _) => Rejected::InvalidInnerVlan(value),
        (_, mistake) => Rejected::InvalidOption { option: name.into(), value, mistake },
    }
}

#[cfg(test)]
mod tests {
    use super::super::State;
    use super::super::testing::Lab;

    #[test]
    fn unvalidated_options_load_and_keep_their_meaning() {
        let mut lab = Lab::new();
        let given = [
            ("vswitch.external-driver", "other"),
            ("com.docker.network.driver.mtu", "+70000"),
            ("vswitch.gateway", "neither"),
            ("vswitch.egress", "no"),
            ("vswitch.egress.allow", "127.0.0.0/8"),
            ("parent", "eth0"),
        ];
        let id = lab.create("net", |r| r.options = given.map(|(k, v)| (k.into(), v.into())).into()).unwrap();
        let loaded = State::from_bytes(&lab.state.to_bytes()).unwrap();
        let options = &loaded.network(&id).unwrap().options;
        assert_eq!((options.mtu, options.gateway_offload, options.egress), (Some(70000), Some(false), true));
        assert_eq!((options.egress_allow.len(), options.text().len()), (1, given.len()));
    }
}
