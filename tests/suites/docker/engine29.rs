//! The calls that only Docker Engine 29 makes, replayed without an engine.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use vswitch_tests::ctl::assert_says;
use vswitch_tests::docker29::{Plugin, id};
use vswitch_tests::lan::Lan;
use vswitch_tests::process::Process;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Host, Lab};

const ARGUMENTS: [&str; 2] = ["--docker-plugin", "--docker-grace-s=600"];

/// The pools of a dual-stack network with Docker's IPAM driver.
const DUAL_STACK: [[&str; 3]; 2] =
    [["LocalDefault", "10.5.0.0/24", "10.5.0.1/24"], ["LocalDefault", "fd05::/64", "fd05::1/64"]];

/// Serves Docker's API. The arguments are its version, and a JSON object with the response for each path. It sends no events.
const API: &str = r#"
import http.server, json, socketserver, sys, threading
class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    def log_message(self, *_): pass
    def do_GET(self):
        self.send_response(200)
        self.send_header("Api-Version", sys.argv[1])
        if self.path.startswith("/events"):
            self.end_headers()
            threading.Event().wait()
        body = json.dumps(json.loads(sys.argv[2]).get(self.path.split("?")[0], [])).encode()
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)
server = socketserver.ThreadingUnixStreamServer("/run/docker.sock", Handler)
print("listening", flush=True)
server.serve_forever()
"#;

/// Listens on port 8000 under the name of Docker's proxy.
const DOCKER_PROXY: &str = r#"
import pathlib, signal, socket
pathlib.Path("/proc/self/comm").write_text("docker-proxy")
server = socket.create_server(("", 8000))
print("listening", flush=True)
signal.pause()
"#;

fn serve_api(host: &Host, version: &str, responses: &Value) -> Process {
    let server = Process::spawn(host, &["python3", "-c", API, version, &responses.to_string()]);
    server.wait_for("listening");
    server
}

fn start() -> (Lab, Plugin) {
    let lab = Lab::with(Host::new(), &ARGUMENTS);
    let plugin = Plugin::of(&lab);
    (lab, plugin)
}

/// Creates a container's network namespace and moves its interface there. The container runs until the result is dropped.
fn run_container(lab: &Lab, network: &str, name: &str) -> Process {
    let sandbox = format!("/run/docker/netns/{name}");
    let interface = Plugin::of(lab).join(network, name);
    lab.sh(&format!(
        "mkdir -p /run/docker/netns; touch {sandbox}; unshare --net={sandbox} true; ip link set {interface} netns {sandbox}"
    ));

    let script = "echo running; exec sleep 100000";
    let container = Process::spawn(lab, &["nsenter", &format!("--net={sandbox}"), "sh", "-c", script]);
    container.wait_for("running");
    container
}

#[test]
fn an_ipv6_address_that_a_sysctl_has_freed_goes_to_the_next_container() {
    let (lab, plugin) = start();
    let api = serve_api(&lab, "1.55", &json!({}));
    plugin.create_network("dual", &json!({}), &DUAL_STACK);
    let sysctls = json!({"com.docker.network.endpoint.sysctls": "net.ipv6.conf.IFNAME.disable_ipv6=1"});
    plugin.create_endpoint("dual", "first", ["10.5.0.2/24", "fd05::2/64"], &sysctls);
    let _first = run_container(&lab, "dual", "first");

    plugin.create_endpoint("dual", "second", ["10.5.0.3/24", "fd05::2/64"], &json!({}));
    let _second = run_container(&lab, "dual", "second");
    assert_eq!(lab.names().len(), 2);

    // An address that a container really has is still protected.
    let refused = plugin.try_create_endpoint("dual", "third", ["10.5.0.4/24", "fd05::2/64"], &json!({}));
    assert_says(&refused.to_string(), &["fd05::2 is already in use"]);

    // Docker 26 ignores the sysctl, so its container needs the address.
    drop(api);
    lab.sh("rm /run/docker.sock");
    let _api = serve_api(&lab, "1.45", &json!({}));
    plugin.create_endpoint("dual", "old", ["10.5.0.5/24", "fd05::5/64"], &sysctls);
    let _old = run_container(&lab, "dual", "old");
    assert_says(&lab.ok(&["network", "inspect", &id("dual")]), &["fd05::5/64"]);
}

