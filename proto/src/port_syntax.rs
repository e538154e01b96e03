//! Parsers for `--publish` and `--expose`, with Docker's syntax and error messages.

use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;
use alloc::{format, vec};
use core::net::{IpAddr, SocketAddr};
use core::str::FromStr;

use crate::address;
use crate::api::RUN_PORTS_MAX;
use crate::command::{ContainerPort, PortRange, PortRequest, Protocol, PublishMode};
use crate::id::Name;

/// Endpoint option with the cluster-wide ports of a Docker or Podman container.
pub const PUBLISH_OPTION: &str = "vswitch.publish";

/// Error message for a host port that is both in [`PUBLISH_OPTION`] and among the ports that the engine publishes.
pub const PUBLISHED_TWICE: &str = "a host port is in both vswitch.publish and --publish (ports in Compose): keep it only in vswitch.publish";

/// One `--publish` value, expanded to one request per container port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Published(pub Vec<PortRequest>);

/// One value of `--expose`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Exposed(pub Vec<ContainerPort>);

impl FromStr for Published {
    type Err = String;

    /// Parses `[[IP:][HOSTPORT]:]PORT[/PROTOCOL]`, with ranges, or the long form with `target=PORT`.
    fn from_str(text: &str) -> Result<Published, String> {
        any_form(text, PublishMode::Host)
    }
}

/// Parses the value of [`PUBLISH_OPTION`]: `--publish` values that are separated by spaces, and that imply `mode=cluster`. A semicolon
/// can replace each comma, because the engines split their `--network` flag at commas.
pub fn cluster_ports(text: &str) -> Result<Vec<PortRequest>, String> {
    let mut requests = Vec::new();
    let mut host_ports = BTreeSet::new();
    for value in text.split_whitespace() {
        let invalid = |reason: &str| format!("invalid {PUBLISH_OPTION} {value:?}: {reason}");
        let parsed = any_form(&value.replace(';', ","), PublishMode::Cluster);
        let parsed =
            parsed.map_err(|reason| invalid(&format!("{reason}; write it like \"8080:80 53:53/udp\"")))?;
        check_port_count(requests.len() + parsed.0.len(), RUN_PORTS_MAX)
            .map_err(|reason| invalid(&reason))?;

        for request in parsed.0 {
            if request.mode != PublishMode::Cluster || request.host_ip.is_some() {
                return Err(invalid("it publishes on all nodes; for one host or address, use --publish"));
            }
            let is_fixed = request.host_key().is_some_and(|(_, number)| number != 0);
            if !is_fixed || request.container_port == 0 {
                return Err(invalid("give one host port for each container port, such as 8080:80"));
            }
            if !host_ports.insert(request.host_key()) {
                return Err(invalid("the host port is given twice; choose another one"));
            }

            requests.push(request);
        }
    }

    Ok(requests)
}

fn any_form(text: &str, mode: PublishMode) -> Result<Published, String> {
    if text.contains('=') { long_form(text, mode) } else { short_form(text, mode) }
}

fn long_form(text: &str, default_mode: PublishMode) -> Result<Published, String> {
    let mut mode = None;
    let mut nodes = BTreeSet::new();
    let mut ip = "";
    let mut published = "";
    let mut target = "";
    let mut protocol = "tcp";

    for field in text.split(',') {
        let (key, value) = field
            .split_once('=')
            .ok_or_else(|| format!("invalid publish opts format (should be name=value but got '{field}')"))?;
        match key {
            "host_ip" => ip = value,
            "published" => published = value,
            "target" => target = value,
            "protocol" => protocol = value,
            "node" => {
                nodes.insert(
                    value.parse::<Name>().map_err(|error| format!("invalid node '{value}': {error}"))?,
                );
            }
            "mode" => {
                mode = match value {
                    "host" => Some(PublishMode::Host),
                    "cluster" => Some(PublishMode::Cluster),
                    _ => return Err(format!("invalid mode '{value}'; expected 'host' or 'cluster'")),
                }
            }
            _ => {
                return Err(format!(
                    "unknown key '{key}'; valid keys: published, target, protocol, mode, node, host_ip"
                ));
            }
        }
    }

    let ip = if ip.is_empty() { String::new() } else { format!("{ip}:") };
    let mode = mode.unwrap_or(if nodes.is_empty() { default_mode } else { PublishMode::Cluster });
    let mut published = short_form(&format!("{ip}{published}:{target}/{protocol}"), mode)?;

    for request in &mut published.0 {
        request.nodes = nodes.iter().cloned().collect();
        check_nodes(request)?;
    }

    Ok(published)
}

