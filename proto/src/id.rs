//! Validated newtypes for identifiers, names and MAC addresses.

use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;
use core::net::{Ipv4Addr, Ipv6Addr};
use core::str::FromStr;

use hex::FromHex;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Reason why an identifier cannot be parsed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ParseIdError {
    #[error("a MAC address must be six hexadecimal bytes separated by colons, for example 02:42:ac:11:00:02")]
    Mac,
    #[error("an id must be 64 hexadecimal digits")]
    Id,
    #[error("a request id must be 32 hexadecimal digits")]
    Request,
    #[error("a cluster id must be 32 hexadecimal digits")]
    Cluster,
    #[error(
        "a name must start with a letter or digit, contain only letters, digits, '_', '.' and '-', and have at most 63 characters"
    )]
    Name,
    #[error("a VNI must be between 1 and 16777215")]
    Vni,
    #[error(
        "an interface name must have 1 to 15 printable characters other than '/', ':' and '%', and must not be '.' or '..'"
    )]
    Interface,
}

/// MAC address (IEEE 802, 48 bits).
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct MacAddr(pub [u8; 6]);

impl MacAddr {
    /// Returns the IPv6 link-local address that is derived from this address (RFC 4291 appendix A).
    pub fn to_link_local(self) -> Ipv6Addr {
        let [a, b, c, d, e, f] = self.0;
        Ipv6Addr::from([0xfe, 0x80, 0, 0, 0, 0, 0, 0, a ^ 0x02, b, c, 0xff, 0xfe, d, e, f])
    }

    pub const BROADCAST: MacAddr = MacAddr([0xff; 6]);
    pub const ZERO: MacAddr = MacAddr([0; 6]);

    /// Derives a MAC address as Docker does: `02:42` followed by the four bytes of the IPv4 address.
    pub const fn from_ipv4(ip: Ipv4Addr) -> MacAddr {
        let [a, b, c, d] = ip.octets();
        MacAddr([0x02, 0x42, a, b, c, d])
    }

    /// Derives a MAC address for an endpoint without IPv4: `02:42` followed by the last four bytes of the IPv6 address.
    pub const fn from_ipv6(ip: Ipv6Addr) -> MacAddr {
        let o = ip.octets();
        MacAddr([0x02, 0x42, o[12], o[13], o[14], o[15]])
    }

    /// Whether the group bit is set (IEEE 802.3 section 3.2.3): multicast, including broadcast.
    pub const fn is_multicast(self) -> bool {
        self.0[0] & 1 == 1
    }

    /// Whether an interface can have this address: neither multicast nor all zeros.
    pub fn is_unicast(self) -> bool {
        !self.is_multicast() && self != MacAddr::ZERO
    }
}

impl fmt::Display for MacAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, e, g] = self.0;
        write!(f, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{g:02x}")
    }
}

impl fmt::Debug for MacAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for MacAddr {
    type Err = ParseIdError;

    /// Parses six pairs of hexadecimal digits separated by colons or hyphens, or three groups of four separated by dots.
    fn from_str(s: &str) -> Result<MacAddr, ParseIdError> {
        if let Some(mac) = three_groups(s) {
            return Ok(mac);
        }
        let mut mac = [0; 6];
        let mut parts = s.split([':', '-']);
        for byte in &mut mac {
            let part = parts.next().ok_or(ParseIdError::Mac)?;
            if part.is_empty() || part.len() > 2 || !part.bytes().all(|b| b.is_ascii_hexdigit()) {
                return Err(ParseIdError::Mac);
            }
            *byte = u8::from_str_radix(part, 16).map_err(|_| ParseIdError::Mac)?;
        }
        if parts.next().is_some() { Err(ParseIdError::Mac) } else { Ok(MacAddr(mac)) }
    }
}

fn three_groups(s: &str) -> Option<MacAddr> {
    let groups: Vec<&str> = s.split('.').collect();
    let is_group = |group: &&str| group.len() == 4 && group.bytes().all(|b| b.is_ascii_hexdigit());
    if groups.len() != 3 || !groups.iter().all(is_group) {
        return None;
    }
    let [_, _, mac @ ..] = u64::from_str_radix(&groups.concat(), 16).ok()?.to_be_bytes();
    Some(MacAddr(mac))
}

/// VXLAN network identifier (RFC 7348 section 4): 24 bits, never 0.
///
/// Every network has one, including local networks: it identifies the broadcast domain in the data plane.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(try_from = "u32", into = "u32")]
pub struct Vni(u32);

impl Vni {
    /// First VNI of overlay networks; lower ones are for local networks.
    pub const FIRST_OVERLAY: u32 = 4096;
    pub const MAX: u32 = (1 << 24) - 1;

