//! Network options that restrict outbound traffic (egress).

use std::collections::BTreeMap;

use ipnet::IpNet;
use vswitch_datapath::tables::Egress;
use vswitch_proto::address::{self, ParsePrefixError, Prefix};
use vswitch_proto::command::options::{
    EGRESS_ALLOW_OPTION, EGRESS_DENY_OPTION, ROUTE_OPTION, VXLAN_REMOTE_OPTION,
};

use super::Network;

impl Network {
    /// Returns the network's rules for outbound traffic.
    pub fn egress(&self) -> Egress {
        // Stored options may not have been normalized by `normalize_options`.
        let canonical = |list: &[IpNet]| list.iter().copied().map(address::canonical).collect::<Vec<_>>();
        let allow = canonical(&self.options.egress_allow);
        let deny = canonical(&self.options.egress_deny);
        Egress::new(self.internal || !self.options.egress, self.options.egress_loopback, &allow, &deny)
    }
}

/// Rewrites IPv4-mapped IPv6 addresses, such as `::ffff:192.0.2.1`, to plain IPv4 in the options of a new network. Call this
/// before the options are written to a log, so that all nodes interpret them the same way.
pub fn normalize_options(options: &mut BTreeMap<String, String>) {
    for option in [EGRESS_ALLOW_OPTION, EGRESS_DENY_OPTION, VXLAN_REMOTE_OPTION] {
        let Some(list) = options.get_mut(option) else { continue };
        *list = list
            .split(',')
            .map(|text| plain(text).unwrap_or_else(|| text.into()))
            .collect::<Vec<_>>()
            .join(",");
    }
}

/// Checks that no IP prefix in the options of a new network has leading zeros. This check is not part of `apply`, because stored
/// networks may contain such prefixes.
pub fn check_prefix_options(options: &BTreeMap<String, String>) -> Result<(), String> {
    for option in [EGRESS_ALLOW_OPTION, EGRESS_DENY_OPTION, ROUTE_OPTION] {
        let mut words = options.get(option).into_iter().flat_map(|value| value.split([',', '=']));
        words.try_for_each(check_no_leading_zeros).map_err(|error| format!("invalid {option}: {error}"))?;
    }
    Ok(())
}

/// Checks that `text` is not a prefix with leading zeros. Other errors are left to the parser.
pub fn check_no_leading_zeros(text: &str) -> Result<(), ParsePrefixError> {
    match text.trim().parse::<Prefix>() {
        Err(error @ ParsePrefixError::LeadingZeros(_)) => Err(error),
        Ok(_) | Err(ParsePrefixError::Malformed) => Ok(()),
    }
}

/// Converts an IPv4-mapped IPv6 address or prefix to IPv4 notation. Returns `None` for any other text.
fn plain(text: &str) -> Option<String> {
    let text = text.trim();
    if let Ok(prefix) = text.parse::<IpNet>() {
        let plain = address::canonical(prefix);
        return if plain == prefix { None } else { Some(plain.to_string()) };
    }

    let ip = address::ip(text).ok()?;
    if ip.is_ipv4() && text.contains(':') { Some(ip.to_string()) } else { None }
}

#[cfg(test)]
mod tests {
    use vswitch_proto::command::options::{EGRESS_LOOPBACK_OPTION, EGRESS_OPTION, PREFIXES_MAX};

    use super::super::testing::Lab;
    use super::*;

    fn create(lab: &mut Lab, internal: bool, options: &[(&str, &str)]) -> Result<Egress, String> {
        let name = format!("n{}", lab.draw());
        let created = lab.create(&name, |request| {
            request.internal = internal;
            request.options = options.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect();
        });
        let id = created.map_err(|rejected| rejected.to_string())?;
        Ok(lab.state.network(&id).unwrap().egress())
    }

    #[test]
    fn egress_options_become_rules() {
        let mut lab = Lab::new();
        let nets = |texts: &[&str]| texts.iter().map(|text| text.parse().unwrap()).collect::<Vec<IpNet>>();
        let lists = [(EGRESS_ALLOW_OPTION, "10.0.0.0/8, 192.0.2.1"), (EGRESS_DENY_OPTION, "10.1.0.0/16")];
        let (allow, deny) = (nets(&["10.0.0.0/8", "192.0.2.1/32"]), nets(&["10.1.0.0/16"]));
        assert_eq!(create(&mut lab, false, &lists), Ok(Egress::new(false, false, &allow, &deny)));
        assert_eq!(create(&mut lab, false, &[]), Ok(Egress::default()));
        for (internal, value, is_off) in [(true, "on", true), (false, "off", true), (false, "on", false)] {
            let egress = create(&mut lab, internal, &[(EGRESS_OPTION, value)]).unwrap();
            assert_eq!(egress.is_off, is_off, "{internal} {value}");
        }
        assert!(create(&mut lab, false, &[(EGRESS_LOOPBACK_OPTION, "on")]).unwrap().loopback);
    }

    #[test]
    fn an_address_is_denied_in_every_spelling() {
        let mut lab = Lab::new();
        let plain = Egress::new(
            false,
            false,
            &[],
            &["192.0.2.77/32".parse().unwrap(), "10.0.0.0/8".parse().unwrap()],
        );
        let given = "::ffff:192.0.2.77, ::FFFF:10.0.0.0/104";
        assert_eq!(create(&mut lab, false, &[(EGRESS_DENY_OPTION, given)]), Ok(plain));
        let mut options = BTreeMap::from([
            (EGRESS_DENY_OPTION.into(), given.into()),
            (EGRESS_ALLOW_OPTION.into(), "2001:DB8::1, x".into()),
            (VXLAN_REMOTE_OPTION.into(), "::ffff:10.8.0.1".into()),
            ("other".into(), given.into()),
        ]);
        normalize_options(&mut options);
        assert_eq!(options[EGRESS_DENY_OPTION], "192.0.2.77,10.0.0.0/8");
        assert_eq!(options[EGRESS_ALLOW_OPTION], "2001:DB8::1, x", "other text stays");
        assert_eq!((&*options[VXLAN_REMOTE_OPTION], &*options["other"]), ("10.8.0.1", given));
    }

    #[test]
    fn mistakes_are_named_in_one_line() {
        let mut lab = Lab::new();
        let many = ["192.0.2.1"; PREFIXES_MAX + 1].join(",");
        for (option, value, told) in [
            (EGRESS_OPTION, "none", "invalid vswitch.egress \"none\": give 'on' or 'off'"),
            (EGRESS_LOOPBACK_OPTION, "true", "give 'on' or 'off'"),
            (EGRESS_ALLOW_OPTION, "", "\"\" is neither an address nor a prefix"),
            (EGRESS_DENY_OPTION, "10.0.0.0/8,x", "\"x\" is neither an address nor a prefix"),
            (EGRESS_DENY_OPTION, "10.1.0.0/8", "did you mean 10.0.0.0/8?"),
            (EGRESS_ALLOW_OPTION, "127.0.0.0/8", "containers can never reach 127.0.0.0/8"),
            (EGRESS_ALLOW_OPTION, &many, "at most 256 prefixes"),
        ] {
            let refused = create(&mut lab, false, &[(option, value)]).unwrap_err();
            assert!(refused.contains(told) && !refused.contains('\n'), "{refused}");
        }
    }
}
