//! Parsing and validation of the host, network and node addresses that users enter.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;
use core::net::{AddrParseError, IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use core::str::FromStr;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Default port for connections between nodes.
pub const NODE_PORT: u16 = 7946;

/// Prefix length of the range of IPv4-mapped IPv6 addresses (RFC 4291 section 2.5.5.2).
const MAPPED_PREFIX_LEN: u8 = 96;

/// Addresses of cloud metadata services outside 169.254.0.0/16, taken from the documentation of AWS, Google, Oracle, Scaleway,
/// Akamai, Alibaba and Azure.
const METADATA_IPV4: [Ipv4Addr; 3] =
    [Ipv4Addr::new(100, 100, 100, 200), Ipv4Addr::new(168, 63, 129, 16), Ipv4Addr::new(192, 0, 0, 192)];
const METADATA_IPV6: [Ipv6Addr; 5] = [
    Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254),
    Ipv6Addr::new(0xfd00, 0xc1, 0, 0, 0, 0, 0xa9fe, 0xa9fe),
    Ipv6Addr::new(0xfd00, 0x42, 0, 0, 0, 0, 0, 0x42),
    Ipv6Addr::new(0xfd00, 0xa9fe, 0xa9fe, 0, 0, 0, 0, 1),
    Ipv6Addr::new(0xfd00, 0x100, 0, 0, 0, 0, 0x100, 0x200),
];

/// The IPv4 addresses of the links through which containers reach their host. They are an unassigned part of the IETF's block for
/// protocols (RFC 6890 section 2.2.2).
pub const HOST_LINKS_IPV4: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(192, 0, 0, 64), 26);

/// The IPv6 addresses of those links.
pub const HOST_LINKS_IPV6: Ipv6Net =
    Ipv6Net::new_assert(Ipv6Addr::new(0xfd76, 0x7377, 0x6974, 0, 0, 0, 0, 0), 122);

/// Parses an IP address. Like the kernel and Docker, it treats `::ffff:192.0.2.1` as 192.0.2.1.
///
/// # Errors
/// Fails if the text is not an IP address.
pub fn ip(text: &str) -> Result<IpAddr, AddrParseError> {
    text.parse().map(|ip: IpAddr| ip.to_canonical())
}

/// Returns whether a cloud metadata service may use this address.
pub fn is_metadata(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(ip) => ip.is_link_local() || METADATA_IPV4.contains(&ip),
        // AWS uses a whole prefix.
        IpAddr::V6(ip) => matches!(ip.segments(), [0xfd00, 0xec2, ..]) || METADATA_IPV6.contains(&ip),
    }
}

/// Returns whether an address is reserved for the link between any daemon's containers and their host.
pub fn is_host_link(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(ip) => HOST_LINKS_IPV4.contains(&ip),
        IpAddr::V6(ip) => HOST_LINKS_IPV6.contains(&ip),
    }
}

/// Returns whether a prefix has only addresses of metadata services. Only such an entry of an allow list makes them reachable.
pub fn names_metadata(prefix: &IpNet) -> bool {
    is_metadata(prefix.network()) && is_metadata(prefix.broadcast())
}

/// Converts an IPv4-mapped prefix to IPv4, so that prefixes can be compared: `::ffff:10.0.0.0/104` becomes 10.0.0.0/8.
pub fn canonical(prefix: IpNet) -> IpNet {
    let IpNet::V6(net) = prefix else { return prefix };
    let mapped = net.addr().to_ipv4_mapped().zip(net.prefix_len().checked_sub(MAPPED_PREFIX_LEN));
    mapped.and_then(|(ip, len)| Ipv4Net::new(ip, len).ok()).map_or(prefix, IpNet::V4)
}

/// Purpose of an address range that networks and routes cannot use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum ReservedRange {
    /// "This network", unspecified and IPv4-mapped addresses (RFC 1122 section 3.2.1.3, RFC 4291 section 2.5).
    #[error("not usable for hosts")]
    Unspecified,
    #[error("reserved for loopback")]
    Loopback,
    #[error("reserved for link-local addresses")]
    LinkLocal,
    #[error("reserved for multicast")]
    Multicast,
    /// Addresses reserved for future use, 240.0.0.0/4 (RFC 1112 section 4).
    #[error("reserved")]
    Future,
}