    pub const fn new(vni: u32) -> Option<Vni> {
        if vni >= 1 && vni <= Vni::MAX { Some(Vni(vni)) } else { None }
    }

    pub const fn get(self) -> u32 {
        self.0
    }
}

impl TryFrom<u32> for Vni {
    type Error = ParseIdError;

    fn try_from(vni: u32) -> Result<Vni, ParseIdError> {
        Vni::new(vni).ok_or(ParseIdError::Vni)
    }
}

impl From<Vni> for u32 {
    fn from(vni: Vni) -> u32 {
        vni.0
    }
}

impl fmt::Display for Vni {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// ID of a port on this node's switch. IDs are never reused, so a delayed frame cannot reach the wrong port.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PortId(pub u32);

/// The IDs are divided into four ranges:
///
/// | First ID | Ports |
/// | --- | --- |
/// | 0 | Interfaces of local containers, in the order of their creation |
/// | `FIRST_LAN` | [Parent interfaces](PortId::of_lan), by the VNI of their network |
/// | [`FIRST_REMOTE`](PortId::FIRST_REMOTE) | [Containers on other nodes](PortId::of_remote) that have cluster-wide published ports |
/// | [`FIRST_TUNNEL`](PortId::FIRST_TUNNEL) | TAPs that pass frames from the kernel's VXLAN device to the workers, and [`FAR_END`](PortId::FAR_END) |
impl PortId {
    const FIRST_LAN: u32 = (1 << 30) - (1 << 24);
    pub const FIRST_REMOTE: u32 = 1 << 31;
    pub const FIRST_TUNNEL: u32 = u32::MAX - 1023;
    /// Placeholder for the end of a wire that is on another host. No real port has this ID.
    pub const FAR_END: PortId = PortId(u32::MAX - 1);

    /// Returns the port that represents a container on another node, given the cluster-wide number of its published ports.
    pub const fn of_remote(number: u32) -> PortId {
        PortId(PortId::FIRST_REMOTE + number)
    }

    /// Whether this port represents a container on another node.
    pub const fn is_remote(self) -> bool {
        PortId::FIRST_REMOTE <= self.0 && self.0 < PortId::FIRST_TUNNEL
    }

    /// Returns the port that connects a network to the LAN of its parent interface.
    pub const fn of_lan(network: Vni) -> PortId {
        PortId(PortId::FIRST_LAN + network.get())
    }

    /// Returns the network that this port connects to a LAN, or `None` for any other port.
    pub fn lan(self) -> Option<Vni> {
        Vni::new(self.0.checked_sub(PortId::FIRST_LAN)?)
    }
}

impl fmt::Display for PortId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// ID of a host that runs vswitchd. A standalone daemon is node 1.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeId(pub u64);

/// Serializes as text in JSON and other readable formats, and as the plain value in postcard.
macro_rules! serde_as_text {
    ($name:ident, $raw:ty) => {
        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
                if s.is_human_readable() { s.collect_str(self) } else { self.0.serialize(s) }
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(d: D) -> Result<$name, D::Error> {
                if d.is_human_readable() {
                    String::deserialize(d)?.parse().map_err(D::Error::custom)
                } else {
                    <$raw>::deserialize(d).map($name)
                }
            }
        }

        #[cfg(feature = "schema")]
        impl schemars::JsonSchema for $name {
            fn schema_name() -> alloc::borrow::Cow<'static, str> {
                stringify!($name).into()
            }

            fn json_schema(generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
                String::json_schema(generator)
            }
        }
    };
}

macro_rules! hex_id {
    ($(#[$doc:meta])* $name:ident, $bytes:literal, $err:expr) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
        pub struct $name(pub [u8; $bytes]);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&hex::encode(self.0))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.short())
            }
        }

        impl FromStr for $name {
            type Err = ParseIdError;

            fn from_str(s: &str) -> Result<$name, ParseIdError> {
                FromHex::from_hex(s).map($name).map_err(|_| $err)
            }
        }

        impl $name {
            /// Returns the first 12 hexadecimal digits, as shown in tables.
            pub fn short(&self) -> String {
                hex::encode(&self.0[..6])
            }
        }

        serde_as_text!($name, [u8; $bytes]);
    };
}

hex_id!(
    /// Random ID of a network, written as 64 hexadecimal digits.
    NetworkId,
    32,
    ParseIdError::Id
);
hex_id!(
    /// SHA-256 digest of a file, written as 64 hexadecimal digits.
    FileDigest,
    32,
    ParseIdError::Id
);
hex_id!(
    /// ID of a container or an adopted namespace.
    ContainerId,
    32,
    ParseIdError::Id
);
hex_id!(
    /// ID of an endpoint, which connects one container to one network.
    EndpointId,
    32,
    ParseIdError::Id
);
hex_id!(
    /// ID of a request, which ensures that a retried command is applied only once.
    RequestId,
    16,
    ParseIdError::Request
);
hex_id!(
    /// Random ID of a cluster, generated when the cluster is created.
    ClusterId,
    16,
    ParseIdError::Cluster
);

