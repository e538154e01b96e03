//! Options of `docker network create`, `docker run` and `docker compose` that users rely on.

use super::*;

#[test]
fn each_option_has_its_effect() {
    let docker = Docker::new();
    tell_engine(&docker, addresses_and_mtu_are_what_was_asked_for);
    tell_engine(&docker, a_mac_address_is_that_of_one_container);
    tell_engine(&docker, an_interface_has_its_offloads_and_no_queue_of_the_kernels);
    tell_engine(&docker, a_range_of_ports_is_accepted);
    tell_engine(&docker, an_internal_network_has_no_way_out);
    tell_engine(&docker, networks_may_have_no_addresses);
    tell_engine(&docker, port_security_is_an_option_of_the_driver);
    tell_engine(&docker, ipv6_beside_ipv4);
    tell_engine(&docker, a_guest_takes_no_address_of_the_engines);
}

#[test]
fn containers_pause_networks_have_limits_and_subnets_are_free_again() {
    let docker = Docker::new();
    tell_engine(&docker, a_container_pauses_stops_and_starts);
    tell_engine(&docker, limits_routes_and_isolation_are_options_of_the_driver);
    tell_engine(&docker, a_compose_file_names_the_driver);
    tell_engine(&docker, pools::a_subnet_is_free_as_soon_as_its_network_is_gone);
}

fn addresses_and_mtu_are_what_was_asked_for(docker: &Docker) {
    for (network, driver) in [("net", "default"), ("own", "vswitch")] {
        let octet = if network == "net" { 7 } else { 8 };
        let subnet = |rest: &str| format!("10.{octet}.0.{rest}");
        docker.does(&[
            "network",
            "create",
            "--driver=vswitch",
            &format!("--ipam-driver={driver}"),
            &format!("--subnet={}", subnet("0/24")),
            &format!("--gateway={}", subnet("254")),
            &format!("--ip-range={}", subnet("128/28")),
            &format!("--aux-address=router={}", subnet("129")),
            "--opt=com.docker.network.driver.mtu=1400",
            network,
        ]);
        let options = [
            format!("--net={network}"),
            format!("--ip={}", subnet("9")),
            "--mac-address=02:11:22:33:44:55".into(),
        ];
        docker.starts(&format!("{network}1"), &options.each_ref().map(String::as_str));
        docker.starts(&format!("{network}2"), &[&format!("--net={network}")]);
        let ifconfig = docker.within(&format!("{network}1"), &["ifconfig", "eth0"]);
        assert_says(
            &ifconfig,
            &["HWaddr 02:11:22:33:44:55", &format!("inet addr:{} ", subnet("9")), "MTU:1400"],
        );
        let format = "{{range .NetworkSettings.Networks}}{{.IPAddress}} {{.Gateway}}{{end}}";
        let second = docker.says(format, &format!("{network}2"));
        let (address, gateway) = second.split_once(' ').expect("two addresses");
        let last: u8 = address.rsplit('.').next().and_then(|n| n.parse().ok()).expect("an address");
        assert!((128..144).contains(&last) && last != 129, "{address}");
        assert_eq!(gateway, subnet("254"));
        docker.assert_pings(&format!("{network}1"), &format!("{network}2"));
        docker.assert_pings(&format!("{network}2"), &subnet("254"));
    }
    assert!(
        docker.refuses(&["run", "--rm", "--net=net", "--ip=10.7.0.9", "busybox", "true"]).contains("in use")
    );
}

