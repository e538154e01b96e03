//! Parsers for flag values.

use std::ffi::OsStr;
use std::fmt::Display;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;
use std::str::FromStr;

use clap::builder::{OsStringValueParser, TypedValueParser};
use ipnet::IpNet;
use nix::sys::signal::Signal;
use vswitch_proto::api::{EndpointConfig, RunNetwork};
use vswitch_proto::command::{RATE_OPTION, Rate};
use vswitch_proto::id::InterfaceName;
use vswitch_proto::{address, text};

use super::pflag::fields;

/// Lowest real-time signal number that glibc leaves to applications.
const SIGNAL_RTMIN: i32 = 34;
const SIGNAL_MAX: i32 = 64;

/// The daemon's socket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Socket {
    pub path: PathBuf,
    /// Whether the user has named this socket, with `-H` or `VSWITCH_HOST`.
    pub is_named: bool,
}

/// Returns a clap value parser for the socket addresses that [`socket_at`] accepts.
pub fn socket() -> impl TypedValueParser<Value = Socket> {
    OsStringValueParser::new().try_map(|text| socket_at(&text))
}

/// Parses `unix:///PATH` or `/PATH`. An empty string, such as from `VSWITCH_HOST=`, selects the default socket.
pub fn socket_at(text: &OsStr) -> Result<Socket, &'static str> {
    let bytes = text.as_bytes();
    match bytes.strip_prefix(b"unix://").unwrap_or(bytes) {
        _ if text.is_empty() => Ok(Socket { path: vswitch_client::socket(), is_named: false }),
        path @ [b'/', ..] => Ok(Socket { path: OsStr::from_bytes(path).into(), is_named: true }),
        _ if bytes.starts_with(b"unix://") => {
            Err("the path of the socket must be absolute, such as unix:///run/vswitch.sock")
        }
        _ => Err("expected unix:///PATH or /PATH"),
    }
}

/// An optional flag value. As in Docker, an empty value is treated as if the flag had not been given.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Given<T>(pub Option<T>);

impl<T: FromStr> FromStr for Given<T> {
    type Err = T::Err;

    fn from_str(text: &str) -> Result<Given<T>, T::Err> {
        if text.is_empty() { Ok(Given(None)) } else { text.parse().map(|value| Given(Some(value))) }
    }
}

/// An IP address. IPv4-mapped addresses are converted to IPv4, so `::ffff:192.0.2.1` becomes 192.0.2.1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ip(pub IpAddr);

impl FromStr for Ip {
    type Err = String;

    fn from_str(text: &str) -> Result<Ip, String> {
        address::ip(text.trim()).map(Ip).map_err(|_| format!("IP address is not correctly formatted: {text}"))
    }
}

/// A subnet. IPv4-mapped prefixes are converted to IPv4, so `::ffff:10.0.0.0/104` becomes 10.0.0.0/8.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Subnet(pub IpNet);

impl FromStr for Subnet {
    type Err = address::ParsePrefixError;

    fn from_str(text: &str) -> Result<Subnet, address::ParsePrefixError> {
        text.parse().map(|address::Prefix(subnet)| Subnet(address::canonical(subnet)))
    }
}

/// Parses an IPv4 address. An empty string means no address.
pub fn ipv4(text: &str) -> Result<Given<Ipv4Addr>, String> {
    match text.parse::<Given<Ip>>()?.0 {
        None => Ok(Given(None)),
        Some(Ip(IpAddr::V4(ip))) => Ok(Given(Some(ip))),
        Some(Ip(IpAddr::V6(_))) => Err("the value is an IPv6 address; use --ip6".into()),
    }
}

/// Parses an IPv6 address. An empty string means no address.
pub fn ipv6(text: &str) -> Result<Given<Ipv6Addr>, String> {
    match text.parse::<Given<Ip>>()?.0 {
        None => Ok(Given(None)),
        Some(Ip(IpAddr::V6(ip))) => Ok(Given(Some(ip))),
        Some(Ip(IpAddr::V4(_))) => Err("the value is an IPv4 address; use --ip".into()),
    }
}

/// Returns a value parser that accepts arbitrary bytes. It encodes them as a string that the daemon can decode losslessly.
pub fn any_bytes() -> impl TypedValueParser<Value = String> {
    OsStringValueParser::new().map(|value| text::from_bytes(&value.into_vec()))
}

/// Returns a value parser for a file path, which may be empty.
pub fn path() -> impl TypedValueParser<Value = PathBuf> {
    OsStringValueParser::new().map(PathBuf::from)
}

