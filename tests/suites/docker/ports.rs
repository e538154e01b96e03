//! Published ports of Docker containers, accessed from external hosts.

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::PathBuf;
use std::time::Duration;

use vswitch_tests::Lab;
use vswitch_tests::name_server::NameServer;
use vswitch_tests::netns::inside;
use vswitch_tests::outside::{Outside, PAGE, SERVER, address};
use vswitch_tests::process::Output;
use vswitch_tests::wait::{DEADLINE, wait_until};

use super::*;

/// A machine with Docker Engine, and the external network around it.
struct DockerSite {
    docker: Docker,
    outside: Outside,
}

impl DockerSite {
    fn new() -> DockerSite {
        let outside = Outside::new();
        let arguments = ["--docker-plugin", "--log-level=debug", "--docker-grace-s=600"];
        let docker = Docker::beside(Lab::with(outside.machine(), &arguments));
        DockerSite { docker, outside }
    }

    /// Runs a test scenario with the Docker networks `a` and `b`, and then removes what it left behind.
    fn tell(&mut self, story: impl FnOnce(&mut DockerSite)) {
        for name in ["a", "b"] {
            self.docker.does(&["network", "create", "-d", "vswitch", name]);
        }
        tell(&mut *self, story);
        self.docker.clears();
    }

    /// Checks that a port on one of the machine's addresses leads to TCP port 80 of a container, and that the container sees the
    /// client's real address and port.
    fn reach_at(&self, container: &str, ip: IpAddr, port: u16) {
        let server = inside(&netns(&self.docker, container), || {
            let server = TcpListener::bind((Ipv6Addr::UNSPECIFIED, 80))?;
            server.set_nonblocking(true).map(|()| server)
        });
        let server = server.expect("nothing else serves in the container");
        eventually(&format!("{ip}:{port} leads to {container}"), || {
            let mut client = self.outside.dial((ip, port).into())?;
            client.set_read_timeout(Some(DEADLINE))?;
            let (mut accepted, from) = accept(&server)?;
            accepted.set_nonblocking(false)?;
            accepted.write_all(container.as_bytes())?;
            drop(accepted);
            let mut answer = String::new();
            client.read_to_string(&mut answer)?;
            ensure!(answer == container, "it says {answer:?}");
            let from = SocketAddr::new(from.ip().to_canonical(), from.port());
            ensure!(from == client.local_addr()?, "{container} sees the client as {from}");
            Ok(())
        });
    }

    fn reach(&self, container: &str, port: u16) {
        self.reach_at(container, address(0)[0], port);
    }

    /// Checks that nothing listens on a port of the engine's machine.
    fn assert_closed(&self, port: u16) {
        for ip in address(0) {
            let refused = self.outside.dial((ip, port).into()).map_err(|error| error.kind());
            assert_eq!(refused.err(), Some(ErrorKind::ConnectionRefused), "{ip}:{port}");
        }
    }
}

/// Waits a limited time for a connection, because a connection that the gateway has accepted may never reach the container.
fn accept(server: &TcpListener) -> anyhow::Result<(TcpStream, SocketAddr)> {
    for _ in 0..1000 {
        match server.accept() {
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                std::thread::sleep(Duration::from_millis(10));
            }
            accepted => return Ok(accepted?),
        }
    }
    anyhow::bail!("no connection comes to the container")
}

/// Network namespace of a Docker container.
fn netns(docker: &Docker, container: &str) -> PathBuf {
    docker.path(format!("/proc/{}/ns/net", docker.pid(container)))
}

/// Published ports that `vswitchctl` shows, sorted.
fn published(docker: &Docker, container: &str) -> Vec<String> {
    docker.ok_again(&["inspect", container]);
    let mut ports: Vec<String> = docker.ok(&["port", container]).lines().map(String::from).collect();
    ports.sort();
    ports
}

#[test]
fn ports_have_every_form_and_one_container() {
    let mut site = DockerSite::new();
    site.tell(a_port_leads_to_its_container_while_that_runs);
    site.tell(ports_of_every_form);
    site.tell(a_port_in_use_fails_the_run);
}

#[test]
fn ports_and_ways_out_follow_the_networks() {
    let mut site = DockerSite::new();
    site.tell(ports_follow_the_default_route);
    site.tell(ports_of_a_container_with_a_gateway_for_each_family);
    site.tell(ports_of_a_compose_file);
    site.tell(containers_reach_names_and_addresses_outside);
}

