//! Docker containers through a power cut, after which the router starts more slowly than the host.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::thread::sleep;
use std::time::{Duration, Instant};

use vswitch_tests::dhcp::{self, Program, Server};
use vswitch_tests::docker::Docker;
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::lan::{Lan, ROUTER, exchange, netns};
use vswitch_tests::{Host, Lab};

use super::engines::compose_file;
use super::wait_for_doctor;
use crate::docker::with_docker::options::{compose, composes};

const ROUTER_BOOT_TIME: Duration = Duration::from_secs(60);

/// Starts vswitchd and Docker on a machine with a new boot ID.
fn boot(lan: &Lan, index: usize, host: Host, has_carrier: bool) -> Docker {
    lan.cluster.connect(index, &host);
    host.sh(&format!(
        "ip route add default via {ROUTER}
         cat /proc/sys/kernel/random/uuid >/run/boot_id; mount --bind /run/boot_id /proc/sys/kernel/random/boot_id"
    ));
    lan.cluster.set_cable(index, has_carrier);
    Docker::beside(Lab::with(host, &["--docker-plugin", "--node-name=home"]))
}

fn addresses(docker: &Docker, containers: &[&str]) -> Vec<String> {
    let address = |container: &&str| {
        docker.wait_for_restart(container, "");
        docker.says("{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}", container)
    };
    containers.iter().map(address).collect()
}

fn containers_return_before_the_router(new_host: fn() -> Option<Host>, has_carrier: bool) {
    let Some(host) = new_host().filter(|_| dhcp::is_available()) else { return };
    let mut lan = Lan::new();
    lan.stop_server();
    let _keeps_bridge_up = lan.plug(5);
    let mut docker = boot(&lan, 0, host, true);
    let server = Server::start(lan.router(), Program::Kea, 100);
    composes(&docker, &compose_file());
    compose(&docker, "down -t 0");
    compose(&docker, "up -d");
    let web = docker.does(&["ps", "-q"]);
    let mac = docker.says("{{range .NetworkSettings.Networks}}{{.MacAddress}}{{end}}", &web);
    assert_eq!(mac, "02:00:00:00:08:01");
    docker.starts("dns", &["--restart=always", "--net=home", "--expose=53/udp"]);
    docker.starts("plain", &["--restart=always", "--net=home"]);
    docker.starts("fixed", &["--restart=always", "--net=name=home,driver-opt=vswitch.ip=10.8.0.53"]);
    let containers = [&web, "dns", "plain", "fixed"];
    let before = addresses(&docker, &containers);
    assert_eq!(before[3], "10.8.0.53");
    let taken = docker.refuses(&[
        "run",
        "--rm",
        "--net=name=home,driver-opt=vswitch.ip=10.8.0.53",
        "busybox",
        "true",
    ]);
    assert!(taken.contains("already has the address 10.8.0.53"), "{taken}");
    docker.does(&[&["restart", "-t", "0"], &containers[..]].concat());
    assert_eq!(addresses(&docker, &containers), before, "after docker restart");

    // The open directory keeps the machine's /tmp, which holds the data of both daemons.
    let disk = File::open(docker.path("/tmp")).unwrap();
    docker.cut_power();
    let cut_at = Instant::now();
    drop((docker, server));
    let host = new_host().unwrap();
    let files = format!("/proc/{}/fd/{}", std::process::id(), disk.as_raw_fd());
    Host::real().sh(&format!("cp -a {files}/docker {files}/vswitch {}", host.path("/tmp").display()));
    let docker = boot(&lan, 1, host, has_carrier);
    assert_eq!(addresses(&docker, &containers), before, "before the router is back");
    wait_for_doctor(&docker, &[if has_carrier { "no DHCP server answered" } else { "no carrier" }], true);

    sleep(ROUTER_BOOT_TIME.saturating_sub(cut_at.elapsed()));
    let server = Server::start(lan.router(), Program::Kea, 100);
    lan.cluster.set_cable(1, true);
    before[..3].iter().for_each(|address| drop(server.wait_for_lease(|| address.clone())));
    wait_for_doctor(&docker, &["DHCP"], false);
    let container = docker.path(format!("/proc/{}/ns/net", docker.pid(&web)));
    exchange(&netns(lan.router()), &container, before[0].parse().unwrap());
    assert_eq!(addresses(&docker, &containers), before);

    docker.starts("twin", &["--net=home"]);
    wait_for_doctor(&docker, &["plain and twin may swap their addresses", "mac_address"], true);
}

#[test]
fn containers_return_to_their_addresses_before_the_router_with_docker() {
    containers_return_before_the_router(|| Some(Host::new()), false);
}

#[test]
fn containers_return_to_their_addresses_before_the_router_with_docker_newer() {
    containers_return_before_the_router(|| Some(Host::with_newer_docker()), true);
}

/// Restarts vswitchd beside a running container, with the boot ID of an earlier boot in its files, as after a restore from a backup.
fn a_stale_boot_id_is_not_a_power_cut(lan: &Lan, mut docker: Docker) {
    docker.sh("docker network create -d vswitch --ipam-driver null -o parent=u0 -o vswitch.dhcp=on home");
    docker.starts("web", &["--net=home"]);
    let interfaces = |docker: &Docker| docker.within("web", &["ip", "-4", "-o", "address"]);
    let before = interfaces(&docker);
    let address = docker.says("{{.NetworkSettings.Networks.home.IPAddress}}", "web");
    assert_eq!(docker.term(), 0);
    docker.sh(&format!(
        r#"cd {DATA_DIR}; sed -i 's/"boot_id":"[0-9a-f]*"/"boot_id":"0a"/' dhcp-leases.json; grep '"0a"' dhcp-leases.json"#
    ));
    docker.start();
    assert_eq!(interfaces(&docker), before);
    let container = docker.path(format!("/proc/{}/ns/net", docker.pid("web")));
    exchange(&netns(lan.router()), &container, address.parse().unwrap());
}

#[test]
fn a_running_container_survives_a_stale_boot_id_with_docker() {
    let lan = Lan::new();
    a_stale_boot_id_is_not_a_power_cut(&lan, Docker::beside(Lab::with(lan.plug(0), &["--docker-plugin"])));
}

#[test]
fn a_container_in_a_hidden_namespace_survives_a_stale_boot_id_with_docker() {
    let lan = Lan::new();
    let docker = Docker::with_own_mounts(&[]);
    lan.cluster.connect(0, &docker);
    a_stale_boot_id_is_not_a_power_cut(&lan, docker);
}