/// Returns a value parser for values that contain paths. Paths need not be UTF-8, so `parse` receives the value as encoded by
/// [`any_bytes`].
pub fn with_paths<T>(parse: fn(&str) -> Result<T, String>) -> impl TypedValueParser<Value = T>
where
    T: Clone + Send + Sync + 'static,
{
    any_bytes().try_map(move |text| parse(&text))
}

/// Parses the name and the value of a label.
pub fn label(text: &str) -> Result<(String, String), String> {
    let (key, value) = key_value(text)?;
    match key.trim_start_matches([' ', '\t']) {
        "" => Err("empty name".into()),
        name if name.contains([' ', '\t']) => Err(format!("label '{name}' contains whitespaces")),
        _ => Ok((key, value)),
    }
}

/// Parses `KEY=VALUE`, where the `=` is required.
pub fn setting(text: &str) -> Result<(String, String), String> {
    if text.contains('=') { key_value(text) } else { Err("expected KEY=VALUE".into()) }
}

/// Parses `KEY=VALUE`, or `KEY` with an empty value.
pub fn key_value(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    if key.is_empty() { Err("expected KEY=VALUE".into()) } else { Ok((key.into(), value.into())) }
}

/// Parses `NAME=IP`.
pub fn aux_address(text: &str) -> Result<(String, IpAddr), String> {
    let (name, address) = text.split_once('=').ok_or("expected NAME=IP")?;
    if name.is_empty() {
        return Err("expected NAME=IP".into());
    }
    let Ip(address) = address.parse()?;
    Ok((name.into(), address))
}

/// Returns a value parser for `KEY=VALUE`, or for a bare `KEY` that names a variable in this process's environment. Like
/// [`any_bytes`], it accepts arbitrary bytes.
pub fn environment() -> impl TypedValueParser<Value = String> {
    any_bytes().try_map(|text| match text.split('=').next() {
        None | Some("") => Err("expected KEY=VALUE or KEY"),
        Some(_) => Ok(text),
    })
}

/// Parses a signal such as `TERM`, `SIGTERM` or `15`, and returns its name without the `SIG` prefix.
pub fn signal(text: &str) -> Result<String, String> {
    let upper = text.to_ascii_uppercase();
    let signal = match upper.parse::<i32>() {
        Ok(number) => Signal::try_from(number),
        Err(_) if upper.starts_with("SIG") => upper.parse(),
        Err(_) => format!("SIG{upper}").parse(),
    };
    match signal {
        Ok(signal) => Ok(signal.as_str().trim_start_matches("SIG").into()),
        Err(_) => Err("no such signal; expected a name or number, such as TERM, SIGTERM or 15".into()),
    }
}

/// Parses a signal such as `TERM`, `SIGTERM`, `15` or `RTMIN+3`, and returns its number.
pub fn signal_number(text: &str) -> Result<i32, String> {
    let bad = || "no such signal; expected a name or number, such as TERM, SIGTERM, RTMIN+3 or 15".to_owned();
    let upper = text.to_ascii_uppercase();
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);
    let number = if let Ok(number) = upper.parse::<i32>() {
        Some(number)
    } else if let Some(after) = name.strip_prefix("RTMIN") {
        if after.is_empty() { Some(SIGNAL_RTMIN) } else { offset(after, '+').map(|n| SIGNAL_RTMIN + n) }
    } else if let Some(before) = name.strip_prefix("RTMAX") {
        if before.is_empty() { Some(SIGNAL_MAX) } else { offset(before, '-').map(|n| SIGNAL_MAX - n) }
    } else {
        format!("SIG{name}").parse::<Signal>().ok().map(|signal| signal as i32)
    };
    number.filter(|number| (1..=SIGNAL_MAX).contains(number)).ok_or_else(bad)
}

/// Parses a signal like [`signal_number`] does. An empty string means no signal.
pub fn stop_signal(text: &str) -> Result<Given<i32>, String> {
    if text.is_empty() { Ok(Given(None)) } else { signal_number(text).map(|number| Given(Some(number))) }
}

/// Parses the offset in `RTMIN+N` or `RTMAX-N`. The offset must stay within the range of real-time signals.
fn offset(text: &str, sign: char) -> Option<i32> {
    text.strip_prefix(sign)?.parse().ok().filter(|offset| (0..=SIGNAL_MAX - SIGNAL_RTMIN).contains(offset))
}

/// Parses a number of lines, or `all`.
pub fn tail(text: &str) -> Result<Tail, String> {
    match text {
        "all" => Ok(Tail(None)),
        _ => text.parse().map(|n| Tail(Some(n))).map_err(|_| "expected a number of lines or 'all'".into()),
    }
}

