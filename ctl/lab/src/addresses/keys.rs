//! Reads the keys `routes`, `ipv4` and `ipv6`.

use ipnet::IpNet;

use crate::Problem;
use crate::links::Endpoint;
use crate::yaml::{Value, Yaml};

/// The addresses that the file gives one end of a link. A mistake is reported later, because only `routes: auto` makes it an error.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Given {
    pub(super) ipv4: Option<Address>,
    pub(super) ipv6: Option<Address>,
}

/// `Ok(None)` means that the file skips the end.
type Address = Result<Option<IpNet>, Problem>;

impl Given {
    /// Reads `ipv4` or `ipv6` of an endpoint.
    pub(crate) fn read(&mut self, key: &str, yaml: Yaml) {
        *self.slot(key) = Some(address(key, yaml));
    }

    fn slot(&mut self, key: &str) -> &mut Option<Address> {
        if key == "ipv4" { &mut self.ipv4 } else { &mut self.ipv6 }
    }
}

/// Reads `ipv4` or `ipv6` of a link. An endpoint's own key takes precedence.
pub(crate) fn read_for_ends(key: &str, yaml: Yaml, ends: &mut [Endpoint]) {
    let place = yaml.place;
    let values = match yaml.into_list(key) {
        Ok(values) if values.len() <= ends.len() => values,
        _ => {
            let message = format!("{key} of a link must be a list with one address for each end");
            *ends[0].addresses.slot(key) = Some(Err(Problem::at(place, message)));
            return;
        }
    };

    let mut values = values.into_iter();
    for end in ends {
        let given = values.next().map_or(Ok(None), |value| address(key, value));
        end.addresses.slot(key).get_or_insert(given);
    }
}

fn address(key: &str, yaml: Yaml) -> Address {
    let place = yaml.place;
    let text = yaml.into_text(&format!("{key} of a link endpoint"))?;
    if text.is_empty() {
        return Ok(None);
    }

    let is_ipv4 = key == "ipv4";
    let is_usable = |address: &IpNet| {
        let ip = address.addr();
        let is_special = ip.is_unspecified() || ip.is_loopback() || ip.is_multicast();
        ip.is_ipv4() == is_ipv4 && address.prefix_len() > 0 && !is_special
    };
    let example = if is_ipv4 { "192.0.2.1/24" } else { "2001:db8::1/64" };
    let invalid = || {
        Problem::at(
            place,
            format!("'{text}' is not a unicast address with a prefix length, such as {example}"),
        )
    };
    text.parse().ok().filter(is_usable).map(Some).ok_or_else(invalid)
}

/// Reads the top-level key `routes`.
pub(crate) fn is_automatic(yaml: Yaml, warnings: &mut Vec<Problem>) -> Result<bool, Problem> {
    match yaml.value {
        Value::Text(text) if text == "auto" => Ok(true),
        Value::Text(text) if !text.is_empty() => {
            Err(Problem::at(yaml.place, format!("invalid value '{text}' for routes; expected 'auto'")))
        }
        Value::Text(_) | Value::Null => Ok(false),
        // A file may keep its YAML anchors under any top-level key.
        Value::List(_) | Value::Map(_) => {
            warnings.push(Problem::at(yaml.place, "routes has no effect unless its value is 'auto'"));
            Ok(false)
        }
    }
}
