//! Compares the ports of a vswitch network with those of a bridge when `daemon.json` sets their default address.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};

use vswitch_consensus::side_file::list;
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::outside::address;
use vswitch_tests::wait::wait_until;

use super::{Server, assert_blocked, assert_connects, listen, write_file};
use crate::full_disks::{fill_disk, free_space};

const LOOPBACK_ONLY: &str =
    r#"{"default-network-opts": {"bridge": {"com.docker.network.bridge.host_binding_ipv4": "127.0.0.1"}}}"#;

const SHARED: &str = "-d vswitch --ipam-driver=vswitch --subnet=10.5.0.0/24 -o vswitch.network=shared";

#[test]
fn ports_get_the_default_address_from_when_their_network_was_created() {
    let mut server = Server::with_docker_settings(LOOPBACK_ONLY);
    server.docker.sh(&format!("docker network create {SHARED} shared; docker network create project"));
    for network in ["project", "blue", "shared"] {
        assert_port(&server, network, "8000:80", false);
    }
    assert_port(&server, "blue", "0.0.0.0:8000:80", true);

    reboot_with(&mut server, "{}");
    server.docker.sh("docker network create -d vswitch open; docker network create open-project");
    for (network, is_public) in [("project", false), ("blue", false), ("open-project", true), ("open", true)]
    {
        assert_port(&server, network, "8000:80", is_public);
    }

    reboot_with(&mut server, LOOPBACK_ONLY);
    for network in ["open-project", "open"] {
        assert_port(&server, network, "8000:80", true);
    }
}

#[test]
fn a_network_is_recreated_on_a_full_disk_and_keeps_its_default_address() {
    let mut server = Server::without_networks(LOOPBACK_ONLY);
    assert_eq!(server.docker.term(), 0);
    server.docker.sh(&format!("mount -t tmpfs -o size=64m,mode=700 disk {DATA_DIR}"));
    server.docker.start();
    let create = ["network", "create", "-d", "vswitch", "blue"];
    server.docker.does(&create);

    fill_disk(&server.docker);
    server.docker.does(&["network", "rm", "blue"]);
    let id = server.docker.does(&create);
    let file = server.docker.path(DATA_DIR).join(list::DOCKER_HOST.name);
    let read = || fs::read_to_string(&file).unwrap();
    assert!(!read().contains(id.trim()));

    free_space(&server.docker);
    wait_until("the address is saved", read, |text| text.contains(id.trim()));
    reboot_with(&mut server, "{}");
    assert_port(&server, "blue", "8000:80", false);
}

fn reboot_with(server: &mut Server, settings: &str) {
    let docker = &mut server.docker;
    docker.stop_engine();
    docker.kill9();
    write_file(docker, "/etc/docker/daemon.json", settings);
    docker.start();
    docker.start_engine();
}

/// Publishes port 8000 with `mapping`, and checks who can reach it.
#[track_caller]
fn assert_port(server: &Server, network: &str, mapping: &str, is_public: bool) {
    let _web = listen(&server.start("web", &["--net", network, "-p", mapping]), 80);
    assert_connects(&server.host_netns(), (Ipv4Addr::LOCALHOST, 8000).into());

    let client = server.outside.netns();
    let [ipv4, ipv6] = address(0).map(|ip| SocketAddr::new(ip, 8000));
    if is_public {
        assert_connects(&client, ipv4);
    } else {
        assert_blocked(&client, ipv4);
        assert_blocked(&client, ipv6);
    }
    server.docker.removes_containers();
}