#[test]
fn ports_outlive_daemons_and_engines() {
    let mut site = DockerSite::new();
    site.tell(ports_outlive_the_daemon);
    site.tell(ports_come_back_with_the_engine);
}

fn a_port_leads_to_its_container_while_that_runs(site: &mut DockerSite) {
    let docker = &site.docker;
    let ports = ["-p", "8080:80", "-p", "127.0.0.1:8081:80", "-p", "8053:53/udp"];
    docker.does(&["network", "create", "-d", "vswitch", "--ipv6", "--subnet=fd77::/64", "six"]);
    docker.starts("web", &[&["--net=six"], &ports[..]].concat());
    for ip in address(0) {
        site.reach_at("web", ip, 8080);
    }
    site.assert_closed(8081);
    a_datagram_comes_and_goes(site);
    assert_eq!(
        published(docker, "web"),
        [
            "53/udp -> 0.0.0.0:8053",
            "53/udp -> [::]:8053",
            "80/tcp -> 0.0.0.0:8080",
            "80/tcp -> 127.0.0.1:8081",
            "80/tcp -> [::]:8080"
        ]
    );
    docker.does(&["stop", "-t", "0", "web"]);
    site.assert_closed(8080);
    docker.does(&["start", "web"]);
    site.reach("web", 8080);
    docker.does(&["restart", "-t", "0", "web"]);
    site.reach("web", 8080);
    docker.does(&["rm", "-f", "web"]);
    site.assert_closed(8080);
    docker.wait_until_nothing_is_left();
}

fn a_datagram_comes_and_goes(site: &DockerSite) {
    let bind = |port| move || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port));
    let server = inside(&netns(&site.docker, "web"), bind(53)).expect("the port is free");
    let client = site.outside.bind((SERVER[0], 5353));
    for socket in [&server, &client] {
        socket.set_read_timeout(Some(Duration::from_secs(1))).expect("a socket has a timeout");
    }
    let published = SocketAddr::new(address(0)[0], 8053);
    let mut buffer = [0; 64];
    eventually("a datagram is answered", || {
        client.send_to(b"question", published)?;
        let (length, from) = server.recv_from(&mut buffer)?;
        ensure!(&buffer[..length] == b"question" && from == client.local_addr()?, "it is from {from}");
        server.send_to(b"answer", from)?;
        let (length, from) = client.recv_from(&mut buffer)?;
        ensure!(&buffer[..length] == b"answer" && from == published, "it is from {from}");
        Ok(())
    });
}

fn ports_of_every_form(site: &mut DockerSite) {
    let docker = &site.docker;
    let ranges = ["-p", "9000-9001:80-81", "-p", "9010-9012:80", "-p", "0.0.0.0:9020:80"];
    docker.starts("one", &[&["--net=a"], &ranges[..]].concat());
    // If a range of host ports maps to one container port, the first free host port is used.
    docker.starts("two", &["--net=a", "-p", "9010-9012:80"]);
    let both = |port: u16, host: u16| {
        [format!("{port}/tcp -> 0.0.0.0:{host}"), format!("{port}/tcp -> [::]:{host}")]
    };
    let mut expected = [both(80, 9000), both(81, 9001), both(80, 9010)].concat();
    expected.push("80/tcp -> 0.0.0.0:9020".into());
    expected.sort();
    assert_eq!(published(docker, "one"), expected);
    assert_eq!(published(docker, "two"), both(80, 9011));
    site.reach("two", 9011);
    // Without a host port, any free port is used.
    docker.starts("any", &["--net=b", "-p", "80"]);
    docker.starts("all", &["--net=b", "--expose=80", "-P"]);
    for name in ["any", "all"] {
        let ports = published(docker, name);
        let port = ports[0].strip_prefix("80/tcp -> 0.0.0.0:").and_then(|port| port.parse().ok());
        let port = port.unwrap_or_else(|| panic!("{name}: {ports:?}"));
        assert_eq!(ports, both(80, port));
        site.reach(name, port);
    }
    assert_says(
        &docker.refuses(&["run", "--rm", "--net=a", "-p", "7:7/sctp", "busybox", "true"]),
        &["TCP and UDP ports only"],
    );
    // Ports are not published on an internal network, and Docker does not warn about that.
    docker.does(&["network", "create", "-d", "vswitch", "--internal", "inside"]);
    docker.starts("closed", &["--net=inside", "-p", "9030:80"]);
    assert_eq!(published(docker, "closed"), [""; 0]);
    site.assert_closed(9030);
}