/// Reserved address ranges that cannot contain a subnet, each with its purpose.
const RESERVED: [(IpNet, ReservedRange); 8] = [
    (v4([0, 0, 0, 0], 8), ReservedRange::Unspecified),
    (v4([127, 0, 0, 0], 8), ReservedRange::Loopback),
    (v4([169, 254, 0, 0], 16), ReservedRange::LinkLocal),
    (v4([224, 0, 0, 0], 4), ReservedRange::Multicast),
    (v4([240, 0, 0, 0], 4), ReservedRange::Future),
    (v6(0, 8), ReservedRange::Unspecified),
    (v6(0xfe80, 10), ReservedRange::LinkLocal),
    (v6(0xff00, 8), ReservedRange::Multicast),
];

/// Returns an IPv4 prefix. Panics if the prefix length is above 32.
pub const fn v4(octets: [u8; 4], prefix: u8) -> IpNet {
    let [a, b, c, d] = octets;
    IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(a, b, c, d), prefix))
}

const fn v6(first: u16, prefix: u8) -> IpNet {
    IpNet::V6(Ipv6Net::new_assert(Ipv6Addr::new(first, 0, 0, 0, 0, 0, 0, 0), prefix))
}

/// Returns the reserved range that a prefix overlaps with, if any.
pub fn reserved(prefix: IpNet) -> Option<(IpNet, ReservedRange)> {
    RESERVED.iter().find(|(range, _)| overlap(*range, prefix)).copied()
}

/// Whether two prefixes have an address in common.
pub fn overlap(a: IpNet, b: IpNet) -> bool {
    a.contains(&b) || b.contains(&a)
}

/// Whether an address can be a tunnel endpoint: a unicast IPv4 or IPv6 address that is neither IPv4-mapped nor IPv6 link-local.
pub fn is_vtep(ip: &IpAddr) -> bool {
    let single = !ip.is_unspecified() && !ip.is_multicast() && ip.to_canonical() == *ip;
    single
        && match ip {
            IpAddr::V4(ip) => !ip.is_broadcast(),
            IpAddr::V6(ip) => !ip.is_unicast_link_local(),
        }
}

/// Returns whether packets for `ip` may cross the internet.
///
/// Private addresses are those of RFC 1918, RFC 6598 and RFC 4193, link-local and loopback addresses, those of host links, and the
/// [placeholders](crate::command::NodeInfo::behind_nat) of nodes.
pub fn is_public(ip: IpAddr) -> bool {
    let is_private = match ip.to_canonical() {
        IpAddr::V4(ip) => {
            let is_shared = matches!(ip.octets(), [100, 64..=127, ..]);
            let is_placeholder = matches!(ip.octets(), [240..=255, ..]);
            ip.is_private() || ip.is_link_local() || ip.is_loopback() || is_shared || is_placeholder
        }
        IpAddr::V6(ip) => {
            let is_placeholder = matches!(ip.segments(), [0x100, 0, 0, 0, ..]);
            ip.is_unique_local() || ip.is_unicast_link_local() || ip.is_loopback() || is_placeholder
        }
    };
    !is_private && !is_host_link(ip.to_canonical())
}

/// A prefix in CIDR notation, as a user wrote it.
///
/// Unlike [`IpNet`], it explains why it refuses leading zeros in an IPv4 address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct Prefix(pub IpNet);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParsePrefixError {
    #[error("invalid IP address syntax; expected a prefix such as 10.5.0.0/24")]
    Malformed,
    #[error("leading zeros are not allowed in {0}, because some programs read them as octal; remove them")]
    LeadingZeros(String),
}

impl FromStr for Prefix {
    type Err = ParsePrefixError;

    fn from_str(text: &str) -> Result<Prefix, ParsePrefixError> {
        let prefix = stored_prefix(text).ok_or(ParsePrefixError::Malformed)?;
        let address = text.split('/').next().unwrap_or(text);
        match address.parse::<IpAddr>() {
            Ok(_) => Ok(Prefix(prefix)),
            Err(_) if address.contains('.') => Err(ParsePrefixError::LeadingZeros(text.into())),
            Err(_) => Err(ParsePrefixError::Malformed),
        }
    }
}

/// Parses a prefix in the options of a stored network. Those may have leading zeros in a decimal octet, or a `::` beside eight groups.
pub(crate) fn stored_prefix(text: &str) -> Option<IpNet> {
    if let Ok(prefix) = text.parse() {
        return Some(prefix);
    }

    let (address, length) = text.split_once('/')?;
    let (groups, last) = address.split_at(address.rfind(':').map_or(0, |colon| colon + 1));
    let plain = if last.contains('.') {
        let octets: Vec<u8> = last.split('.').map(decimal_octet).collect::<Option<_>>()?;
        format!("{groups}{}", Ipv4Addr::from(<[u8; 4]>::try_from(octets).ok()?))
    } else if address.matches("::").count() == 1 {
        address.replace("::", ":").trim_matches(':').into()
    } else {
        return None;
    };
    format!("{plain}/{length}").parse().ok()
}