#[test]
fn a_port_that_a_bridge_has_published_is_refused_with_the_cause() {
    let (lab, plugin) = start();
    plugin.create_network("dual", &json!({}), &DUAL_STACK);
    plugin.create_endpoint("dual", "web", ["10.5.0.2/24", "fd05::2/64"], &json!({}));
    let _web = run_container(&lab, "dual", "web");

    let proxy = Process::spawn(&lab, &["python3", "-c", DOCKER_PROXY]);
    proxy.wait_for("listening");
    let refused = plugin.try_publish("dual", "web", 8000).to_string();
    assert_says(&refused, &["port 8000", "(docker-proxy)", "enable IPv6 on that bridge"]);

    let _other = lab.occupy("8001");
    assert_says(&plugin.try_publish("dual", "web", 8001).to_string(), &["stop that program"]);

    // If the container joins the bridge last, Docker repeats its call, and the bridge is the one that fails.
    for _ in 0..2 {
        assert_eq!(plugin.try_publish("dual", "web", 8002), json!({}));
    }
    lab.wait_for_log(
        "asked twice to publish a container's ports: if this container is also on a Docker bridge",
    );
}

#[test]
fn an_ip_flag_that_docker_ignores_is_reported() {
    let lan = Lan::new();
    let lab = Lab::with(lan.plug(0), &ARGUMENTS);
    let plugin = Plugin::of(&lab);
    let options = json!({"parent": "u0", "vswitch.dhcp": "on"});
    plugin.create_network("home", &options, &[["null", "0.0.0.0/0", ""]]);

    let mut responses = json!({"/networks": [{"Id": id("home"), "Name": "home"}]});
    let mut containers = Vec::new();
    for (name, wanted, options) in
        [("web", "10.8.0.54", json!({})), ("fixed", "10.8.0.53", json!({"vswitch.ip": "10.8.0.53"}))]
    {
        let created = plugin.create_endpoint("home", name, ["", ""], &options);
        let address = created["Interface"]["Address"].as_str().unwrap().trim_end_matches("/24");
        let home =
            json!({"IPAMConfig": {"IPv4Address": wanted}, "EndpointID": id(name), "IPAddress": address});
        let container = json!({"Id": id(name), "Names": [format!("/{name}")], "NetworkSettings": {"Networks": {"home": home}}});
        responses[format!("/containers/{}/json", id(name))] = container.clone();
        containers.push(container);
    }
    responses["/containers/json"] = containers.into();
    let _api = serve_api(&lab, "1.55", &responses);

    lab.wait_for_log("vswitch.ip=10.8.0.54");
    let doctor = || lab.ctl(&["doctor"]).stdout.split_whitespace().collect::<Vec<_>>().join(" ");
    let findings =
        wait_until("doctor names the option", doctor, |found| found.contains("vswitch.ip=10.8.0.54"));
    assert_says(&findings, &["Docker container web has the address 10.8.0.1", "instead of 10.8.0.54"]);
    assert!(!findings.contains("10.8.0.53"), "{findings}");
}

fn request_pool(plugin: &Plugin, subnet: &str, options: &Value) -> Value {
    let request = json!({"AddressSpace": "vswitch", "Pool": subnet, "SubPool": "", "Options": options, "V6": subnet.contains(':')});
    plugin.try_call("IpamDriver.RequestPool", &request)
}

/// A dual-stack network with the vswitch IPAM driver, whose containers are started and stopped with Docker's calls.
struct Network<'a> {
    plugin: &'a Plugin,
    name: &'a str,
    pools: [String; 2],
    /// The endpoint and the addresses of each running container.
    running: BTreeMap<String, (String, [String; 2])>,
    starts: u8,
}