fn networks_may_have_no_addresses(docker: &Docker) {
    let create = ["network", "create", "-d", "vswitch"];
    let refused = docker.refuses(&[&create[..], &["-o", "vswitch.wire=on", "r1-r2"]].concat());
    assert_says(&refused, &["a wire has no addresses: add --ipam-driver null"]);
    let create = [&create[..], &["--ipam-driver=null"]].concat();
    docker.does(&[&create[..], &["lan"]].concat());
    docker.does(&[&create[..], &["-o", "vswitch.wire=on", "r1-r2"]].concat());
    for (container, last) in [("r1", 1), ("r2", 2)] {
        docker.starts(container, &["--net=lan", "--cap-add=NET_ADMIN"]);
        docker.does(&["network", "connect", "r1-r2", container]);
        for (interface, third) in [("eth0", 7), ("eth1", 8)] {
            let address = format!("10.{third}.0.{last}/24");
            docker.within(container, &["ip", "addr", "add", &address, "dev", interface]);
        }
    }
    docker.assert_pings("r1", "10.7.0.2");
    docker.assert_pings("r1", "10.8.0.2");
    let third = docker.refuses(&["run", "--rm", "--net=r1-r2", "busybox", "true"]);
    assert_says(&third, &["is a wire, and both of its ends are in use"]);
}

fn a_mac_address_is_that_of_one_container(docker: &Docker) {
    docker.does(&["network", "create", "-d", "vswitch", "--ipam-driver=vswitch", "net"]);
    let mac = "--mac-address=02:11:22:33:44:55";
    docker.starts("c1", &["--net=net", mac]);
    docker.starts("c3", &["--net=net"]);
    assert_says(
        &docker.refuses(&["run", "--rm", "--net=net", mac, "busybox", "true"]),
        &["MAC address 02:11:22:33:44:55 already has "],
    );
    docker.assert_pings("c1", "c3");
    docker.does(&["restart", "--time=0", "c1"]);
    docker.assert_pings("c1", "c3");
}

fn an_interface_has_its_offloads_and_no_queue_of_the_kernels(docker: &Docker) {
    docker.does(&["network", "create", "-d", "vswitch", "--subnet=10.7.0.0/24", "net"]);
    docker.does(&["network", "create", "-d", "vswitch", "other"]);
    docker.starts("c1", &["--net=net"]);
    docker.does(&["network", "connect", "other", "c1"]);
    let sandbox = docker.says("{{.NetworkSettings.SandboxKey}}", "c1");
    let inside = |command: &str| docker.sh(&format!("nsenter --net={sandbox} {command}"));
    for interface in ["eth0", "eth1"] {
        let features = inside(&format!("ethtool -k {interface}"));
        assert_says(
            &features,
            &["tx-checksumming: on", "scatter-gather: on", "tcp-segmentation-offload: on"],
        );
        let link = || inside(&format!("ip -o link show dev {interface}"));
        wait_until("it has no queue", link, |link| {
            link.contains(" qdisc noqueue ") && link.contains("qlen 10000")
        });
    }
    docker.does(&["restart", "--time=0", "c1"]);
    docker.assert_pings("c1", "10.7.0.1");
}

fn a_range_of_ports_is_accepted(docker: &Docker) {
    docker.does(&["network", "create", "-d", "vswitch", "--subnet=10.7.0.0/24", "net"]);
    assert_says(
        &docker.refuses(&["run", "--rm", "--net=net", "--publish=20000-44999:20000-44999", "busybox"]),
        &["more than 2048 published ports"],
    );
    docker.starts("c1", &["--net=net", "--publish=20000-20499:20000-20499"]);
    docker.assert_pings("c1", "10.7.0.1");
}

fn a_container_pauses_stops_and_starts(docker: &Docker) {
    docker.does(&["network", "create", "-d", "vswitch", "--subnet=10.7.0.0/24", "net"]);
    containers_that_pause_and_stop_come_back(docker, "net", "10.7.0.99");
}

