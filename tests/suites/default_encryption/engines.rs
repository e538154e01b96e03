//! The default encryption of the networks that Docker, Podman and CNI runtimes create.

use std::net::{Ipv4Addr, UdpSocket};
use std::path::Path;

use vswitch_tests::cni::Pod;
use vswitch_tests::docker::Docker;
use vswitch_tests::netns::inside;
use vswitch_tests::podman::Podman;

use super::*;

/// Creates a cluster with public addresses whose second node runs on `host`. That node is returned separately.
fn public_pair(host: Host, arguments: &[&str]) -> (Cluster, Lab) {
    let mut cluster = founded_at("203.0.113.1", 1);
    cluster.connect(1, &host);
    host.sh("ip address add 203.0.113.2/24 dev u0");
    cluster.labs.push(Lab::with(host, &[&["--node-name=host1"], arguments].concat()));

    join(&cluster, 1, &["203.0.113.1"]).succeeded("the join");
    cluster.wait_until_settled();
    let lab = cluster.labs.pop().unwrap();
    (cluster, lab)
}

/// Checks that a datagram from a namespace in `blue` reaches the first machine, and is not readable on the cable.
fn assert_is_encrypted(cluster: &Cluster, netns: &Path) {
    let first = &cluster.labs[0];
    let networks = || first.ctl(&["network", "ls", "--format={{.Name}} {{.Encrypted}}"]).stdout;
    wait_until("the network is encrypted", networks, |networks| networks.contains("blue true"));

    let cable = Packet::open(&cluster.fabric().path("/proc/1/ns/net"), "port0");
    let from = inside(netns, || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))).unwrap();
    deliver(&from, &Endpoint::run(first, "receiver", "blue").udp(false), 200);
    assert!(!cable.drain().iter().any(|frame| holds(frame, MARKER)));
}

#[test]
fn a_network_of_docker_is_encrypted() {
    vswitch_needs::Need::Root.require();
    let (cluster, lab) = public_pair(Host::new(), &["--docker-plugin"]);
    let docker = Docker::beside(lab);
    let options = ["--ipam-driver=vswitch", "--subnet=10.5.0.0/24", "--opt=vswitch.network=blue"];
    docker.does(&[&["network", "create", "-d", "vswitch"], &options[..], &["blue"]].concat());
    docker.starts("web", &["--net=blue"]);

    assert_is_encrypted(&cluster, &docker.path(format!("/proc/{}/ns/net", docker.pid("web"))));
}

#[test]
fn a_network_of_podman_is_encrypted() {
    let Some(host) = Host::with_newer_podman() else { return };
    let (cluster, lab) = public_pair(host, &[]);
    let podman = Podman::beside(lab, true);
    podman.does(&["network", "create", "-d", "vswitch", "--opt=vswitch.network=blue", "blue"]);
    podman.serves("c", &["--network=blue"]);

    let pid = podman.does(&["inspect", "--format={{.State.Pid}}", "c"]);
    assert_is_encrypted(&cluster, &podman.path(format!("/proc/{pid}/ns/net")));
}

#[test]
fn a_network_of_a_cni_runtime_is_encrypted() {
    let (cluster, lab) = public_pair(Host::new(), &[]);
    let pod = Pod::new(&lab, "pod").with("name", "blue".into()).with("driver", "overlay".into());
    pod.does(&lab, "ADD");

    assert_is_encrypted(&cluster, &lab.path(&pod.netns));
}