fn a_port_in_use_fails_the_run(site: &mut DockerSite) {
    let docker = &site.docker;
    docker.starts("web", &["--net=a", "-p", "8080:80"]);
    docker.ok_again(&["inspect", "web"]);
    docker.run_idle("guest", &["-p", "8081:80"]);
    let netns = docker.path("/proc/1/ns/net");
    let _other =
        inside(&netns, || TcpListener::bind((Ipv4Addr::UNSPECIFIED, 8082))).expect("the port is free");
    for (port, holder) in [(8080, "container web"), (8081, "container guest"), (8082, "another program")] {
        let publish = format!("{port}:80");
        let run = ["run", "--rm", "--net=a", "-p", "8090:80", "-p", &publish, "busybox", "true"];
        let refused = docker.refuses(&run);
        assert!(refused.contains(&format!("port {port}")) && refused.contains(holder), "{refused}");
        site.assert_closed(8090);
    }
    let left = docker.ok(&["ps", "-a", "--format={{.Names}}"]);
    assert_eq!(left.lines().count(), 2, "{left}");
    assert_says(&docker.fails(&["run", "-d", "-p", "8080:80", "--", "sleep", "1000"], 4), &["container web"]);
    site.reach("web", 8080);
    // A port is free as soon as its container has stopped.
    docker.does(&["stop", "-t", "0", "web"]);
    docker.starts("next", &["--net=b", "-p", "8080:80"]);
    site.reach("next", 8080);
    assert!(docker.refuses(&["start", "web"]).contains("port 8080"));
    docker.does(&["rm", "-f", "next"]);
    docker.does(&["start", "web"]);
    site.reach("web", 8080);
    docker.ok(&["rm", "-f", "guest"]);
}

fn ports_follow_the_default_route(site: &mut DockerSite) {
    let docker = &site.docker;
    docker.starts("web", &["--net=b", "-p", "8080:80"]);
    let route = |network: &str| {
        let format = "--format={{(index .IPAM.Config 0).Gateway}}";
        let gateway = docker.does(&["network", "inspect", format, network]);
        let gateway = gateway.trim_end();
        assert_says(&docker.within("web", &["ip", "route"]), &[&format!("default via {gateway} ")]);
    };
    route("b");
    site.reach("web", 8080);
    // Docker uses the network whose name sorts first.
    for _ in 0..2 {
        docker.does(&["network", "connect", "a", "web"]);
        route("a");
        site.reach("web", 8080);
        docker.does(&["network", "disconnect", "a", "web"]);
        route("b");
        site.reach("web", 8080);
    }
    docker.does(&["network", "create", "-d", "vswitch", "--internal", "aa"]);
    docker.does(&["network", "connect", "aa", "web"]);
    route("b");
    site.reach("web", 8080);
    docker.does(&["network", "disconnect", "b", "web"]);
    site.assert_closed(8080);
    docker.does(&["network", "connect", "b", "web"]);
    site.reach("web", 8080);
}

/// A container whose IPv4 and IPv6 gateways are on different endpoints, in the networks `a` and `six`. No packaged Docker Engine
/// supports `--gw-priority`, so the test sends the plugin calls itself, as the source code of Docker 28 and 29 does.
struct TwoGateways<'a> {
    site: &'a DockerSite,
    /// Network ID and endpoint ID for each address family.
    endpoints: [(String, String); 2],
}