/// Pauses, stops and restarts containers in `network`. The address `fixed` must be free.
pub fn containers_that_pause_and_stop_come_back(docker: &Docker, network: &str, fixed: &str) {
    let (net, ip) = (format!("--net={network}"), format!("--ip={fixed}"));
    docker.starts("s1", &[&net]);
    docker.starts("s2", &[&net, &ip, "--network-alias=second"]);
    docker.does(&["pause", "s2"]);
    docker.does(&["unpause", "s2"]);
    docker.assert_pings("s1", "s2");
    for command in [&["stop", "-t", "0", "s2"][..], &["kill", "s2"]] {
        docker.does(command);
        docker.assert_pings_in_vain("s1", fixed);
        docker.does(&["start", "s2"]);
        docker.assert_pings("s1", fixed);
        docker.assert_pings("s2", "s1");
        docker.assert_pings("s1", "second");
    }
    assert!(docker.members(network).iter().any(|member| member.starts_with(&format!("s2 {fixed}/24 "))));

    // A container without a fixed address may get another one, which its name resolves to.
    docker.does(&["stop", "-t", "0", "s1"]);
    docker.starts("s3", &[&net]);
    docker.does(&["start", "s1"]);
    docker.assert_pings("s2", "s1");
    docker.assert_pings("s3", "s1");

    // A container can be connected before it runs.
    docker.does(&["create", "--name=s4", "-it", "busybox"]);
    docker.does(&["network", "connect", network, "s4"]);
    docker.does(&["start", "s4"]);
    docker.assert_pings("s4", "s1");
    docker.assert_pings("s1", "s4");
    eventually("all are shown under their names", || {
        let shown = docker.inspect_network(network);
        let mut names: Vec<&str> = shown.containers.values().map(|c| c.name.as_str()).collect();
        names.retain(|name| name.starts_with('s'));
        names.sort_unstable();
        ensure!(names == ["s1", "s2", "s3", "s4"], "{names:?}");
        Ok(())
    });
    docker.does(&["rm", "-f", "s1", "s2", "s3", "s4"]);
}

fn an_internal_network_has_no_way_out(docker: &Docker) {
    docker.does(&["network", "create", "-d", "vswitch", "--subnet=10.7.0.0/24", "net"]);
    docker.does(&["network", "create", "-d", "vswitch", "--internal", "inner"]);
    docker.starts("outer1", &["--net=net"]);
    docker.starts("inner1", &["--net=inner"]);
    assert!(docker.within("outer1", &["ip", "route"]).contains("default via 10.7.0.1"));
    let routes = docker.within("inner1", &["ip", "route"]);
    assert!(!routes.contains("default"), "{routes}");
    for container in ["outer1", "inner1"] {
        let links = docker.within(container, &["ip", "-o", "link"]);
        assert_eq!(links.lines().count(), 2, "lo and eth0, and nothing of the engine's, in {links}");
    }
}

fn port_security_is_an_option_of_the_driver(docker: &Docker) {
    assert_says(
        &docker.refuses(&["network", "create", "-d", "vswitch", "-o", "vswitch.port-security=on", "net"]),
        &["give 'registered' (the default), 'strict' or 'off'"],
    );
    for (network, option) in [("free", "vswitch.servers=dhcp"), ("bound", "vswitch.port-security=strict")] {
        docker.does(&["network", "create", "-d", "vswitch", "--subnet=10.7.0.0/24", "-o", option, "net"]);
        docker.starts("c1", &["--net=net", "--cap-add=NET_ADMIN"]);
        docker.starts("c2", &["--net=net"]);
        docker.assert_pings("c1", "c2");
        docker.within("c1", &["ip", "address", "add", "10.7.0.77/24", "dev", "eth0"]);
        if network == "free" {
            docker.wait_for_ping("c2", "10.7.0.77");
        } else {
            docker.assert_pings_in_vain("c2", "10.7.0.77");
        }
        docker.does(&["rm", "-f", "c1", "c2"]);
        docker.does(&["network", "rm", "net"]);
    }
}