fn decimal_octet(text: &str) -> Option<u8> {
    if text.len() > 3 || text.starts_with('+') {
        return None;
    }
    text.parse().ok()
}

impl TryFrom<String> for Prefix {
    type Error = ParsePrefixError;

    fn try_from(text: String) -> Result<Prefix, ParsePrefixError> {
        text.parse()
    }
}

/// Deserializes a field of a request as a [`Prefix`].
pub(crate) fn prefix<'de, D: Deserializer<'de>>(deserializer: D) -> Result<IpNet, D::Error> {
    Ok(Prefix::deserialize(deserializer)?.0)
}

/// Deserializes an optional field of a request as a [`Prefix`].
pub(crate) fn optional_prefix<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<IpNet>, D::Error> {
    Ok(Option::<Prefix>::deserialize(deserializer)?.map(|prefix| prefix.0))
}

/// Address in the form `HOST[:PORT]`, where `HOST` is an IP address or a host name. An IPv6 address must be in brackets if a port
/// follows.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct HostPort {
    pub host: String,
    pub port: u16,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ParseHostPortError {
    #[error("expected HOST or HOST:PORT, for example 10.8.0.1, host1:7946 or [fd00::1]:7946")]
    Malformed,
    #[error("a port must be between 1 and 65535")]
    Port,
}

impl HostPort {
    /// Socket address, if the host is given as an IP address.
    pub fn as_ip(&self) -> Option<SocketAddr> {
        Some(SocketAddr::new(ip(&self.host).ok()?, self.port))
    }
}

impl From<SocketAddr> for HostPort {
    fn from(address: SocketAddr) -> HostPort {
        HostPort { host: alloc::format!("{}", address.ip()), port: address.port() }
    }
}

impl FromStr for HostPort {
    type Err = ParseHostPortError;

    fn from_str(text: &str) -> Result<HostPort, ParseHostPortError> {
        if text.parse::<Ipv6Addr>().is_ok() {
            return Ok(HostPort { host: text.into(), port: NODE_PORT });
        }

        let (host, port) = match text.strip_prefix('[') {
            Some(rest) => {
                let (host, port) = rest.split_once(']').ok_or(ParseHostPortError::Malformed)?;
                host.parse::<Ipv6Addr>().map_err(|_| ParseHostPortError::Malformed)?;
                (host, port)
            }
            None => {
                let (host, port) = text.split_at(text.find(':').unwrap_or(text.len()));
                if !is_host_name(host) {
                    return Err(ParseHostPortError::Malformed);
                }
                (host, port)
            }
        };

        let port = match port.strip_prefix(':') {
            None if port.is_empty() => NODE_PORT,
            Some(digits) if !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit()) => {
                digits.parse().ok().filter(|port| *port != 0).ok_or(ParseHostPortError::Port)?
            }
            _ => return Err(ParseHostPortError::Malformed),
        };

        Ok(HostPort { host: host.into(), port })
    }
}

