//! The plugin calls of Docker Engine 29, for tests that run without that engine. They were recorded from version 29.7.2.

use std::path::PathBuf;

use anyhow::ensure;
use serde_json::{Value, json};

use crate::docker::{PLUGIN, is_late};
use crate::wait::eventually;
use crate::{Host, http};

/// The plugin's socket, as Docker sees it.
pub struct Plugin(pub PathBuf);

/// Returns the Docker ID of a network, endpoint or container with this name.
pub fn id(name: &str) -> String {
    let digits: String = name.bytes().map(|byte| format!("{byte:02x}")).collect();
    format!("{digits:0<64}")
}

impl Plugin {
    pub fn of(host: &Host) -> Plugin {
        Plugin(host.path(PLUGIN))
    }

    /// Makes a call and returns its response, which may be an error. The call is retried after a timeout.
    pub fn try_call(&self, path: &str, body: &Value) -> Value {
        eventually(&format!("POST {path} {body}"), || {
            let request = http::Request::new("POST", &format!("/{path}")).body(&body.to_string());
            let answer = request.send(&self.0)?;
            ensure!(!is_late(&answer.body), "{answer:?}");
            Ok(serde_json::from_str(&answer.body)?)
        })
    }

    /// Makes a call that must succeed.
    pub fn call(&self, path: &str, body: &Value) -> Value {
        let response = self.try_call(path, body);
        assert!(response["Err"].is_null() && response["Error"].is_null(), "{path} {body}: {response}");
        response
    }

    /// Creates a network. Each pool consists of its address space, subnet and gateway. IPv4 comes first.
    pub fn create_network(&self, network: &str, options: &Value, pools: &[[&str; 3]]) {
        let data: Vec<Value> = pools
            .iter()
            .map(
                |[space, subnet, gateway]| json!({"AddressSpace": space, "AuxAddresses": {}, "Gateway": gateway, "Pool": subnet}),
            )
            .collect();
        let options = json!({
            "com.docker.network.enable_ipv4": true,
            "com.docker.network.enable_ipv6": data.len() > 1,
            "com.docker.network.generic": options,
        });
        let request = json!({"NetworkID": id(network), "Options": options, "IPv4Data": data[..1], "IPv6Data": data[1..]});
        self.call("NetworkDriver.CreateNetwork", &request);
    }

    /// Tries to create an endpoint with an IPv4 and an IPv6 address, each of which may be empty. `options` are the user's driver options.
    pub fn try_create_endpoint(
        &self,
        network: &str,
        name: &str,
        addresses: [&str; 2],
        options: &Value,
    ) -> Value {
        let mut options = options.clone();
        options["com.docker.network.endpoint.exposedports"] = json!([]);
        options["com.docker.network.portmap"] = json!([]);
        let interface = json!({"Address": addresses[0], "AddressIPv6": addresses[1], "MacAddress": ""});
        let request = json!({"NetworkID": id(network), "EndpointID": id(name), "Interface": interface, "Options": options});
        self.try_call("NetworkDriver.CreateEndpoint", &request)
    }

    /// Creates an endpoint like [`Plugin::try_create_endpoint`], which must succeed.
    pub fn create_endpoint(&self, network: &str, name: &str, addresses: [&str; 2], options: &Value) -> Value {
        let response = self.try_create_endpoint(network, name, addresses, options);
        assert!(response["Err"].is_null(), "{name}: {response}");
        response
    }

    /// Joins an endpoint to the namespace `/run/docker/netns/NAME`, and returns the name of the interface that Docker must move there.
    pub fn join(&self, network: &str, name: &str) -> String {
        let sandbox = format!("/run/docker/netns/{name}");
        let request =
            json!({"NetworkID": id(network), "EndpointID": id(name), "SandboxKey": sandbox, "Options": {}});
        let joined = self.call("NetworkDriver.Join", &request);
        joined["InterfaceName"]["SrcName"].as_str().expect("the response names an interface").into()
    }

    /// Tries to publish port 80 of an endpoint on a host port.
    pub fn try_publish(&self, network: &str, name: &str, port: u16) -> Value {
        let binding =
            json!({"Proto": 6, "IP": "", "Port": 80, "HostIP": "", "HostPort": port, "HostPortEnd": port});
        let options = json!({
            "com.docker.network.endpoint.exposedports": [{"Proto": 6, "Port": 80}],
            "com.docker.network.portmap": [binding],
        });
        let request = json!({"NetworkID": id(network), "EndpointID": id(name), "Options": options});
        self.try_call("NetworkDriver.ProgramExternalConnectivity", &request)
    }
}