impl<'a> Network<'a> {
    fn create(plugin: &'a Plugin, name: &'a str, subnets: [&str; 2], options: &Value) -> Network<'a> {
        let pools = subnets
            .map(|subnet| request_pool(plugin, subnet, options)["PoolID"].as_str().unwrap().to_owned());
        let gateways = pools.each_ref().map(|pool| {
            request_address(plugin, pool, &json!({"RequestAddressType": "com.docker.network.gateway"}))
        });
        let data = [0, 1].map(|family| ["vswitch", subnets[family], gateways[family].as_str()]);
        plugin.create_network(name, options, &data);
        Network { plugin, name, pools, running: BTreeMap::new(), starts: 0 }
    }

    fn start(&mut self, container: &str) -> [String; 2] {
        self.starts += 1;
        let options = json!({
            "com.docker.network.endpoint.macaddress": format!("02:00:00:00:00:{:02x}", self.starts),
            "com.docker.network.endpoint.name": container,
        });
        let addresses = self.pools.each_ref().map(|pool| request_address(self.plugin, pool, &options));

        let endpoint = format!("{}{}", self.starts, self.name);
        self.plugin.create_endpoint(
            self.name,
            &endpoint,
            addresses.each_ref().map(String::as_str),
            &json!({}),
        );
        self.running.insert(container.into(), (endpoint, addresses.clone()));
        addresses
    }

    fn stop(&mut self, container: &str) {
        let (endpoint, addresses) = self.running.remove(container).unwrap();
        let request = json!({"NetworkID": id(self.name), "EndpointID": id(&endpoint)});
        self.plugin.call("NetworkDriver.DeleteEndpoint", &request);
        for (pool, address) in self.pools.iter().zip(addresses) {
            let request = json!({"PoolID": pool, "Address": address.split('/').next()});
            self.plugin.call("IpamDriver.ReleaseAddress", &request);
        }
    }
}

fn request_address(plugin: &Plugin, pool: &str, options: &Value) -> String {
    let request = json!({"PoolID": pool, "Address": "", "Options": options});
    plugin.call("IpamDriver.RequestAddress", &request)["Address"].as_str().unwrap().into()
}

#[test]
fn containers_get_their_addresses_back_by_name() {
    let (mut lab, plugin) = start();
    for (name, subnets, options) in [
        ("local", ["10.5.0.0/24", "fd05::/64"], json!({})),
        ("blue", ["10.6.0.0/24", "fd06::/64"], json!({"vswitch.network": "blue"})),
    ] {
        let mut network = Network::create(&plugin, name, subnets, &options);
        let names: Vec<String> = (0..10).map(|number| format!("c{number}")).collect();
        let before: Vec<_> = names.iter().map(|name| network.start(name)).collect();
        names.iter().for_each(|name| network.stop(name));

        // A new name and a name that is too long get a guess, which borrows the address of a stopped container.
        for job in ["job".into(), "x".repeat(100)] {
            assert!(before.contains(&network.start(&job)), "{job} in {name}");
            network.stop(&job);
        }

        for number in [7, 2, 9, 0, 4, 1, 8, 5, 3, 6] {
            assert_eq!(network.start(&names[number]), before[number], "c{number} in {name}");
        }

        // The address that the name had is in use now.
        assert!(!before.contains(&network.start("job")), "{name}");

        // At a reboot, Docker stops its containers before vswitchd stops.
        names.iter().for_each(|name| network.stop(name));
        if name == "local" {
            lab.term();
            lab.start();
        }
        for number in [3, 8, 1, 6, 0, 9, 4, 7, 2, 5] {
            assert_eq!(network.start(&names[number]), before[number], "c{number} in {name}");
        }
    }
}

#[test]
fn a_new_container_displaces_only_one_stopped_container() {
    let (_lab, plugin) = start();
    for (name, subnets, options) in [
        ("local", ["10.5.0.0/24", "fd05::/64"], json!({})),
        ("blue", ["10.6.0.0/24", "fd06::/64"], json!({"vswitch.network": "blue"})),
    ] {
        let mut network = Network::create(&plugin, name, subnets, &options);
        let names = ["c0", "c1", "c2", "c3", "c4"];
        let mut before = names.map(|name| network.start(name));

        // In the second round, a displaced container also has an older address.
        for new in ["new", "newer"] {
            names.iter().for_each(|name| network.stop(name));
            network.start(new);

            let after = names.map(|name| network.start(name));
            let moved = before.iter().zip(&after).filter(|(before, after)| before != after).count();
            assert_eq!(moved, 1, "in {name}, {before:?} became {after:?}");
            before = after;
        }
    }
}