fn limits_routes_and_isolation_are_options_of_the_driver(docker: &Docker) {
    let create = |options: &[&str]| docker.does(&[&["network", "create", "-d", "vswitch"], options].concat());
    let route = "vswitch.route=10.9.0.0/16=10.7.0.7";
    create(&["--subnet=10.7.0.0/24", "-o", route, "-o", "vswitch.rate=50mbit", "net"]);
    create(&["other"]);
    create(&["-o", "com.docker.network.bridge.enable_icc=false", "apart"]);
    docker.starts("c1", &["--net=net"]);
    assert!(docker.within("c1", &["ip", "route"]).contains("10.9.0.0/16 via 10.7.0.7"));
    assert_says(
        &docker.refuses(&["network", "connect", "--driver-opt=vswitch.rat=5mbit", "other", "c1"]),
        &["unknown endpoint option vswitch.rat"],
    );
    docker.does(&["network", "connect", "--driver-opt=vswitch.rate=5mbit", "other", "c1"]);
    let mut rates: Vec<String> =
        docker.ok(&["port", "ls", "--format={{.rate}}"]).lines().map(String::from).collect();
    rates.sort();
    assert_eq!(rates, ["50mbit", "5mbit"]);
    docker.ok_again(&["inspect", "c1"]);
    assert!(docker.fails(&["port", "add", "c1", "80"], 4).contains("docker run --publish"));

    for name in ["i1", "i2"] {
        docker.starts(name, &["--net=apart"]);
    }
    let address = docker.says("{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}", "i2");
    docker.assert_pings_in_vain("i1", &address);
    docker.assert_pings("i1", &docker.says("{{range .NetworkSettings.Networks}}{{.Gateway}}{{end}}", "i2"));
}

fn ipv6_beside_ipv4(docker: &Docker) {
    docker.does(&["network", "create", "-d", "vswitch", "--ipv6", "--subnet=fd07::/64", "six"]);
    docker.does(&["network", "create", "-d", "vswitch", "--ipv6", "--ipam-driver=vswitch", "own"]);
    for network in ["six", "own"] {
        let (one, two) = (format!("{network}1"), format!("{network}2"));
        docker.starts(&one, &[&format!("--net={network}")]);
        docker.starts(&two, &[&format!("--net={network}")]);
        let format = "{{range .NetworkSettings.Networks}}{{.GlobalIPv6Address}} {{.IPv6Gateway}}{{end}}";
        let said = docker.says(format, &two);
        let (address, gateway) = said.split_once(' ').expect("two addresses");
        for target in [address, gateway] {
            docker.assert_pings(&one, target);
        }
    }
    docker.starts("fixed", &["--net=six", "--ip6=fd07::77"]);
    assert!(docker.within("fixed", &["ip", "-6", "address"]).contains("fd07::77/64"));
}

fn a_guest_takes_no_address_of_the_engines(docker: &Docker) {
    for ipam in ["default", "vswitch"] {
        docker.does(&["network", "create", "-d", "vswitch", "--ipam-driver", ipam, "net"]);
        docker.ok_again(&["network", "inspect", "net"]);
        docker.starts("c1", &["--net=net"]);
        docker.run_idle("guest", &["--net=net"]);
        docker.starts("c2", &["--net=net"]);
        docker.starts("c3", &["--net=net"]);
        for container in ["c1", "c2", "c3"] {
            docker.wait_for_ping(container, "guest");
        }
        docker.assert_pings("c1", "c2");
        docker.assert_pings("c3", "c1");
        docker.ok(&["rm", "-f", "guest"]);
        docker.removes_all("net");
    }
}

