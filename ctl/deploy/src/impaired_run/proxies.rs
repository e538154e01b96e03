//! Adapts the proxy variables of the environment to a program that has its own `localhost`.

use std::net::{IpAddr, Ipv4Addr};

use vswitch_runtime::HOST_NAME;

const PROXIES: [&str; 8] = [
    "http_proxy",
    "HTTP_PROXY",
    "https_proxy",
    "HTTPS_PROXY",
    "ftp_proxy",
    "FTP_PROXY",
    "all_proxy",
    "ALL_PROXY",
];

const EXCEPTIONS: [&str; 2] = ["no_proxy", "NO_PROXY"];

/// Returns the variables to change, so that a proxy on the host's loopback interface is reached through the gateway, and the host
/// itself without a proxy. `variable` reads the environment.
pub fn through(gateway: Ipv4Addr, variable: impl Fn(&str) -> Option<String>) -> Vec<(&'static str, String)> {
    let given = |name: &str| variable(name).filter(|value| !value.is_empty());
    if PROXIES.into_iter().all(|name| given(name).is_none()) {
        return Vec::new();
    }

    let mut changed = Vec::new();
    for name in PROXIES {
        changed.extend(given(name).and_then(|url| moved_to(gateway, &url)).map(|url| (name, url)));
    }

    // A program reads only one of the two spellings, so a new one must not hide the user's list.
    for name in EXCEPTIONS {
        match given(name).or_else(|| EXCEPTIONS.into_iter().find_map(given)) {
            Some(list) if list == "*" => {}
            Some(list) => changed.push((name, format!("{list},{HOST_NAME}"))),
            None => changed.push((name, HOST_NAME.into())),
        }
    }
    changed
}

/// Replaces the host in `[SCHEME://][USER@]HOST[:PORT][/]`, if it is the loopback address that the gateway leads to.
fn moved_to(gateway: Ipv4Addr, url: &str) -> Option<String> {
    let after_scheme = url.split_once("://").map_or(url, |(_, rest)| rest);
    let from_host = after_scheme.rsplit_once('@').map_or(after_scheme, |(_, rest)| rest);
    let host = from_host.split([':', '/']).next()?;

    let is_local =
        host.eq_ignore_ascii_case("localhost") || host.parse() == Ok(IpAddr::V4(Ipv4Addr::LOCALHOST));
    is_local.then(|| format!("{}{gateway}{}", &url[..url.len() - from_host.len()], &from_host[host.len()..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changes(environment: &[(&str, &str)]) -> Vec<String> {
        let variable =
            |name: &str| environment.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).into());
        let changed = through(Ipv4Addr::new(10, 0, 0, 1), variable);
        changed.into_iter().map(|(name, value)| format!("{name}={value}")).collect()
    }

    #[test]
    fn only_proxies_on_localhost_move_to_the_gateway() {
        for (url, moved) in [
            ("http://localhost:3128/", Some("http://10.0.0.1:3128/")),
            ("127.0.0.1:3128", Some("10.0.0.1:3128")),
            ("socks5h://localhost:p@ss@LocalHost", Some("socks5h://localhost:p@ss@10.0.0.1")),
            ("http://localhost.example:3128", None),
            ("http://localhost@proxy:3128", None),
        ] {
            assert_eq!(moved_to(Ipv4Addr::new(10, 0, 0, 1), url).as_deref(), moved, "{url}");
        }
    }

    #[test]
    fn the_host_is_reached_without_a_proxy() {
        assert!(changes(&[("no_proxy", "a"), ("http_proxy", "")]).is_empty());
        assert!(changes(&[("no_proxy", "*"), ("http_proxy", "proxy")]).is_empty());
        assert_eq!(
            changes(&[("NO_PROXY", "a"), ("ALL_PROXY", "localhost")]),
            ["ALL_PROXY=10.0.0.1", "no_proxy=a,host.vswitch.internal", "NO_PROXY=a,host.vswitch.internal"]
        );
    }
}