/// Checks a request that is limited to some nodes.
pub fn check_nodes(request: &PortRequest) -> Result<(), String> {
    let is_fixed = request.host_ports.is_some_and(|range| range.first == range.last && range.first != 0);
    if request.nodes.is_empty() {
        Ok(())
    } else if request.mode != PublishMode::Cluster || request.host_ip.is_some() || !is_fixed {
        Err("node= needs a single host port, and neither mode=host nor host_ip: use published=PORT,target=PORT,node=NAME".into())
    } else if request.nodes.len() > PortRequest::NODES_MAX {
        Err(format!(
            "a port can name at most {} nodes: omit node= to publish it on all nodes",
            PortRequest::NODES_MAX
        ))
    } else {
        Ok(())
    }
}

fn short_form(text: &str, mode: PublishMode) -> Result<Published, String> {
    let mut parts = text.rsplitn(3, ':');
    let target = parts.next().unwrap_or_default();
    let published = parts.next().unwrap_or_default();
    let ip = parts.next().unwrap_or_default();
    let (target, protocol) = target.split_once('/').unwrap_or((target, ""));
    if target.is_empty() {
        return Err(format!("no port specified: {text}<empty>"));
    }

    let protocol = self::protocol(protocol)?;
    let host_ip = if ip.is_empty() { None } else { Some(host_address(ip)?) };
    let targets = range(target).ok_or_else(|| format!("invalid containerPort: {target}"))?;
    let host = match published {
        "" => None,
        _ => Some(range(published).ok_or_else(|| format!("invalid hostPort: {published}"))?),
    };

    // Host port 0 means any free port.
    let host = host.filter(|range| range.last > 0);
    let is_single = targets.first == targets.last;
    if let Some(host) = host.filter(|host| host.last - host.first != targets.last - targets.first)
        && !is_single
    {
        return Err(format!("invalid ranges specified for container and host Ports: {target} and {host}"));
    }

    let request = |container_port| {
        let host_ports = host.map(|host| match is_single {
            true => host,
            false => PortRange::one(host.first + (container_port - targets.first)),
        });
        PortRequest { container_port, protocol, host_ip, host_ports, mode, nodes: Vec::new() }
    };
    Ok(Published((targets.first..=targets.last).map(request).collect()))
}

impl FromStr for Exposed {
    type Err = String;

    /// Parses `PORT[-PORT][/PROTOCOL]`.
    fn from_str(text: &str) -> Result<Exposed, String> {
        if text.contains(':') {
            return Err(format!("invalid port format for --expose: {text}"));
        }
        let (ports, protocol) = text.split_once('/').unwrap_or((text, ""));
        let protocol = self::protocol(protocol)?;
        let ports = range(ports).ok_or_else(|| format!("invalid range format for --expose: {text}"))?;
        Ok(Exposed((ports.first..=ports.last).map(|port| ContainerPort { port, protocol }).collect()))
    }
}

/// Checks that the flags do not specify too many ports. The client must check this itself: each port of a range is sent
/// separately, so a long range would fail with a less helpful error about the request size.
pub fn check_port_count(count: usize, max: usize) -> Result<(), String> {
    if count <= max {
        return Ok(());
    }
    Err(format!(
        "{count} ports were given, but a container can publish and expose at most {max} ports; use shorter ranges"
    ))
}

fn protocol(text: &str) -> Result<Protocol, String> {
    match text.to_ascii_lowercase().as_str() {
        "" | "tcp" => Ok(Protocol::Tcp),
        "udp" => Ok(Protocol::Udp),
        "sctp" => Err("sctp is not supported; use tcp or udp".into()),
        _ => Err(format!("invalid proto: {text}")),
    }
}