#[test]
fn containers_of_docker_are_shown_beside_others() {
    let docker = Docker::new();
    docker.does(&["network", "create", "-d", "vswitch", "blue"]);
    docker.does(&["network", "create", "-d", "vswitch", "red"]);
    let id = docker.starts("web", &["--net=blue", "--network-alias=front"]);
    docker.does(&["network", "connect", "red", "web"]);
    docker.run_idle("lab", &["--net=bridge"]);
    eventually("the names are known", || {
        let rows = docker.ok(&["ps", "--no-trunc", "--format={{.ID}} {{.Names}} {{.Networks}}"]);
        let mut rows: Vec<&str> = rows.lines().filter(|row| !row.contains("lab")).collect();
        rows.sort_unstable();
        ensure!(rows.len() == 1 && rows[0].starts_with(&format!("{id} web ")), "{rows:?}");
        ensure!(rows[0].contains("blue") && rows[0].contains("red"), "{rows:?}");
        Ok(())
    });
    let network = docker.inspect_network("blue");
    let member = &network.containers[&id];
    assert_eq!((member.name.as_str(), member.ipv4_address.as_str()), ("web", "172.18.0.2/16"));
    let ports = docker.ok(&["port", "ls"]);
    assert!(ports.lines().any(|row| row.contains("web") && row.contains("blue")), "{ports}");
    let shown = docker.inspect(&id[..12]);
    assert_eq!(
        (shown.name.as_str(), shown.kind.as_str(), shown.network_settings.networks.len()),
        ("/web", "docker", 2)
    );
    assert_eq!(shown.network_settings.networks["blue"].aliases[0], "front");
    // vswitchctl refuses to change objects that Docker owns, and points to the docker command.
    for (command, part) in [
        (&["network", "rm", "blue"][..], "docker network rm"),
        (&["stop", "web"], "use docker"),
        (&["rm", "web"], "use docker"),
        (&["network", "disconnect", "blue", "web"], "use docker"),
    ] {
        let output = docker.ctl(command);
        assert!(output.code != 0 && output.stderr.contains(part), "{command:?}: {output:?}");
    }
    docker.ok(&["network", "prune", "--force"]);
    assert_eq!(docker.inspect_network("red").name, "red");
    // A container of the lab runner can join the same network.
    docker.run_idle("guest", &["--net=blue"]);
    docker.assert_reaches("guest", "web");
    docker.assert_reaches("guest", "front.blue");
    docker.wait_for_ping("web", "guest");
    docker.does(&["rename", "web", "site"]);
    let names = || docker.ok(&["ps", "--format={{.Names}}"]);
    wait_until("the new name is known", names, |names| names.lines().any(|name| name == "site"));
    docker_removes_a_network_of_others(&docker);
}

/// Removes a network with docker while a container of the lab runner, unknown to Docker, is connected.
fn docker_removes_a_network_of_others(docker: &Docker) {
    let events = vswitch_tests::http::Request::new("GET", "/v1/events").events(&docker.socket());
    let mut events = events.expect("there are events");
    docker.does(&["rm", "-f", "site"]);
    docker.does(&["network", "rm", "blue"]);
    let guest = docker.inspect("guest").id;
    let seen = events.until(|event| {
        event.action == "disconnect" && event.attributes.get("container").is_some_and(|id| *id == guest)
    });
    assert_eq!(seen.last().map(|event| event.name.as_str()), Some("blue"));
    let left = docker.ctl(&["network", "inspect", "blue"]);
    assert!(left.code != 0 && left.stderr.contains("blue"), "{left:?}");
    assert!(docker.inspect("guest").network_settings.networks.is_empty());
    // The container still runs and can join another network.
    docker.does(&["network", "create", "-d", "vswitch", "blue"]);
    docker.starts("web", &["--net=blue"]);
    docker.ok_again(&["network", "inspect", "blue"]);
    docker.ok(&["network", "connect", "blue", "guest"]);
    docker.wait_for_ping("web", "guest");
}

const COMPOSE: &str = r#"
version: "3.5"
services:
  web:
    image: busybox
    command: sleep 1000
    networks:
      back:
        aliases: [site]
  db:
    image: busybox
    command: sleep 1000
    networks: [back]
networks:
  back:
    driver: vswitch
    driver_opts:
      com.docker.network.driver.mtu: "1400"
    ipam:
      config:
        - subnet: 10.77.0.0/24
"#;

