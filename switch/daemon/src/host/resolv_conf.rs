//! The `resolv.conf` of a container that vswitchd runs.
//!
//! A container queries either a gateway or other servers, depending on its networks. The file's first line says which, and allows
//! vswitchd to change the file while the container runs. A file without such a line belongs to the user.

use std::fs;
use std::io;
use std::time::Duration;

use vswitch_datapath::gateway::dns::SEARCH_DOMAIN;
use vswitch_proto::command::Dns;
use vswitch_runtime::files::{self, ResolverWay};
use vswitch_state::{Container, View, names};
use vswitch_sys::replace;

use super::name_servers::{read_resolv_conf, read_resolv_conf_for_namespace, with_leased_domains};
use crate::shared::Daemon;

/// First line of the file of a container that queries its DNS servers directly.
const DIRECT: &str = "# This file follows the container's networks for as long as this line is here.\n";

/// Returns which DNS servers a container with its own network namespace should query.
pub fn way(view: View<'_>, container: &Container) -> ResolverWay {
    if names::is_elsewhere(view, container) {
        ResolverWay::Host
    } else if names::asks_directly(view, container) {
        ResolverWay::Given
    } else {
        ResolverWay::Gateway(names::name_server(view, &container.id))
    }
}

/// Returns the file of a container in the host's network namespace, which never changes. Blocks.
pub fn on_host_network(daemon: &Daemon, container: &Container) -> String {
    files::resolv_conf(&read_resolv_conf(&daemon.config), ResolverWay::Host, &requested(container))
}

/// Returns the file of a container with its own network namespace. Blocks.
pub fn generate(daemon: &Daemon, container: &Container, way: ResolverWay) -> String {
    let requested = requested(container);
    let mut base = if way == ResolverWay::Host && requested.servers.is_empty() {
        read_resolv_conf_for_namespace(daemon, container)
    } else {
        read_resolv_conf(&daemon.config)
    };
    if way == ResolverWay::Host {
        base = with_leased_domains(daemon, container, base);
    }

    let text = files::resolv_conf(&base, way, &requested);
    match way {
        ResolverWay::Gateway(_) => with_containers_first(&text, &container.hostname()),
        ResolverWay::Host | ResolverWay::Given => format!("{DIRECT}{text}"),
    }
}

/// Adapts the file of a running container to its networks. Waits up to `time_limit` for processes that have the file open. Blocks.
pub fn update(
    daemon: &Daemon,
    container: &Container,
    way: ResolverWay,
    time_limit: Duration,
) -> io::Result<()> {
    let dir = daemon.container_dir(&container.id);
    let path = dir.join("resolv.conf");
    let current = files::read_resolv_conf(&dir)?;

    let names_gateway = current.starts_with(files::KEPT.as_bytes());
    let is_other_kind = match way {
        ResolverWay::Gateway(_) => current.starts_with(DIRECT.as_bytes()),
        ResolverWay::Host | ResolverWay::Given => names_gateway,
    };
    if is_other_kind {
        replace::in_place(&path, generate(daemon, container, way).as_bytes(), time_limit)?;
        return Ok(());
    }

    let ResolverWay::Gateway(server) = way else { return Ok(()) };
    // The hosts file relies on the order of the search list, which may have been edited.
    if names_gateway && let Ok(text) = str::from_utf8(&current) {
        let ordered = with_containers_first(text, &container.hostname());
        // Only the beginning of a very large file has been read.
        if ordered != text && fs::metadata(&path)?.len() == text.len() as u64 {
            replace::in_place(&path, ordered.as_bytes(), time_limit)?;
        }
    }
    files::write_name_server(&dir, server, time_limit)
}

fn requested(container: &Container) -> Dns {
    container.lab().map(|spec| spec.settings.dns.clone()).unwrap_or_default()
}

/// Puts [`SEARCH_DOMAIN`] at the front of the search list, unless that list is empty. Otherwise, `db.corp.example` would hide a
/// container `db` that only the gateway knows. Docker sets `ndots:0` instead, with which musl ignores the search list.
fn with_containers_first(text: &str, hostname: &str) -> String {
    let is_list = |line: &&str| matches!(line.split_whitespace().next(), Some("search" | "domain"));

    // The last list counts. Without one, glibc searches the domain in the hostname.
    let domains: Vec<&str> = match text.lines().rfind(is_list) {
        Some(list) => list.split_whitespace().skip(1).filter(|domain| *domain != ".").collect(),
        None => hostname.split_once('.').map(|(_, domain)| domain).into_iter().collect(),
    };
    if domains.first().is_none_or(|first| *first == SEARCH_DOMAIN) {
        return text.to_owned();
    }

    let others: String = text.lines().filter(|line| !is_list(line)).flat_map(|line| [line, "\n"]).collect();
    format!("{others}search {SEARCH_DOMAIN} {}\n", domains.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_names_are_searched_before_other_domains() {
        let server = "nameserver 10.0.0.1\n";
        for (lists, hostname, domains) in [
            ("search a.test b.test\n", "box", "a.test b.test"),
            ("search a.test\ndomain b.test", "box.c.test", "b.test"),
            ("", "box.c.test", "c.test"),
        ] {
            let text = with_containers_first(&format!("{server}{lists}"), hostname);
            assert_eq!(text, format!("{server}search containers.vswitch.internal {domains}\n"));
            assert_eq!(with_containers_first(&text, hostname), text);
        }

        for text in [server, "search .\n"] {
            assert_eq!(with_containers_first(text, "box"), text);
        }
    }
}
