//! `vswitchctl info`, with the layout of `docker info`.

use std::fmt::Display;

use vswitch_proto::api::{ClusterInfo, DockerInfo, Info, LimitsInfo};

use crate::age::duration;
use crate::args::InfoArgs;
use crate::client::{Call, Client};
use crate::failure::{Failure, print, warn};
use crate::listing::show;

pub async fn info(client: &Client, args: InfoArgs) -> Result<u8, Failure> {
    let info: Info = client.fetch(Call::get(&["info"])).await?;
    print(show(args.format.as_ref(), &info, for_people)?)?;
    if args.format.is_none() {
        info.warnings.iter().for_each(warn);
    }
    Ok(0)
}

/// Builds the output as indented `key: value` lines.
#[derive(Default)]
struct Lines(String);

impl Lines {
    fn add(&mut self, level: usize, key: &str, value: impl Display) {
        let line = crate::table::escaped(&format!("{key}: {value}"));
        self.0.push_str(&format!("{:level$}{line}\n", ""));
    }

    /// Adds a line unless the value is empty.
    fn add_text(&mut self, level: usize, key: &str, value: &str) {
        if !value.is_empty() {
            self.add(level, key, value);
        }
    }
}

fn for_people(info: &Info) -> String {
    let mut lines = Lines::default();
    lines.0.push_str(&format!("Client:\n Version: {}\n\nServer:\n", env!("CARGO_PKG_VERSION")));

    lines.add(1, "Containers", info.containers);
    lines.add(2, "Running", info.containers_running);
    lines.add(2, "Created", info.containers_created);
    lines.add(2, "Stopped", info.containers_stopped);
    lines.add(1, "Networks", info.networks);
    for (driver, count) in &info.networks_by_driver {
        lines.add(2, driver, count);
    }
    lines.add(1, "Ports", format_args!("{} ({} down)", info.ports, info.ports_down));
    waiting(&mut lines, info);

    lines.add(1, "Server Version", &info.server_version);
    data_plane(&mut lines, info);
    cluster(&mut lines, &info.cluster);
    docker(&mut lines, &info.docker);
    limits(&mut lines, &info.limits);

    let features = info.kernel_features.iter();
    let features =
        features.map(|(name, is_there)| format!("{name} {}", if *is_there { "yes" } else { "no" }));
    lines.add(1, "Kernel Features", features.collect::<Vec<_>>().join(", "));

    lines.add(1, "Kernel Version", &info.kernel_version);
    lines.add(1, "CPUs", info.ncpu);
    lines.add(1, "Name", &info.name);
    lines.add(1, "Mode", &info.mode);
    lines.add(1, "Uptime", duration(i64::try_from(info.uptime_s).unwrap_or(i64::MAX)));
    lines.add(1, "Data Dir", &info.data_dir);
    lines.add(1, "Socket", &info.socket);
    lines.0
}

/// Lists the pending actions, with the reason and the time of the next retry.
fn waiting(lines: &mut Lines, info: &Info) {
    if info.waiting_count == 0 {
        return;
    }
    lines.add(1, "Waiting", info.waiting_count);
    for wait in &info.waiting {
        let next = match wait.next_attempt_s {
            Some(s) => format!("retrying in {s} s"),
            None => "retrying now".into(),
        };
        let key = [wait.container.as_str(), wait.wanted.as_str()].join(" ");
        lines.add(2, key.trim_start(), format_args!("{} ({next})", wait.reason));
    }
}

fn data_plane(lines: &mut Lines, info: &Info) {
    let plane = &info.data_plane;
    lines.0.push_str(" Data Plane:\n");
    lines.add(2, "Engine", format_args!("{} ({})", plane.engine, plane.engine_reason));
    if !plane.ports.is_empty() {
        lines.add(2, "Ports", format_args!("{} ({})", plane.ports, plane.ports_reason));
    }
    if !plane.gateway.is_empty() {
        lines.add(2, "Gateway", format_args!("{} ({})", plane.gateway, plane.gateway_reason));
    }

    lines.add(2, "Workers", plane.workers);
    lines.add(2, "MTU", plane.mtu);
    lines.add(2, "Underlay MTU", plane.underlay_mtu);
    lines.add_text(2, "VXLAN Address", &plane.vtep);
    lines.add(2, "VXLAN Port", plane.vxlan_port);
    let receiver = if plane.tunnels == "kernel" { "the kernel" } else { plane.tunnels.as_str() };
    lines.add_text(2, "VXLAN Received By", receiver);
    lines.add_text(2, "Offloads", &plane.offloads.join(" "));

    match plane.storm_limit {
        0 => lines.add(2, "Storm Limit", "none"),
        limit => lines.add(2, "Storm Limit", format_args!("{limit} frames/s")),
    }
    lines.add(
        2,
        "Forwarding Table",
        format_args!("{} of {} entries", plane.forwarding_entries, plane.forwarding_capacity),
    );
    lines.add(2, "Gateway Flows", plane.flows);
    lines.add_text(2, "Host Addresses Behind Gateways", &plane.host_addresses.join(" "));
}

