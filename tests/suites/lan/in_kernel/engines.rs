//! Networks with a parent interface, used through Docker, Podman and CNI.

use std::fs;

use serde_json::{Value, json};
use vswitch_tests::cni::Pod;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::docker::Docker;
use vswitch_tests::lan::{Lan, ROUTER};
use vswitch_tests::pages::{Page, root};
use vswitch_tests::podman::Podman;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Host, Lab};

use super::{RANGE, create, interfaces, wait_for_doctor};
use crate::docker::with_docker::options::{compose, composes};

/// Returns the Compose file from the manual.
pub fn compose_file() -> String {
    let page = fs::read_to_string(root().join("docs/lan.md")).unwrap();
    page.split("```").nth(1).unwrap().trim_start_matches("yaml").replace("eth0", "u0")
}

#[test]
fn containers_get_addresses_on_the_lan_with_docker() {
    let lan = Lan::new();
    let docker = Docker::beside(Lab::with(lan.plug(0), &["--docker-plugin", "--listen=10.8.0.1:7946"]));
    let before = interfaces(&docker, "u0");
    let dhcp = ["--ipam-driver=null", "-o", "parent=u0", "-o", "vswitch.dhcp=on"];
    let range = [RANGE[0], RANGE[1], "--gateway=10.8.0.254", "-o", "parent=u0"];
    let shared = [
        RANGE[0],
        "--ipam-driver=vswitch",
        "--ipam-opt=vswitch.network=shared",
        "-o",
        "vswitch.network=shared",
    ];
    for (arguments, prefix) in [(&dhcp[..], "10.8.0.1"), (&range, "10.8.0.19"), (&shared, "10.8.0.1")] {
        if arguments == shared {
            create(&docker, &["--scope=swarm", "-o", "parent=u0", "shared"]);
        }
        docker.does(&[&["network", "create", "-d", "vswitch"], arguments, &["lan"]].concat());
        if arguments == range {
            // Docker does not learn this container's address, so it comes from the end of the subnet.
            let id = docker.does(&["network", "inspect", "-f", "{{.Id}}", "lan"]);
            docker.run_idle("own", &["--net", &id[..12]]);
            assert_says(&docker.exec_ok("own", &["ip", "address"]), &["10.8.0.253/24"]);
            docker.ok(&["rm", "-f", "own"]);
        }
        docker.starts("web", &["--net=lan", "-p", "8080:80"]);
        let address = docker.says("{{.NetworkSettings.Networks.lan.IPAddress}}", "web");
        assert!(address.starts_with(prefix), "{address}");
        docker.assert_pings("web", &ROUTER.to_string());
        docker.sh(&format!("busybox ping -c 1 -W 60 {address}"));
        lan.wait_for_lease(&["web", &address], arguments != range);
        assert_eq!(docker.sh("ss -Hltn sport 8080"), "", "as with macvlan, -p has no effect");
        docker.does(&["rm", "-f", "web"]);
        docker.does(&["network", "rm", "lan"]);
    }
    docker.ok_again(&["network", "rm", "shared"]);

    composes(&docker, &compose_file());
    lan.wait_for_lease(&["02:00:00:00:08:01"], true);
    compose(&docker, "down -t 0");
    wait_until("the parent is restored", || interfaces(&docker, "u0"), |now| *now == before);
}

