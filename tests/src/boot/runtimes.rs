//! Simulated Docker, Podman and Kubernetes containers on a machine that reboots. This module sends the plugin calls that each
//! runtime sends after a boot, because the real runtimes would take seconds to start.

use std::net::IpAddr;

use anyhow::ensure;
use serde_json::{Value, json};

use crate::cni::Pod;
use crate::docker::PLUGIN;
use crate::wait::{eventually, wait_until};
use crate::{Lab, http};

/// IDs of the Docker network and the Podman container. Both stay the same across reboots.
const NETWORK: &str = "8b05faa32aeb43215f67678084a9c51afbdffe64cd91e3f5bb8267475f8bf1a7";
const CONTAINER: &str = "c7f22f8da07fb8ecc687d08377cfcdb80b4dd8624c2a8208b1a4268985e38683";

/// The state that the container runtimes keep across reboots.
#[derive(Default)]
pub struct Runtimes {
    boots: u32,
    pod: Option<Pod>,
}

impl Runtimes {
    /// Starts one container per runtime after a boot. The daemon must be running.
    pub fn start(&mut self, lab: &Lab) {
        self.boots += 1;
        self.start_docker(lab);
        self.start_podman(lab);
        // The runtime sends a normal DEL for the sandbox from the previous boot.
        if let Some(before) = &self.pod {
            before.does(lab, "DEL");
        }
        let pod = Pod::new(lab, &format!("pod{}", self.boots));
        wait_until("the pod gets its interface", || pod.call(lab, "ADD"), |added| added.code == 0);
        self.pod = Some(pod);
    }

    /// Returns the network namespace of the container that a runtime started most recently.
    fn namespace(&self, runtime: &str) -> String {
        format!("{runtime}{}", self.boots)
    }

    /// Starts the Docker container. Like Docker Engine, it first removes the endpoint from the previous boot.
    fn start_docker(&self, lab: &Lab) {
        // The first digits of the ID become part of the interface name.
        let endpoint =
            |boot: u32| json!({ "NetworkID": NETWORK, "EndpointID": format!("{boot:012x}{:052x}", 7) });
        if self.boots > 1 {
            call(lab, "Leave", &endpoint(self.boots - 1));
            call(lab, "DeleteEndpoint", &endpoint(self.boots - 1));
        }
        let create = json!({
            "NetworkID": NETWORK,
            "Options": { "com.docker.network.generic": {}, "com.docker.network.enable_ipv6": false },
            "IPv4Data": [{ "AddressSpace": "LocalDefault", "Pool": "10.7.0.0/24", "Gateway": "10.7.0.1/24" }],
            "IPv6Data": [],
        });
        call(lab, "CreateNetwork", &create);
        let with = |key: &str, value: Value| {
            let mut request = endpoint(self.boots);
            request[key] = value;
            request
        };
        let interface = json!({ "Address": "10.7.0.2/24", "AddressIPv6": "", "MacAddress": "" });
        call(lab, "CreateEndpoint", &with("Interface", interface));
        let namespace = self.namespace("docker");
        lab.sh(&format!("ip netns add {namespace}"));
        let joined = call(lab, "Join", &with("SandboxKey", format!("/run/netns/{namespace}").into()));
        let interface = joined["InterfaceName"]["SrcName"].as_str().expect("it names an interface");
        lab.sh(&format!(
            "ip link set {interface} netns {namespace} name eth0
             ip -n {namespace} address add 10.7.0.2/24 dev eth0
             ip -n {namespace} link set eth0 up
             ip -n {namespace} route add default via 10.7.0.1"
        ));
    }

    /// Starts the Podman container. Podman reuses the container ID with a new namespace, and sends no teardown for the old one.
    fn start_podman(&self, lab: &Lab) {
        let namespace = self.namespace("podman");
        lab.sh(&format!("ip netns add {namespace}"));
        let subnet = json!({ "subnet": "10.6.0.0/24", "gateway": "10.6.0.1" });
        let request = json!({
            "container_id": CONTAINER, "container_name": "podmans",
            "network": { "name": "podman", "driver": "vswitch", "subnets": [subnet] },
            "network_options": { "interface_name": "eth0" },
        });
        let command = ["/mnt/vswitch-netavark", "setup", &format!("/run/netns/{namespace}")];
        let done = || lab.run_with_input(&command, request.to_string().as_bytes());
        wait_until("Podman's container gets its interface", done, |done| done.code == 0);
    }

    /// Total number of containers that the runtimes start.
    pub const COUNT: usize = 3;

    /// Waits until each container reaches an address.
    pub fn wait_until_all_reach(&self, lab: &Lab, address: IpAddr) {
        for runtime in ["docker", "podman", "pod"] {
            let enter = format!("--net=/run/netns/{}", self.namespace(runtime));
            eventually(&format!("the container of {runtime} reaches {address}"), || {
                let ping = ["nsenter", &enter, "busybox", "ping", "-c1", "-W1", &address.to_string()];
                let ping = lab.run(&ping);
                ensure!(ping.code == 0, "{ping:?}");
                Ok(())
            });
        }
    }
}

/// Calls the network driver and, like Docker Engine, retries for a while.
fn call(lab: &Lab, name: &str, request: &Value) -> Value {
    eventually(&format!("{name} {request}"), || {
        let call = http::Request::new("POST", &format!("/NetworkDriver.{name}")).body(&request.to_string());
        let answer = call.send(&lab.path(PLUGIN))?;
        ensure!(answer.status == 200, "{answer:?}");
        Ok(serde_json::from_str(&answer.body)?)
    })
}
