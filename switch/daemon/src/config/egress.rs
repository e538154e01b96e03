//! Parsing of the destinations in `--egress-deny` and `--egress-allow`.

use std::str::FromStr;

use ipnet::IpNet;
use serde::Deserialize;
use vswitch_proto::address::canonical;
use vswitch_proto::command::options;
use vswitch_state::egress;

/// A destination: an IP address or a prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct Destination(pub(super) IpNet);

impl FromStr for Destination {
    type Err = String;

    fn from_str(text: &str) -> Result<Destination, String> {
        egress::check_no_leading_zeros(text).map_err(|error| error.to_string())?;
        options::prefix(text).map(|prefix| Destination(canonical(prefix))).map_err(|error| error.to_string())
    }
}

pub(super) fn prefixes(destinations: Option<Vec<Destination>>) -> Vec<IpNet> {
    destinations.into_iter().flatten().map(|destination| destination.0).collect()
}

#[cfg(test)]
mod tests {
    use super::super::tests::load;

    #[test]
    fn destinations_are_addresses_and_prefixes() {
        let denied = |flags: &[&str], file| load(flags, file).unwrap().egress_deny;
        let expected = ["10.0.0.0/8".parse().unwrap(), "192.0.2.1/32".parse().unwrap()];
        assert_eq!(denied(&["--egress-deny", "10.0.0.0/8,192.0.2.1"], None), expected);
        assert_eq!(denied(&["--egress-deny=10.0.0.0/8", "--egress-deny=192.0.2.1"], None), expected);
        assert_eq!(denied(&[], Some("egress-deny = [\"10.0.0.0/8\", \"192.0.2.1\"]")), expected);
        assert_eq!(denied(&["--egress-deny", "::ffff:10.0.0.0/104,::ffff:192.0.2.1"], None), expected);
        let mistake = load(&[], Some("egress-deny = [\"10.0.0.1/8\"]")).unwrap_err().to_string();
        assert!(mistake.contains("did you mean 10.0.0.0/8?"), "{mistake}");
    }
}