#[test]
fn the_lans_names_are_left_to_its_dns_server_with_docker() {
    let mut lan = Lan::new();
    lan.serve_with("10.8.0.100,10.8.0.149", &["--host-record=nas.home.arpa,10.8.0.7"]);
    let docker = Docker::beside(Lab::with(lan.plug(0), &["--docker-plugin"]));
    docker.sh("docker network create -d vswitch --ipam-driver null -o parent=u0 -o vswitch.dhcp=on home
               docker network create -d vswitch --subnet 10.5.0.0/24 back");
    let dns = format!("--dns={ROUTER}");
    docker.starts("web", &["--net=home", &dns]);
    let network = format!("--net={}", &docker.says("{{.Id}}", "home")[..12]);
    docker.run_idle("own", &[&network, &dns]);
    let own = docker.port("own").ipv4.unwrap().to_string();
    let pid = docker.pid("web");
    let look_up = |name: &str| docker.run_beside(pid, &["nslookup", name]).stdout;
    wait_until("vswitchd answers for its container", || look_up("own"), |found| found.contains(&own));

    assert_says(&look_up(&own), &["name = own."]);
    assert_says(&look_up("10.8.0.7"), &["nas.home.arpa"]);
    for name in ["host.docker.internal", "host.vswitch.internal"] {
        let found = look_up(name);
        assert!(!found.contains(&ROUTER.to_string()), "{found}");
    }
    docker.does(&["network", "connect", "back", "web"]);
    assert_says(&look_up("host.docker.internal"), &["10.5.0.1"]);

    // The gateway of another network answers in the same way.
    docker.ok(&["network", "create", "--subnet=10.6.0.0/24", "front"]);
    docker.ok(&["network", "connect", "front", "own"]);
    let through_gateway = |name| docker.exec("own", &["busybox", "nslookup", name, "10.6.0.1"]).stdout;
    assert_says(&through_gateway("10.8.0.7"), &["nas.home.arpa"]);
    assert_says(&through_gateway("10.6.0.99"), &["NXDOMAIN"]);
}

/// Starts the current Docker on the LAN, with the network `home` from the manual.
fn newer_docker(lan: &Lan) -> Docker {
    let host = Host::with_newer_docker();
    lan.cluster.connect(0, &host);
    host.sh(&format!("ip route add default via {ROUTER}"));
    let docker = Docker::beside(Lab::with(host, &["--docker-plugin"]));
    composes(&docker, &compose_file());
    docker
}

fn wait_for_published_port(host: &Host) {
    let fetch = || host.run(&["curl", "-m", "5", "http://127.0.0.1:8080/"]);
    wait_until("the published port answers", fetch, |page| page.code == 0);
}

#[test]
fn a_container_on_the_lan_publishes_ports_on_a_bridge_with_docker() {
    let lan = Lan::new();
    let docker = newer_docker(&lan);
    // The first name in alphabetical order gets the default route.
    docker.sh("docker network create back; docker network create proxy
               docker run -d --name web --net home --net back -p 8080:80 busybox httpd -f");
    wait_for_published_port(&docker);
    docker.sh("docker network connect proxy web; docker network disconnect home web; docker network disconnect back web
               docker network connect home web");
    assert_says(&docker.within("web", &["ip", "route"]), &[&format!("default via {ROUTER}")]);
    docker.sh("docker network connect back web; docker restart -t 0 web");
    wait_for_published_port(&docker);
}

#[test]
fn the_manuals_settings_enable_slaac_with_docker() {
    let lan = Lan::new();
    let docker = newer_docker(&lan);
    let page = Page::read(&fs::read_to_string(root().join("docs/lan.md")).unwrap());
    let code = |part: &str| &page.code.iter().find(|code| code.text.contains(part)).unwrap().text;
    let settings = code("disable_ipv6");
    let flags = match docker.version() {
        ..27 => {
            format!("--net home --sysctl {}", settings.replace(',', " --sysctl ").replace("IFNAME", "eth0"))
        }
        _ => code("OPTION=VALUE").replace("OPTION", code("endpoint.sysctls")).replace("VALUE", settings),
    };
    docker.sh(&format!("docker run -itd --name matter {flags} busybox"));
    docker.wait_for_ping("matter", "fd08::fe");
    assert_eq!(
        docker.within("matter", &["sysctl", "-n", "net.ipv6.conf.eth0.accept_ra_rt_info_max_plen"]),
        "64"
    );
}

#[test]
fn only_an_exited_container_loses_its_addresses_with_docker() {
    let lan = Lan::new();
    let mut docker = Docker::beside(Lab::with(lan.plug(0), &["--docker-plugin", "--docker-grace-s=600"]));
    // After it was killed, Docker 20.10 restarts only containers with the policy `always`.
    composes(&docker, &compose_file().replace("unless-stopped", "always\n    stop_signal: SIGKILL"));
    let web = docker.does(&["ps", "--format={{.Names}}"]);
    let fixed = "--net=name=home,driver-opt=vswitch.ip=10.8.0.53";
    docker.starts("fixed", &[fixed, "--restart=always"]);
    let interface = || docker.within(&web, &["ip", "-4", "-o", "address", "show", "eth0"]);
    let before = interface();

    let run =
        "cd /tmp/project; if docker compose version; then docker compose $0; else docker-compose $0; fi";
    let refused = docker.run(&["sh", "-c", run, "run -T web true"]);
    assert_ne!(refused.code, 0, "{refused:?}");
    assert_says(&refused.stderr, &["MAC address 02:00:00:00:08:01 is already in use"]);
    let leased =
        fixed.replace("10.8.0.53", &docker.says("{{.NetworkSettings.Networks.home.IPAddress}}", &web));
    for flags in [&["--net=home", "--mac-address=02:00:00:00:08:01"][..], &[fixed], &[&leased]] {
        assert_says(&docker.refuses(&[&["run", "--rm"], flags, &["busybox", "true"]].concat()), &["already"]);
    }
    assert_eq!(interface(), before);
    docker.assert_pings(&web, "10.8.0.53");

    // An engine that was killed creates new endpoints without deleting the old ones.
    let started = [web.as_str(), "fixed"].map(|name| (name, docker.started(name)));
    docker.kill9_engine();
    docker.start_engine();
    for (name, before) in started {
        docker.wait_for_restart(name, &before);
        docker.assert_pings(name, &ROUTER.to_string());
    }
}

#[test]
fn a_pod_gets_a_dhcp_address_through_cni() {
    let mut lan = Lan::new();
    lan.add_host(&[]);
    let lab = lan.host(0);
    let pod = Pod::new(lab, "pod").with("subnet", Value::Null).with("driver", json!("macvlan"));
    let pod = pod.with("options", json!({ "parent": "u0" }));
    let result = pod.does(lab, "ADD");
    let address = result["ips"][0]["address"].as_str().unwrap().trim_end_matches("/24");
    assert_eq!(result["ips"][0]["gateway"], json!(ROUTER));
    lan.wait_for_lease(&[address], true);
    let twin = Pod { config: pod.config.clone(), ..Pod::new(lab, "twin") };
    for same in
        [json!({"mac": result["interfaces"][0]["mac"]}), json!({"ips": [result["ips"][0]["address"]]})]
    {
        let twin = twin.with("runtimeConfig", same);
        assert_says(&twin.call(lab, "ADD").stdout, &["already"]);
        twin.does(lab, "DEL");
    }
    pod.run(lab, &format!("busybox ping -c 1 -W 60 {ROUTER}"));
    pod.does(lab, "DEL");
    assert_eq!(pod.does(lab, "ADD")["ips"], result["ips"]);

    // Only the latest 16 leases of removed pods are left to expire.
    pod.does(lab, "DEL");
    for n in 0..16 {
        lan.wait_for_lease(&[address], true);
        let other =
            Pod::new(lab, &format!("pod{n}")).with("subnet", Value::Null).with("driver", json!("macvlan"));
        let other = other.with("options", json!({ "parent": "u0" }));
        other.does(lab, "ADD");
        lan.wait_for_lease(&[&lab.names().concat()], true);
        other.does(lab, "DEL");
    }
    lan.wait_for_lease(&[address], false);

    // The pod's runtime would not learn of a new address.
    pod.does(lab, "ADD");
    lan.cluster.labs[0].kill9();
    lan.serve("10.8.0.160,10.8.0.160");
    lan.cluster.labs[0].start();
    wait_for_doctor(lan.host(0), &["now assigns 10.8.0.160", "restart it"], true);
}

#[test]
fn a_container_gets_a_dhcp_address_with_podman() {
    let Some(host) = Host::with_newer_podman() else { return };
    let mut lan = Lan::new();
    lan.cluster.connect(0, &host);
    host.sh(&format!("ip route add default via {ROUTER}"));
    let podman = Podman::beside(Lab::with(host, &[]), true);
    podman.does(&["network", "create", "-d", "vswitch", "-o", "parent=u0", "lan"]);
    podman.serves("web", &["--network=lan", "-p", "8080:80"]);
    lan.wait_for_lease(&["web"], true);
    for (flag, field) in [("--mac-address", "MacAddress"), ("--ip", "IPAddress")] {
        let same =
            podman.does(&["inspect", "-f", &format!("{{{{.NetworkSettings.Networks.lan.{field}}}}}"), "web"]);
        assert_says(
            &podman.run_container(&["--network=lan", flag, same.trim()], "true").stderr,
            &["already"],
        );
    }
    podman.within("web", &["ping", "-c", "1", "-W", "60", &ROUTER.to_string()]);
    let address = || podman.does(&["inspect", "-f", "{{.NetworkSettings.Networks.lan.IPAddress}}", "web"]);
    let before = address();
    lan.stop_server();
    podman.does(&["restart", "-t", "0", "web"]);
    assert_eq!(address(), before);
    podman.creates_network("back", "10.6.0.0/24");
    podman.does(&["network", "connect", "back", "web"]);
    wait_for_published_port(&podman);
}
