//! Endpoints whose container exited without the plugin being told, as happens when Docker Engine is killed. The tests call the
//! plugin directly, because a real engine rarely produces these sequences of events.

use serde_json::{Value, json};
use vswitch_tests::docker::call_plugin;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Host, Lab};

/// Sends a request to the plugin and asserts that it succeeds. The endpoint ID is `digit` repeated 64 times.
fn call(lab: &Lab, name: &str, digit: &str, mut request: Value) {
    request["NetworkID"] = "f".repeat(64).into();
    request["EndpointID"] = digit.repeat(64).into();
    let answer = call_plugin(lab, &format!("/NetworkDriver.{name}"), &request.to_string());
    assert!(answer["Err"].is_null(), "{name}: {answer}");
}

/// Creates an endpoint for the namespace `/run/netns/DIGIT`, and returns the name of its interface, which is still on the host.
fn join(lab: &Lab, digit: &str, address: &str) -> String {
    call(lab, "CreateEndpoint", digit, json!({"Interface": {"Address": address}}));
    call(lab, "Join", digit, json!({"SandboxKey": format!("/run/netns/{digit}")}));
    format!("vs{}", digit.repeat(12))
}

fn lab_with_network(options: &Value, subnet: &Value) -> Lab {
    let lab = Lab::with(Host::new(), &["--docker-plugin", "--docker-grace-s=600"]);
    let network = json!({"Options": {"com.docker.network.generic": options}, "IPv4Data": [subnet]});
    call(&lab, "CreateNetwork", "0", network);
    lab
}

fn lab_with_subnet() -> Lab {
    let subnet = json!({"AddressSpace": "LocalDefault", "Pool": "10.7.0.0/24", "Gateway": "10.7.0.1/24"});
    lab_with_network(&json!({}), &subnet)
}

/// When Docker Engine cleans up after a crash, an empty namespace briefly exists at the path of each exited container.
#[test]
fn an_interface_is_not_recreated_on_the_host_if_its_namespace_disappears() {
    let lab = lab_with_subnet();
    // The rule makes the interface's setup fail, so the daemon is still trying when the namespace is deleted.
    lab.sh("ip netns add 1; ip -n 1 rule add to 10.7.0.1 prohibit");
    let interface = join(&lab, "1", "10.7.0.9/24");
    lab.sh(&format!("ip link set {interface} netns 1; ip -n 1 link delete {interface}"));
    lab.wait_for_log("setting the default route");
    lab.sh("ip netns delete 1");
    let is_on_host = || lab.run(&["ip", "link", "show", &interface]).code == 0;
    let has_retried = |log: &String| log.contains("is not visible as a network namespace") || is_on_host();
    wait_until("the daemon tries again", || lab.log(), has_retried);
    assert!(!is_on_host());
    call(&lab, "DeleteEndpoint", "1", json!({}));
    assert_eq!(lab.ok(&["ps", "-aq"]), "");
}

#[test]
fn an_exited_end_of_a_wire_is_freed_while_the_other_end_is_starting() {
    let subnet = json!({"AddressSpace": "null", "Pool": "0.0.0.0/0"});
    let lab = lab_with_network(&json!({"vswitch.wire": "on"}), &subnet);
    let starting = join(&lab, "1", "");
    lab.sh("ip netns add 2");
    let exited = join(&lab, "2", "");
    lab.sh(&format!("ip link set {exited} netns 2; ip netns delete 2"));
    lab.wait_for_log("the interface disappeared from the container");
    join(&lab, "3", "");
    lab.sh(&format!("ip link show {starting}"));
}

#[test]
fn a_starting_container_keeps_its_endpoint_when_another_requests_its_port() {
    let lab = lab_with_subnet();
    let starting = join(&lab, "1", "10.7.0.8/24");
    join(&lab, "2", "10.7.0.9/24");
    let binding =
        json!({"Proto": 6, "Port": 80, "HostIP": "127.0.0.1", "HostPort": 8080, "HostPortEnd": 8080});
    let options = json!({"com.docker.network.portmap": [binding]});
    let request = json!({"NetworkID": "f".repeat(64), "EndpointID": "2".repeat(64), "Options": options});
    call(&lab, "ProgramExternalConnectivity", "1", request.clone());
    let answer = call_plugin(&lab, "/NetworkDriver.ProgramExternalConnectivity", &request.to_string());
    assert!(answer["Err"].as_str().is_some_and(|error| error.contains("8080")), "{answer}");
    lab.sh(&format!("ip link show {starting}"));
}