impl<'a> TwoGateways<'a> {
    fn new(site: &'a DockerSite) -> TwoGateways<'a> {
        let docker = &site.docker;
        docker.does(&["network", "create", "-d", "vswitch", "--ipv6", "--subnet=fd77::/64", "six"]);
        docker.starts("web", &["--net=a"]);
        docker.does(&["network", "connect", "six", "web"]);
        let endpoints = ["a", "six"].map(|network| {
            let format = |key: &str| format!("{{{{(index .NetworkSettings.Networks \"{network}\").{key}}}}}");
            (docker.says(&format("NetworkID"), "web"), docker.says(&format("EndpointID"), "web"))
        });
        let two = TwoGateways { site, endpoints };
        two.revoke(0);
        two.revoke(1);
        // The packaged Docker versions choose `six` for both families.
        let gateway = docker.says("{{(index .NetworkSettings.Networks \"a\").Gateway}}", "web");
        let pid = docker.pid("web");
        docker.sh(&format!("nsenter --net=/proc/{pid}/ns/net ip route replace default via {gateway}"));
        two
    }

    fn call(&self, family: usize, call: &str, options: &Value) {
        let (network, endpoint) = &self.endpoints[family];
        let body = json!({ "NetworkID": network, "EndpointID": endpoint, "Options": options });
        let answer = self.site.docker.call(&format!("/NetworkDriver.{call}"), &body.to_string());
        assert_eq!(answer, json!({}), "{call} for family {family}");
    }

    fn revoke(&self, family: usize) {
        self.call(family, "RevokeExternalConnectivity", &Value::Null);
    }

    /// Sends the call that publishes 8080:80, and port 81 on any host port.
    fn program(&self, family: usize, is_labelled: bool) {
        let binding =
            |port: u16, host: u16| json!({ "Proto": 6, "Port": port, "HostPort": host, "HostPortEnd": host });
        let options = json!({
            "com.docker.network.portmap": [binding(80, 8080), binding(81, 0)],
            "com.docker.network.driver.private.no_proxy_6to4": is_labelled,
        });
        self.call(family, "ProgramExternalConnectivity", &options);
    }

    /// Returns the host addresses on which an endpoint has published ports, sorted, and the host port chosen for port 81.
    fn published(&self, family: usize) -> (String, Value) {
        let (network, endpoint) = &self.endpoints[family];
        let body = json!({ "NetworkID": network, "EndpointID": endpoint }).to_string();
        let told = self.site.docker.call("/NetworkDriver.EndpointOperInfo", &body);
        let ports = told["Value"]["com.docker.network.portmap"].as_array().cloned().unwrap_or_default();
        let of = |number: u16| ports.iter().filter(move |port| port["Port"] == number);
        let mut addresses: Vec<&str> = of(80).filter_map(|port| port["HostIP"].as_str()).collect();
        addresses.sort_unstable();
        (addresses.join(" "), of(81).next().map_or(Value::Null, |port| port["HostPort"].clone()))
    }

    /// Checks the host addresses on which each endpoint publishes the ports, and that both use the same port numbers.
    fn check(&self, ipv4: &str, ipv6: &str) {
        let found = [self.published(0), self.published(1)];
        assert_eq!([found[0].0.as_str(), found[1].0.as_str()], [ipv4, ipv6]);
        if !ipv4.is_empty() && !ipv6.is_empty() {
            assert_eq!(found[0].1, found[1].1, "the number that the host chose");
        }
    }
}

fn ports_of_a_container_with_a_gateway_for_each_family(site: &mut DockerSite) {
    let two = TwoGateways::new(site);
    let reach_both = || {
        for ip in address(0) {
            site.reach_at("web", ip, 8080);
        }
    };
    // Docker 29 with the IPv4 gateway first. The first endpoint gets no new call when the second one is added.
    two.program(0, false);
    two.check("0.0.0.0 ::", "");
    two.program(1, false);
    two.check("0.0.0.0", "::");
    reach_both();
    // The same call again changes nothing.
    two.program(1, false);
    two.check("0.0.0.0", "::");
    two.revoke(1);
    two.check("0.0.0.0 ::", "");
    two.revoke(0);
    // In the reverse order, the IPv6 endpoint first serves both families and then gets a second call.
    two.program(1, false);
    two.program(1, false);
    two.program(0, true);
    two.check("0.0.0.0", "::");
    reach_both();
    two.revoke(0);
    two.program(1, false);
    two.check("", "0.0.0.0 ::");
    two.revoke(1);
    // Docker 28 sends the same options for both endpoints.
    two.program(0, true);
    two.program(1, true);
    two.check("0.0.0.0", "::");
    reach_both();
    // A different container still cannot publish the same port.
    assert_says(
        &site.docker.refuses(&["run", "--rm", "--net=b", "-p", "8080:80", "busybox", "true"]),
        &["container web"],
    );
    site.docker.does(&["rm", "-f", "web"]);
    site.assert_closed(8080);
}

fn ports_outlive_the_daemon(site: &mut DockerSite) {
    site.docker.starts("web", &["--net=a", "-p", "8080:80", "-p", "80"]);
    let ports = published(&site.docker, "web");
    for killed in [true, false] {
        if killed {
            site.docker.kill9();
        } else {
            assert_eq!(site.docker.term(), 0);
        }
        site.assert_closed(8080);
        site.docker.start();
        site.reach("web", 8080);
        assert_eq!(published(&site.docker, "web"), ports);
    }
}

fn ports_come_back_with_the_engine(site: &mut DockerSite) {
    let started = |docker: &Docker| ["web", "other"].map(|container| docker.started(container));
    // After a restart, Docker may give one container the other's address, so both old endpoints conflict with the new one.
    site.docker.starts("gone", &["--net=a"]);
    site.docker.starts("web", &["--net=a", "--restart=always", "-p", "8080:80"]);
    site.docker.starts("other", &["--net=b", "--restart=always", "-p", "8081:80"]);
    for daemon_too in [false, true] {
        let before = started(&site.docker);
        if daemon_too {
            site.docker.kill9();
        }
        site.docker.kill9_engine();
        if daemon_too {
            site.docker.start();
        }
        site.docker.start_engine();
        site.docker.wait_for_restart("web", &before[0]);
        site.docker.wait_for_restart("other", &before[1]);
        site.reach("web", 8080);
        site.reach("other", 8081);
    }
    let before = started(&site.docker);
    site.docker.stop_engine();
    site.assert_closed(8080);
    site.docker.start_engine();
    site.docker.wait_for_restart("web", &before[0]);
    site.reach("web", 8080);
}

/// Compose file with a web server.
const COMPOSE: &str = r#"
version: "3.5"
services:
  web:
    image: busybox
    command: sh -c "mkdir /srv; echo hello >/srv/index.html; exec httpd -f -p 80 -h /srv"
    networks: [front]
    ports: ["8080:80", "127.0.0.1:8081:80"]
networks:
  front:
    driver: vswitch
"#;

fn ports_of_a_compose_file(site: &mut DockerSite) {
    options::composes(&site.docker, COMPOSE);
    let fetch = |fetch: &dyn Fn(&str) -> Output, url: &str| {
        wait_until(&format!("{url} answers"), || fetch(url), |fetched| fetched.stdout == "hello\n");
    };
    let here = |url: &str| site.docker.run(&["busybox", "wget", "-q", "-O", "-", url]);
    let published = format!("http://{}:8080/", address(0)[0]);
    fetch(&|url| site.outside.fetch(url), &published);
    fetch(&here, &published);
    fetch(&here, "http://127.0.0.1:8081/");
    options::compose(&site.docker, "down -t 0");
    site.assert_closed(8080);
    site.docker.wait_until_nothing_is_left();
}

fn containers_reach_names_and_addresses_outside(site: &mut DockerSite) {
    let _page = site.outside.serve_page();
    let names = NameServer::start(&site.outside, SERVER[0]);
    names.add("page.example", &SERVER);
    let docker = &site.docker;
    docker.starts("web", &["--net=b"]);
    docker.starts("other", &["--net=b"]);
    let fetch = |url: &str| {
        let page = docker.within("web", &["wget", "-q", "-O", "-", url]);
        assert_eq!(page, PAGE.trim_end(), "{url}");
    };
    fetch(&format!("http://{}/", SERVER[0]));
    fetch("http://page.example/");
    docker.assert_pings("web", "page.example");
    docker.assert_pings("web", "other");
    // The container has one interface, and no extra Docker bridge for outbound traffic.
    let interfaces = docker.within("web", &["ip", "-o", "link"]);
    assert_eq!(interfaces.lines().count(), 2, "{interfaces}");
    // Connecting a second network changes the outbound path.
    docker.does(&["network", "connect", "a", "web"]);
    fetch("http://page.example/");
    docker.does(&["network", "create", "-d", "vswitch", "--internal", "inside"]);
    docker.starts("closed", &["--net=inside"]);
    let routes = docker.within("closed", &["ip", "route"]);
    assert!(!routes.contains("default"), "{routes}");
}