/// Number of lines to show from the end of a log, or `None` for all lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tail(pub Option<u64>);

/// A `--network` value: `NAME`, or `name=NAME,ip=IP,ip6=IP,mac-address=MAC,alias=ALIAS,interface=NAME,rate=RATE`. An empty value
/// gives an empty name, which selects the default network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NetworkAttachment(pub RunNetwork);

impl FromStr for NetworkAttachment {
    type Err = String;

    fn from_str(text: &str) -> Result<NetworkAttachment, String> {
        if text.is_empty() {
            return Ok(NetworkAttachment::default());
        }
        if !text.contains('=') {
            return named(text, EndpointConfig::default());
        }

        let mut network = String::new();
        let mut endpoint = EndpointConfig::default();
        for field in fields(text)? {
            let (key, value) = field.split_once('=').ok_or_else(|| format!("'{field}' is not KEY=VALUE"))?;
            let key = key.trim().to_ascii_lowercase();
            let value = value.trim();
            match key.as_str() {
                "name" => network = value.into(),
                "ip" => endpoint.ipv4 = ipv4(value).map_err(|e| bad(value, e))?.0,
                "ip6" => endpoint.ipv6 = ipv6(value).map_err(|e| bad(value, e))?.0,
                "mac-address" => endpoint.mac = value.parse::<Given<_>>().map_err(|e| bad(value, e))?.0,
                "alias" => endpoint.aliases.push(value.parse().map_err(|e| bad(value, e))?),
                "rate" => limit(&mut endpoint, value.parse().map_err(|e| bad(value, e))?),
                "interface" => endpoint.interface = Some(value.parse().map_err(|e| bad(value, e))?),
                "driver-opt" => value.parse::<EndpointOption>()?.set(&mut endpoint),
                _ => {
                    return Err(format!(
                        "unknown key '{key}'; valid keys: name, ip, ip6, mac-address, alias, interface, rate"
                    ));
                }
            }
        }

        named(&network, endpoint)
    }
}

/// Sets an endpoint's rate limit in both directions.
pub fn limit(endpoint: &mut EndpointConfig, rate: Rate) {
    (endpoint.ingress, endpoint.egress) = (Some(rate), Some(rate));
}

/// Docker's endpoint option that sets the interface name.
const INTERFACE_OPTION: &str = "com.docker.network.endpoint.ifname";

/// An endpoint option given with `--driver-opt`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EndpointOption {
    Rate(Rate),
    Interface(InterfaceName),
}

impl FromStr for EndpointOption {
    type Err = String;

    fn from_str(text: &str) -> Result<EndpointOption, String> {
        match text.split_once('=') {
            Some((RATE_OPTION, rate)) => rate.parse().map(EndpointOption::Rate).map_err(|e| bad(rate, e)),
            Some((INTERFACE_OPTION, name)) => {
                name.parse().map(EndpointOption::Interface).map_err(|e| bad(name, e))
            }
            _ => Err(format!(
                "the only endpoint options are {RATE_OPTION}=RATE and {INTERFACE_OPTION}=NAME; pass other options to network \
                 create"
            )),
        }
    }
}

impl EndpointOption {
    pub fn set(self, endpoint: &mut EndpointConfig) {
        match self {
            EndpointOption::Rate(rate) => limit(endpoint, rate),
            EndpointOption::Interface(name) => endpoint.interface = Some(name),
        }
    }
}

fn named(network: &str, endpoint: EndpointConfig) -> Result<NetworkAttachment, String> {
    if network.is_empty() {
        return Err("expected the name of a network".into());
    }
    Ok(NetworkAttachment(RunNetwork { network: network.into(), endpoint }))
}

fn bad(value: &str, error: impl Display) -> String {
    format!("'{value}': {error}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signals_have_numbers() {
        for (text, number) in [
            ("TERM", 15),
            ("sigint", 2),
            ("9", 9),
            ("RTMIN", 34),
            ("SIGRTMIN+3", 37),
            ("RTMAX", 64),
            ("RTMAX-1", 63),
            ("64", 64),
        ] {
            assert_eq!(signal_number(text), Ok(number), "{text}");
        }
        for bad in ["", "0", "65", "SIG", "NOPE", "RTMIN+31", "RTMIN-1", "RTMAX+1", "RTMIN+x", "SIGSIGTERM"] {
            assert!(signal_number(bad).is_err(), "{bad}");
        }
    }
}
