//! Cluster settings: this node's addresses, and the cluster to join at startup.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;

use serde::Deserialize;
use vswitch_proto::address::{HostPort, ParseHostPortError};

use super::Raw;

/// Minimum MTU that IPv6 requires (RFC 8200 section 5).
const UNDERLAY_MTU_MIN: u32 = 1280;
const UNDERLAY_MTU_MAX: u32 = 65_535;

/// The cluster to join at startup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterStore {
    /// Nodes of the cluster, tried in this order.
    pub nodes: Vec<HostPort>,
    /// File with the join token. It is only needed while this node is not in a cluster.
    pub token_file: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct IpPort(pub(super) SocketAddr);

/// Value of `--cluster-store`: `raft://HOST:PORT[,HOST:PORT...]`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct RaftStore(Vec<HostPort>);

#[derive(Debug, thiserror::Error)]
pub enum ParseError {
    #[error("expected an IP address with or without port, such as 10.8.0.1:7946")]
    NotIp,
    #[error(
        "vswitchd does not use {0}: its nodes replicate the state with built-in Raft; specify a cluster node as raft://HOST:PORT"
    )]
    Provider(String),
    #[error("expected cluster nodes as raft://HOST:PORT[,HOST:PORT...]")]
    NoProvider,
    #[error("{text:?}: {error}")]
    Node { text: String, error: ParseHostPortError },
}

/// Error for cluster settings that are well-formed but have an invalid value or conflict with each other.
#[derive(Debug, thiserror::Error)]
pub enum Mistake {
    #[error(
        "--listen is {0}, which other nodes cannot connect to; specify an address of this host, or add --advertise"
    )]
    Everywhere(SocketAddr),
    #[error("{key} is {ip}, which is not a unicast address; specify an address that other nodes can reach")]
    NotOneHost { key: &'static str, ip: IpAddr },
    #[error(
        "--advertise requires --listen IP:PORT; alternatively, pass --advertise-addr to `vswitchctl cluster init` or `join`"
    )]
    NotListening,
    #[error("join-token-file requires --cluster-store")]
    NoStore,
    #[error("vxlan-port must not be 0; the standard port is 4789")]
    VxlanPort,
    #[error("underlay-mtu is {0}, it must be between {UNDERLAY_MTU_MIN} and {UNDERLAY_MTU_MAX} bytes")]
    UnderlayMtu(u32),
}

impl FromStr for IpPort {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<IpPort, ParseError> {
        let address = text.parse().ok().and_then(|address: HostPort| address.as_ip());
        address.map(IpPort).ok_or(ParseError::NotIp)
    }
}

impl FromStr for RaftStore {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<RaftStore, ParseError> {
        let (provider, nodes) = text.split_once("://").ok_or(ParseError::NoProvider)?;
        if provider != "raft" {
            return Err(ParseError::Provider(provider.into()));
        }
        let node = |text: &str| text.parse().map_err(|error| ParseError::Node { text: text.into(), error });
        nodes.split(',').map(node).collect::<Result<_, _>>().map(RaftStore)
    }
}

pub(super) fn check(raw: &Raw) -> Result<Option<ClusterStore>, Mistake> {
    if let (Some(IpPort(listen)), None) = (raw.listen, raw.advertise)
        && listen.ip().is_unspecified()
    {
        return Err(Mistake::Everywhere(listen));
    }

    let ips = [
        ("listen", raw.listen.map(|listen| listen.0.ip()).filter(|ip| !ip.is_unspecified())),
        ("advertise", raw.advertise.map(|advertise| advertise.0.ip())),
        ("vtep", raw.vtep.map(|vtep| vtep.to_canonical())),
    ];
    for (key, ip) in ips {
        if let Some(ip) = ip.filter(|ip| ip.is_unspecified() || ip.is_multicast() || is_broadcast(ip)) {
            return Err(Mistake::NotOneHost { key, ip });
        }
    }

    if raw.vxlan_port == Some(0) {
        return Err(Mistake::VxlanPort);
    }
    if let Some(mtu) = raw.underlay_mtu.filter(|mtu| !(UNDERLAY_MTU_MIN..=UNDERLAY_MTU_MAX).contains(mtu)) {
        return Err(Mistake::UnderlayMtu(mtu));
    }
    if raw.advertise.is_some() && raw.listen.is_none() {
        return Err(Mistake::NotListening);
    }

    match (&raw.cluster_store, &raw.join_token_file) {
        (Some(RaftStore(nodes)), token_file) => {
            Ok(Some(ClusterStore { nodes: nodes.clone(), token_file: token_file.clone() }))
        }
        (None, Some(_)) => Err(Mistake::NoStore),
        (None, None) => Ok(None),
    }
}

fn is_broadcast(ip: &IpAddr) -> bool {
    matches!(ip, IpAddr::V4(ip) if ip.is_broadcast())
}

#[cfg(test)]
mod tests {
    use super::super::tests::load;

    #[test]
    fn a_node_says_where_it_is() {
        let flags = ["--listen", "10.8.0.1", "--advertise", "[fd00::1]:80", "--vtep", "10.8.0.9"];
        let config = load(&flags, Some("vxlan-port = 8472\nlisten = \"10.8.0.2:1\"\n")).unwrap();
        assert_eq!(config.listen, Some(([10, 8, 0, 1], 7946).into()));
        assert_eq!(config.advertise, Some("[fd00::1]:80".parse().unwrap()));
        assert_eq!((config.vtep, config.vxlan_port), (Some([10, 8, 0, 9].into()), 8472));
        assert!(load(&["--listen", "0.0.0.0", "--advertise", "10.8.0.1"], None).is_ok());
    }

    #[test]
    fn a_cluster_to_join_comes_from_either_place() {
        let flags = ["--listen", "10.8.0.2", "--join-token-file", "/run/token"];
        let file = "cluster-store = \"raft://10.8.0.1:7946,host3\"";
        let store = load(&flags, Some(file)).unwrap().cluster_store.unwrap();
        let nodes: Vec<String> = store.nodes.iter().map(ToString::to_string).collect();
        assert_eq!(nodes, ["10.8.0.1:7946", "host3:7946"]);
        assert_eq!(store.token_file, Some("/run/token".into()));
    }

    #[test]
    fn mistakes_are_named() {
        for (flags, file, part) in [
            (&["--listen", "0.0.0.0"][..], None, "--listen is 0.0.0.0:7946, which other nodes cannot"),
            (&["--listen", "10.8.0.1", "--advertise", "::"], None, "advertise is ::, which is not"),
            (&["--vtep", "239.1.1.1"], None, "vtep is 239.1.1.1"),
            (&["--advertise", "10.8.0.1"], None, "--advertise requires --listen"),
            (&["--join-token-file", "/f"], None, "requires --cluster-store"),
            (&["--vxlan-port", "0"], None, "vxlan-port must not be 0"),
            (&["--underlay-mtu", "1000"], None, "underlay-mtu is 1000"),
            (
                &[],
                Some("cluster-store = \"consul://10.0.0.1:8500\""),
                "does not use consul: its nodes replicate",
            ),
            (
                &[],
                Some("cluster-store = \"10.0.0.1\""),
                "expected cluster nodes as raft://HOST:PORT[,HOST:PORT...]",
            ),
            (&[], Some("cluster-store = \"raft://a,,b\""), "\"\": expected HOST or HOST:PORT"),
            (&[], Some("listen = \"host1\""), "an IP address with or without port"),
        ] {
            let message = load(flags, file).unwrap_err().to_string();
            assert!(message.contains(part) && !message.contains('\n'), "{message}");
        }
    }
}