/// Whether `text` is a host name (RFC 1123 section 2.1); underscores are allowed too, since some networks use
/// them.
fn is_host_name(text: &str) -> bool {
    let is_label = |label: &str| {
        !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    text.len() <= 253 && text.strip_suffix('.').unwrap_or(text).split('.').all(is_label)
}

impl TryFrom<String> for HostPort {
    type Error = ParseHostPortError;

    fn try_from(text: String) -> Result<HostPort, ParseHostPortError> {
        text.parse()
    }
}

impl Serialize for HostPort {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.as_ip() {
            Some(address) => address.fmt(f),
            None => write!(f, "{}:{}", self.host, self.port),
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;

    use super::*;

    #[test]
    fn only_addresses_outside_the_private_ranges_are_public() {
        let private = "10.0.0.1 172.16.0.1 172.31.255.255 192.168.0.1 100.64.0.1 100.127.255.255 169.254.0.1 127.0.0.2 \
                       192.0.0.65 240.0.0.7 fc00::1 fd08::1 fe80::1 ::1 100::7 ::ffff:10.0.0.1";
        for ip in private.split(' ') {
            assert!(!is_public(ip.parse().unwrap()), "{ip}");
        }

        let public = "11.0.0.1 172.15.255.255 172.32.0.1 100.63.255.255 100.128.0.1 203.0.113.7 2001:db8::1 ::ffff:11.0.0.1";
        for ip in public.split(' ') {
            assert!(is_public(ip.parse().unwrap()), "{ip}");
        }
    }

    #[test]
    fn the_port_may_be_left_out() {
        for (text, shown) in [
            ("10.8.0.1", "10.8.0.1:7946"),
            ("10.8.0.1:80", "10.8.0.1:80"),
            ("fd00::1", "[fd00::1]:7946"),
            ("[fd00::1]", "[fd00::1]:7946"),
            ("[fd00::1]:80", "[fd00::1]:80"),
            ("host-1.example.org", "host-1.example.org:7946"),
            ("host_1:65535", "host_1:65535"),
        ] {
            let parsed: HostPort = text.parse().unwrap();
            assert_eq!(parsed.to_string(), shown, "{text}");
            assert_eq!(shown.parse(), Ok(parsed), "{text}");
        }
        assert_eq!("[fd00::1]:80".parse::<HostPort>().unwrap().as_ip(), "[fd00::1]:80".parse().ok());
        assert_eq!("host1".parse::<HostPort>().unwrap().as_ip(), None);
    }

    #[test]
    fn an_address_has_one_spelling() {
        for (text, plain) in [
            ("::ffff:192.0.2.77", "192.0.2.77"),
            ("::FFFF:c000:24d", "192.0.2.77"),
            ("2001:DB8:0::1", "2001:db8::1"),
            ("::192.0.2.77", "::c000:24d"),
        ] {
            assert_eq!(ip(text), Ok(plain.parse().unwrap()), "{text}");
        }
        for (text, plain) in [
            ("::ffff:10.0.0.0/104", "10.0.0.0/8"),
            ("::ffff:192.0.2.77/128", "192.0.2.77/32"),
            ("::ffff:0:0/96", "0.0.0.0/0"),
            ("::/0", "::/0"),
            ("::ffff:0:0/95", "::ffff:0:0/95"),
            ("10.0.0.0/8", "10.0.0.0/8"),
        ] {
            assert_eq!(canonical(text.parse().unwrap()), plain.parse().unwrap(), "{text}");
        }
        assert_eq!("::ffff:10.8.0.1".parse::<HostPort>().unwrap().as_ip(), "10.8.0.1:7946".parse().ok());
    }

    #[test]
    fn prefixes_with_leading_zeros_are_refused() {
        for text in ["10.60.0.0/24", "0.0.0.0/0", "2001:0db8::/32", "::ffff:10.0.0.0/104"] {
            assert_eq!(text.parse(), Ok(Prefix(text.parse().unwrap())));
        }
        for text in ["010.060.000.000/24", "10.0.00.0/24", "::ffff:010.0.0.0/104"] {
            assert_eq!(text.parse::<Prefix>(), Err(ParsePrefixError::LeadingZeros(text.into())));
        }
        assert_eq!("10.0.0.0".parse::<Prefix>(), Err(ParsePrefixError::Malformed));
    }

    #[test]
    fn stored_prefixes_keep_their_meaning() {
        for (stored, meant) in [
            ("010.060.000.000/24", "10.60.0.0/24"),
            ("::ffff:010.0.0.0/104", "::ffff:10.0.0.0/104"),
            ("1:2:3:4::5:6:7:8/128", "1:2:3:4:5:6:7:8/128"),
        ] {
            assert_eq!(stored_prefix(stored), meant.parse().ok(), "{stored}");
        }
        for text in ["0010.0.0.0/8", "+10.0.0.0/8", "010.0.0/8", "010.0.0.0", "0256.0.0.0/8", "1::2::3/64"] {
            assert_eq!(stored_prefix(text), None, "{text}");
        }
    }

    #[test]
    fn texts_that_are_not_addresses_are_refused() {
        for text in [
            "",
            ":7946",
            "a b",
            "a..b",
            "http://a",
            "[fd00::1",
            "[a]:1",
            "[fd00::1]80",
            "a/b:1",
            "é:1",
            "a:",
            "a:x",
            "a:1:2",
            "a:-1",
            "[fd00::1]:",
        ] {
            assert_eq!(text.parse::<HostPort>(), Err(ParseHostPortError::Malformed), "{text}");
        }
        for text in ["a:0", "a:65536", "[fd00::1]:0"] {
            assert_eq!(text.parse::<HostPort>(), Err(ParseHostPortError::Port), "{text}");
        }
    }
}