serde_as_text!(MacAddr, [u8; 6]);

/// Name of a network, container or alias. It uses the same characters as Docker's names, and has at most 63 bytes like a DNS
/// label.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Debug, Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(transparent)]
pub struct Name(String);

impl Name {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for Name {
    type Err = ParseIdError;

    fn from_str(s: &str) -> Result<Name, ParseIdError> {
        let tail_ok = s.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'.' | b'-'));
        let head_ok = s.as_bytes().first().is_some_and(u8::is_ascii_alphanumeric);
        if head_ok && tail_ok && s.len() <= 63 { Ok(Name(s.into())) } else { Err(ParseIdError::Name) }
    }
}

impl<'de> Deserialize<'de> for Name {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Name, D::Error> {
        String::deserialize(d)?.parse().map_err(D::Error::custom)
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl core::borrow::Borrow<str> for Name {
    fn borrow(&self) -> &str {
        &self.0
    }
}

/// Name of a network interface. It must be valid for the kernel (`dev_valid_name` in net/core/dev.c) and be ASCII. It must not
/// contain `%`, because the kernel would treat the name as a pattern.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Debug, Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(transparent)]
pub struct InterfaceName(String);

impl InterfaceName {
    /// Size of the kernel's buffer for an interface name, including the terminating zero byte (IFNAMSIZ).
    const BYTES: usize = 16;

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for InterfaceName {
    type Err = ParseIdError;

    fn from_str(s: &str) -> Result<InterfaceName, ParseIdError> {
        let fits = (1..InterfaceName::BYTES).contains(&s.len()) && s != "." && s != "..";
        let is_clean = s.bytes().all(|byte| byte.is_ascii_graphic() && !matches!(byte, b'/' | b':' | b'%'));
        if fits && is_clean { Ok(InterfaceName(s.into())) } else { Err(ParseIdError::Interface) }
    }
}

impl<'de> Deserialize<'de> for InterfaceName {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<InterfaceName, D::Error> {
        String::deserialize(d)?.parse().map_err(D::Error::custom)
    }
}

impl fmt::Display for InterfaceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::string::ToString;

    #[test]
    fn a_mac_address_follows_from_an_ip_address_as_in_the_guide() {
        let mac = MacAddr::from_ipv4(Ipv4Addr::new(172, 17, 0, 2));
        assert_eq!(mac.to_string(), "02:42:ac:11:00:02");
        for text in ["02:42:AC:11:00:02", "02-42-ac-11-00-02", "0242.ac11.0002"] {
            assert_eq!(text.parse(), Ok(mac), "{text}");
        }
        for bad in ["", "02:42", "02:42:ac:11:00:02:03", "0g:42:ac:11:00:02", "+2:42:ac:11:00:02"] {
            assert_eq!(bad.parse::<MacAddr>(), Err(ParseIdError::Mac), "{bad}");
        }
    }

    #[test]
    fn ids_round_trip_as_text_and_as_bytes() {
        let id = NetworkId([0xab; 32]);
        assert_eq!(id.to_string().parse(), Ok(id));
        assert_eq!(id.short(), "abababababab");
        let json = serde_json::to_string(&id).unwrap();
        assert_eq!(json.len(), 66);
        assert_eq!(serde_json::from_str::<NetworkId>(&json).unwrap(), id);
        let bytes = postcard::to_vec(&id).unwrap();
        assert_eq!(bytes.len(), 32);
        assert_eq!(postcard::from_bytes::<NetworkId>(&bytes).unwrap(), id);
    }

    #[test]
    fn names_and_vnis_are_checked() {
        for good in ["a", "isolated_nw", "web-1.prod", &"x".repeat(63)] {
            assert!(good.parse::<Name>().is_ok(), "{good}");
        }
        for bad in ["", "-a", ".a", "a b", "a/b", "é", "a\n", &"x".repeat(64)] {
            assert!(bad.parse::<Name>().is_err(), "{bad}");
        }
        for good in ["eth0", "a.b-c@d", &"x".repeat(15)] {
            assert!(good.parse::<InterfaceName>().is_ok(), "{good}");
        }
        for bad in ["", ".", "..", "a b", "a/b", "a:b", "e%d", "\u{e9}", &"x".repeat(16)] {
            assert!(bad.parse::<InterfaceName>().is_err(), "{bad}");
        }
        assert!(Vni::new(0).is_none() && Vni::new(1 << 24).is_none());
        assert!(serde_json::from_str::<Vni>("0").is_err());
    }
}