/// Parses a host IP address. An IPv6 address may be in brackets.
fn host_address(text: &str) -> Result<IpAddr, String> {
    let inner = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    address::ip(inner.unwrap_or(text)).map_err(|_| format!("invalid IP address: {text}"))
}

/// Parses a port, or a range written as `FIRST-LAST`.
fn range(text: &str) -> Option<PortRange> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let port = |text: &str| if text.starts_with('+') { None } else { text.parse::<u16>().ok() };
    let range = PortRange { first: port(first)?, last: port(last)? };
    (range.first <= range.last).then_some(range)
}

/// Parses a container port argument: `PORT[/PROTOCOL]`.
pub fn container_port(text: &str) -> Result<ContainerPort, String> {
    let (port, protocol) = text.split_once('/').unwrap_or((text, ""));
    let invalid = || format!("invalid port ({port})");
    let port = range(port).filter(|range| range.first == range.last).ok_or_else(invalid)?.first;
    Ok(ContainerPort { port, protocol: self::protocol(protocol)? })
}

/// Parses an argument of `port rm`, which is either a `--publish` value or a host address and port as printed by `port`.
pub fn named_ports(text: &str) -> Result<Published, String> {
    let Ok(host) = text.parse::<SocketAddr>() else { return text.parse() };
    let host_ip = Some(host.ip());
    let host_ports = Some(PortRange::one(host.port()));
    Ok(Published(vec![PortRequest { host_ip, host_ports, ..PortRequest::default() }]))
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;

    use super::*;

    /// Shows requests as `IP:HOST->PORT/PROTOCOL`.
    fn parsed(text: &str) -> Result<String, String> {
        let shown = |request: &PortRequest| {
            let ip = request.host_ip.map(|ip| format!("{ip}:")).unwrap_or_default();
            let host = request.host_ports.map_or("any".into(), |range| range.to_string());
            let mode = if request.mode == PublishMode::Cluster { " cluster" } else { "" };
            format!("{ip}{host}->{}{mode}", request.container())
        };
        text.parse::<Published>().map(|p| p.0.iter().map(shown).collect::<Vec<_>>().join(", "))
    }

    #[test]
    fn ports_are_published_in_every_form() {
        for (text, expected) in [
            ("80", "any->80/tcp"),
            ("53/udp", "any->53/udp"),
            ("8080:80", "8080->80/tcp"),
            ("8080:80/TCP", "8080->80/tcp"),
            (":80", "any->80/tcp"),
            ("0:80", "any->80/tcp"),
            ("127.0.0.1:8080:80", "127.0.0.1:8080->80/tcp"),
            ("127.0.0.1::80/udp", "127.0.0.1:any->80/udp"),
            ("[::1]:8080:80", "::1:8080->80/tcp"),
            ("[::]::80", ":::any->80/tcp"),
            ("::1:8080:80", "::1:8080->80/tcp"),
            ("80-81", "any->80/tcp, any->81/tcp"),
            ("8000-8001:80-81/udp", "8000->80/udp, 8001->81/udp"),
            ("8000-8010:80", "8000-8010->80/tcp"),
            ("published=8080,target=80", "8080->80/tcp"),
            ("target=80", "any->80/tcp"),
            ("published=8000-8001,target=80-81,protocol=udp,mode=host", "8000->80/udp, 8001->81/udp"),
            ("published=8080,target=80,protocol=tcp,mode=cluster", "8080->80/tcp cluster"),
            ("published=8080,target=80,host_ip=::1", "::1:8080->80/tcp"),
        ] {
            assert_eq!(parsed(text).as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn the_endpoint_option_accepts_only_cluster_wide_ports() {
        let expected: Published = "published=8080-8081,target=80-81,mode=cluster".parse().unwrap();
        for text in
            ["8080-8081:80-81", " 8080:80\n8081:81/tcp ", "published=8080;target=80 target=81,published=8081"]
        {
            assert_eq!(cluster_ports(text).as_ref(), Ok(&expected.0), "{text}");
        }
        for (text, advice) in [
            ("80", "one host port"),
            ("80:80 80:81", "twice"),
            ("80:0", "one host port"),
            ("0-1:80-81", "one host port"),
            ("80-90:80", "one host port"),
            ("127.0.0.1:80:80", "use --publish"),
            ("published=80,target=80,mode=host", "use --publish"),
            ("80:80,81:81", "write it like"),
            ("1-1000:1-1000 1-1000:1-1000/udp", "at most 1024"),
        ] {
            assert!(cluster_ports(text).unwrap_err().contains(advice), "{text}");
        }
    }

    #[test]
    fn named_nodes_make_a_port_cluster_wide() {
        let Published(requests) = "published=80-81,target=80-81,node=b,node=a,node=b".parse().unwrap();
        for request in &requests {
            let nodes: Vec<&str> = request.nodes.iter().map(Name::as_str).collect();
            assert_eq!((request.mode, nodes), (PublishMode::Cluster, vec!["a", "b"]));
        }
        assert_eq!(cluster_ports("published=80-81;target=80-81;node=a;node=b"), Ok(requests));
        let many: String = (0..9).map(|number| format!(",node=n{number}")).collect();
        for (rest, advice) in [
            (",published=80,node=", "invalid node ''"),
            (",node=a", "a single host port"),
            (",published=80-90,node=a", "a single host port"),
            (",published=80,node=a,mode=host", "neither mode=host"),
            (",published=80,node=a,host_ip=::1", "nor host_ip"),
            (format!(",published=80{many}").as_str(), "at most 8 nodes"),
        ] {
            assert!(parsed(&format!("target=80{rest}")).unwrap_err().contains(advice), "{rest}");
        }
    }

    #[test]
    fn errors_are_dockers() {
        for (text, message) in [
            ("", "no port specified: <empty>"),
            ("80:", "no port specified: 80:<empty>"),
            ("abc", "invalid containerPort: abc"),
            ("99999", "invalid containerPort: 99999"),
            ("10-5", "invalid containerPort: 10-5"),
            ("abc:80", "invalid hostPort: abc"),
            ("+80:80", "invalid hostPort: +80"),
            ("1-:80", "invalid hostPort: 1-"),
            ("127.0.0.1:80", "invalid hostPort: 127.0.0.1"),
            ("1.2.3:80:80", "invalid IP address: 1.2.3"),
            ("1:2:3:4", "invalid IP address: 1:2"),
            ("80/foo", "invalid proto: foo"),
            ("80-81:90-92", "invalid ranges specified for container and host Ports: 90-92 and 80-81"),
            ("published=80", "no port specified: 80:/tcp<empty>"),
            ("target=80,published", "invalid publish opts format (should be name=value but got 'published')"),
            ("80/sctp", "sctp is not supported; use tcp or udp"),
            ("target=80,mode=x", "invalid mode 'x'; expected 'host' or 'cluster'"),
            (
                "target=80,x=y",
                "unknown key 'x'; valid keys: published, target, protocol, mode, node, host_ip",
            ),
        ] {
            assert_eq!(parsed(text), Err(message.into()), "{text}");
        }
    }

    #[test]
    fn ports_are_exposed_one_by_one_or_by_range() {
        let exposed = |text: &str| {
            text.parse::<Exposed>().map(|e| e.0.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "))
        };
        assert_eq!(exposed("80").as_deref(), Ok("80/tcp"));
        assert_eq!(exposed("80-82/udp").as_deref(), Ok("80/udp 81/udp 82/udp"));
        assert_eq!(exposed("80:80"), Err("invalid port format for --expose: 80:80".into()));
        assert_eq!(exposed("10-5"), Err("invalid range format for --expose: 10-5".into()));
        assert_eq!(container_port("80/udp").map(|port| port.to_string()).as_deref(), Ok("80/udp"));
        assert_eq!(container_port("x"), Err("invalid port (x)".into()));
        let printed = named_ports("[::]:8080").unwrap().0.remove(0);
        assert_eq!((printed.container_port, printed.host_ports), (0, Some(PortRange::one(8080))));
        assert_eq!(named_ports("8080:80"), "8080:80".parse());
    }
}