#[test]
fn a_displaced_container_takes_the_address_of_another_in_a_full_network() {
    let (_lab, plugin) = start();
    for (name, subnets, options) in [
        ("local", ["10.5.0.0/29", "fd05::/64"], json!({})),
        ("blue", ["10.6.0.0/29", "fd06::/64"], json!({"vswitch.network": "blue"})),
    ] {
        let mut network = Network::create(&plugin, name, subnets, &options);
        let names = ["c0", "c1", "c2", "c3", "c4"];
        let before = names.map(|name| network.start(name)[0].clone());
        names.iter().for_each(|name| network.stop(name));

        assert_eq!(network.start("new")[0], before[0], "{name}");
        assert_eq!(network.start("c0")[0], before[1], "{name}");
    }
}

#[test]
fn a_subnet_is_chosen_by_its_size() {
    let (lab, plugin) = start();
    lab.ok(&["cluster", "init", "--advertise-addr=127.0.0.1"]);
    lab.ok_again(&["network", "create", "-d", "overlay", "--subnet=10.0.0.0/24", "blue"]);
    let chosen = |subnet: &str, options: &Value| {
        let response = request_pool(&plugin, subnet, options);
        response["Pool"].as_str().unwrap_or_else(|| panic!("{subnet}: {response}")).to_owned()
    };

    let (local, blue, red) =
        (json!({}), json!({"vswitch.network": "blue"}), json!({"vswitch.network": "red"}));
    let first = chosen("0.0.0.0/24", &local);
    let second = chosen("0.0.0.0/24", &local);
    assert!(first != second && first.ends_with("/24") && second.ends_with("/24"), "{first} {second}");
    assert!(chosen("0.0.0.0/0", &local).ends_with("/16"));
    assert_eq!(chosen("0.0.0.0/24", &blue), "10.0.0.0/24");
    assert_eq!(chosen("0.0.0.0/22", &red), "10.0.4.0/22");

    for options in [&local, &red] {
        for size in ["/56", "/64", "/112"] {
            let subnet = chosen(&format!("::{size}"), options);
            assert!(subnet.starts_with("fd") && subnet.ends_with(size), "{subnet}");
        }
        for subnet in ["0.0.0.0/4", "0.0.0.0/32", "::/128"] {
            assert_says(&request_pool(&plugin, subnet, options).to_string(), &["choose another size"]);
        }
    }
    assert_says(&request_pool(&plugin, "0.0.0.0/25", &blue).to_string(), &["use --subnet 10.0.0.0/24"]);
}

/// Older engines pass such a request on too, but then list it in place of the subnet.
#[test]
fn a_pool_that_was_chosen_by_its_size_is_not_orphaned() {
    let lab = Lab::with(Host::new(), &["--docker-plugin", "--docker-grace-s=1"]);
    let plugin = Plugin::of(&lab);
    let pool = request_pool(&plugin, "0.0.0.0/24", &json!({}));
    let subnet = pool["Pool"].as_str().unwrap_or_else(|| panic!("{pool}"));
    let pool = pool["PoolID"].as_str().unwrap();
    let gateway =
        request_address(&plugin, pool, &json!({"RequestAddressType": "com.docker.network.gateway"}));
    plugin.create_network("sized", &json!({}), &[["vswitch", subnet, &gateway]]);

    // Orphaned pools are removed in ascending order, so this one would be the last.
    request_pool(&plugin, "192.168.255.0/24", &json!({}));
    let network = json!({"Id": id("sized"), "Name": "sized", "IPAM": {"Config": [{"Subnet": "0.0.0.0/24"}]}});
    let _api = serve_api(&lab, "1.51", &json!({"/networks": [network]}));
    lab.wait_for_log("192.168.255.0/24");

    request_address(&plugin, pool, &json!({"com.docker.network.endpoint.macaddress": "02:00:00:00:00:01"}));
}
