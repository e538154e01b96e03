//! Parsing of `--metrics-listen`.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::str::FromStr;

use serde::Deserialize;

/// TCP address on which metrics are served. A port without an IP address means 127.0.0.1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct MetricsAddress(pub(super) SocketAddr);

#[derive(Debug, thiserror::Error)]
#[error("expected a port, such as 9469, or an IP address and a port, such as 10.8.0.1:9469")]
pub struct NotAnAddress;

impl FromStr for MetricsAddress {
    type Err = NotAnAddress;

    fn from_str(text: &str) -> Result<MetricsAddress, NotAnAddress> {
        let local = |port| SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), port);
        let address = text.parse().map(local).or_else(|_| text.parse()).map_err(|_| NotAnAddress)?;
        if address.port() == 0 { Err(NotAnAddress) } else { Ok(MetricsAddress(address)) }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::load;

    #[test]
    fn metrics_are_for_this_host_unless_an_address_is_given() {
        let listen = |flag: &str| load(&["--metrics-listen", flag], None).unwrap().metrics_listen.unwrap();
        assert_eq!(listen("9469").to_string(), "127.0.0.1:9469");
        assert_eq!(listen("[::]:80").to_string(), "[::]:80");
        assert_eq!(load(&[], None).unwrap().metrics_listen, None);
        let mistake = load(&[], Some("metrics-listen = \"10.8.0.1\"")).unwrap_err().to_string();
        assert!(mistake.contains("expected a port"), "{mistake}");
    }
}