fn cluster(lines: &mut Lines, cluster: &ClusterInfo) {
    lines.add(1, "Cluster", &cluster.state);
    lines.add_text(2, "ID", &cluster.id);
    lines.add_text(2, "Node ID", &cluster.node_id);
    lines.add_text(2, "Role", &cluster.role);
    if cluster.state == "member" {
        lines.add(2, "Leader", if cluster.leader.is_empty() { "none" } else { &cluster.leader });
        lines.add(2, "Quorum", if cluster.has_quorum { "yes" } else { "no" });
        lines.add(2, "Voters", cluster.voters);
        lines.add(2, "Learners", cluster.learners);
    }
    lines.add_text(2, "Reason", &cluster.reason);
}

fn docker(lines: &mut Lines, docker: &DockerInfo) {
    lines.add(1, "Docker Plugin", &docker.state);
    if docker.state != "off" {
        lines.add_text(2, "Socket", &docker.socket);
        lines.add(2, "Engine", &docker.engine);
        lines.add(2, "Networks", docker.networks);
        lines.add(2, "Endpoints", docker.endpoints);
    }
}

fn limits(lines: &mut Lines, limits: &LimitsInfo) {
    lines.0.push_str(" Limits:\n");
    lines.add(2, "Descriptors", format_args!("{} of {}", limits.descriptors, limits.descriptors_max));
    lines.add(2, "API Connections", format_args!("{} of {}", limits.connections, limits.connections_max));
    lines.add(2, "API Streams", format_args!("{} of {}", limits.streams, limits.streams_max));
    lines.add(2, "Refused", limits.refusals);
    lines.add(2, "Changes Waiting", limits.changes_waiting);
    lines.add(2, "Networks", format_args!("at most {}", limits.networks_max));
    lines.add(2, "Endpoints", format_args!("at most {}", limits.endpoints_max));
}

#[cfg(test)]
mod tests {
    use vswitch_proto::api::Waiting;

    use super::*;

    #[test]
    fn info_shows_only_parts_that_exist() {
        let mut info = Info {
            name: "lab-one".into(),
            containers: 3,
            containers_running: 2,
            networks_by_driver: [("bridge".into(), 2)].into(),
            kernel_features: [("io_uring".into(), true), ("tun".into(), false)].into(),
            ..Info::default()
        };
        info.data_plane.engine = "epoll".into();
        info.data_plane.engine_reason = "asked for".into();
        info.data_plane.host_addresses = vec!["192.0.2.1".into(), "2001:db8::1".into()];
        info.waiting_count = 1;
        info.waiting = vec![Waiting {
            wanted: "start".into(),
            container: "web".into(),
            reason: "no disk".into(),
            next_attempt_s: Some(4),
            ..Waiting::default()
        }];
        info.cluster.state = "alone".into();
        info.docker.state = "off".into();
        let text = for_people(&info);
        for line in [
            " Containers: 3\n  Running: 2\n",
            "  bridge: 2\n",
            " Waiting: 1\n  web start: no disk (retrying in 4 s)\n",
            "  Engine: epoll (asked for)\n",
            "  Storm Limit: none\n",
            "  Gateway Flows: 0\n  Host Addresses Behind Gateways: 192.0.2.1 2001:db8::1\n",
            " Cluster: alone\n Docker Plugin: off\n",
            " Kernel Features: io_uring yes, tun no\n",
            " Name: lab-one\n",
        ] {
            assert!(text.contains(line), "{line:?} is not in\n{text}");
        }
        info.cluster.state = "member".into();
        info.docker.state = "away".into();
        info.data_plane.storm_limit = 7;
        let text = for_people(&info);
        for line in
            ["  Leader: none\n  Quorum: no\n", " Docker Plugin: away\n  Engine: ", "Limit: 7 frames/s\n"]
        {
            assert!(text.contains(line), "{line:?} is not in\n{text}");
        }
    }
}