/// Runs a compose project on this machine.
pub fn composes(docker: &Docker, file: &str) {
    docker.sh("mkdir -p /tmp/project");
    std::fs::write(docker.path("/tmp/project/docker-compose.yml"), file).expect("the machine has a /tmp");
    compose(docker, "up -d");
}

/// Runs a Compose command for the project.
pub fn compose(docker: &Docker, command: &str) {
    docker.sh(&format!(
        "cd /tmp/project; if docker compose version >/dev/null 2>&1; then docker compose {command}; \
         else docker-compose {command}; fi 2>&1"
    ));
}

/// Name of a service's container.
fn service(docker: &Docker, name: &str) -> String {
    docker.does(&["ps", "-q", "--filter", &format!("label=com.docker.compose.service={name}")])
}

fn a_compose_file_names_the_driver(docker: &Docker) {
    composes(docker, COMPOSE);
    let (web, db) = (service(docker, "web"), service(docker, "db"));
    docker.assert_pings(&db, "site");
    docker.assert_pings(&web, "db");
    assert!(docker.within(&web, &["ifconfig"]).contains("inet addr:10.77.0."));
    compose(docker, "down -t 0");
    docker.wait_until_nothing_is_left();
}

/// Compose file for one of two hosts. NAME is its only service.
const SHARED_COMPOSE: &str = r#"
version: "3.5"
services:
  NAME:
    image: busybox
    command: sleep 1000
    networks: [blue]
networks:
  blue:
    driver: vswitch
    driver_opts:
      vswitch.network: blue
    ipam:
      driver: vswitch
      options:
        vswitch.network: blue
      config:
        - subnet: 10.5.0.0/24
"#;

pub fn compose_files_of_two_hosts_have_one_network(hosts: &mut [Docker]) {
    let [one, two] = &*hosts else { panic!("there are two") };
    for (docker, name) in [(one, "web"), (two, "db")] {
        composes(docker, &SHARED_COMPOSE.replace("NAME", name));
    }
    let (web, db) = (service(one, "web"), service(two, "db"));
    // The service name and the short ID can both be resolved.
    one.wait_for_ping(&web, "db");
    two.wait_for_ping(&db, "web");
    one.wait_for_ping(&web, &db[..12]);
    assert_eq!(one.inspect_network("blue").containers.len(), 2);
    for docker in [one, two] {
        compose(docker, "down -t 0");
        docker.wait_until_nothing_is_left();
    }
}

#[test]
fn routes_that_the_engine_was_given_are_verified() {
    let docker = Docker::new();
    let create = |options: &[&str]| docker.does(&[&["network", "create", "-d", "vswitch"], options].concat());
    create(&["--subnet=10.7.0.0/24", "-o", "vswitch.route=10.9.0.0/16=10.7.0.7", "net"]);
    create(&["--subnet=10.6.0.0/24", "a"]);
    create(&["--internal", "inside"]);
    docker.starts("c1", &["--net=net"]);
    docker.starts("closed", &["--net=inside"]);
    let verify = || docker.ctl(&["verify"]);
    let nothing_differs = || wait_until("nothing differs", verify, |shown| shown.code == 0);
    nothing_differs();
    let pid = docker.says("{{.State.Pid}}", "c1");
    for (route, told) in [
        ("default", "there is no default route via 10.7.0.1 on eth0"),
        ("10.9.0.0/16", "there is no route to 10.9.0.0/16 via 10.7.0.7 on eth0"),
    ] {
        docker.sh(&format!("nsenter --net=/proc/{pid}/ns/net ip route del {route}"));
        let shown = wait_until("verify tells it", verify, |shown| shown.stdout.contains(told)).stdout;
        docker.sh(remedy(shown.lines().find(|line| line.contains(told)).unwrap()));
        nothing_differs();
    }
    // Docker puts the default route on the network whose name sorts first, regardless of its driver.
    for network in ["a", "bridge"] {
        docker.does(&["network", "connect", network, "c1"]);
        nothing_differs();
    }
}
