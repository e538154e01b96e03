//! Formats published ports as Docker does.
#![deny(clippy::disallowed_methods)]

use vswitch_proto::api::ListedPort;

/// A range of consecutive container ports. The ports are either unpublished, or published on the same host port numbers.
struct Group<'a> {
    ip: Option<&'a str>,
    protocol: &'a str,
    first: u16,
    last: u16,
}

impl Group<'_> {
    fn text(&self) -> String {
        let ports = match (self.first, self.last) {
            (first, last) if first == last => first.to_string(),
            (first, last) => format!("{first}-{last}"),
        };
        match self.ip {
            Some(ip) => format!("{}->{ports}/{}", join(ip, &ports), self.protocol),
            None => format!("{ports}/{}", self.protocol),
        }
    }
}

/// Joins an IP address and a port, putting an IPv6 address in brackets.
pub fn join(ip: &str, port: &str) -> String {
    if ip.contains(':') { format!("[{ip}]:{port}") } else { format!("{ip}:{port}") }
}

/// Formats the PORTS column of `ps`, such as `0.0.0.0:8080->80/tcp, 443/tcp`. Consecutive ports that have the same number on the
/// host and in the container are shown as a range. The remaining ports follow individually.
pub fn displayed(ports: &[ListedPort]) -> String {
    let mut sorted: Vec<&ListedPort> = ports.iter().collect();
    sorted.sort_by_key(|port| (port.private_port, &port.ip, port.public_port, &port.protocol));

    // The most recent group for each address and protocol, ordered by first port.
    let mut latest: Vec<Group<'_>> = Vec::new();
    let mut shown = Vec::new();
    let mut mapped = Vec::new();
    for ListedPort { ip, private_port, public_port, protocol } in sorted {
        let ip = ip.as_deref();
        let port = *private_port;
        if let (Some(ip), Some(public)) = (ip, public_port.filter(|public| *public != port)) {
            mapped.push(format!("{}->{port}/{protocol}", join(ip, &public.to_string())));
            continue;
        }

        let new = Group { ip, protocol, first: port, last: port };
        match latest.iter_mut().find(|group| (group.ip, group.protocol) == (ip, protocol)) {
            Some(group) if u32::from(port) == u32::from(group.last) + 1 => group.last = port,
            Some(group) => shown.push(std::mem::replace(group, new).text()),
            None => latest.push(new),
        }
    }

    shown.extend(latest.iter().map(Group::text));
    shown.extend(mapped);
    shown.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn port(ip: &str, public: u16, private: u16, protocol: &str) -> ListedPort {
        ListedPort {
            ip: Some(ip.to_owned()).filter(|ip| !ip.is_empty()),
            private_port: private,
            public_port: Some(public).filter(|public| *public != 0),
            protocol: protocol.into(),
        }
    }

    /// The cases come from Docker's own tests.
    #[test]
    fn ports_are_shown_as_docker_does() {
        let any = "0.0.0.0";
        for (ports, expected) in [
            (vec![port("", 0, 9988, "tcp")], "9988/tcp"),
            (vec![port("", 0, 9988, "udp")], "9988/udp"),
            (vec![port(any, 0, 9988, "tcp")], "0.0.0.0:9988->9988/tcp"),
            (
                vec![port("::", 8080, 80, "tcp"), port(any, 8080, 80, "tcp")],
                "0.0.0.0:8080->80/tcp, [::]:8080->80/tcp",
            ),
            (vec![port("4.3.2.1", 8899, 9988, "tcp")], "4.3.2.1:8899->9988/tcp"),
            (vec![port("4.3.2.1", 9988, 9988, "tcp")], "4.3.2.1:9988->9988/tcp"),
            (vec![port("", 0, 9988, "udp"), port("", 0, 9988, "tcp")], "9988/tcp, 9988/udp"),
            (
                vec![port("1.2.3.4", 9998, 9998, "udp"), port("1.2.3.4", 9999, 9999, "udp")],
                "1.2.3.4:9998-9999->9998-9999/udp",
            ),
            (
                vec![port("1.2.3.4", 8887, 9998, "udp"), port("1.2.3.4", 8888, 9999, "udp")],
                "1.2.3.4:8887->9998/udp, 1.2.3.4:8888->9999/udp",
            ),
            (vec![port("", 0, 9998, "udp"), port("", 0, 9999, "udp")], "9998-9999/udp"),
            (
                vec![port("", 0, 80, "tcp"), port("", 0, 1024, "tcp"), port("", 0, 81, "tcp")],
                "80-81/tcp, 1024/tcp",
            ),
            (vec![], ""),
        ] {
            assert_eq!(displayed(&ports), expected);
        }
    }
}
