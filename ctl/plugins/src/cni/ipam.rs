//! Delegates address allocation to an IPAM plugin (CNI 1.1, section 4), which is called with the same environment and
//! configuration.

use std::env;
use std::io::Write;
use std::net::IpAddr;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use ipnet::IpNet;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use vswitch_proto::api;
use vswitch_proto::id::MacAddr;

use super::call::Call;
use super::failure::Failure;
use super::spelling;
use crate::input;

/// Number of the main routing table.
const MAIN_TABLE: u32 = 254;

/// Metric of a default route with its own next hop and no priority. vswitchd raises it if the container already has a default route.
const ROUTE_METRIC: u32 = 511;

/// The result returned by an IPAM plugin.
#[derive(Debug, Default, PartialEq, Deserialize)]
pub(super) struct Allocated {
    #[serde(default)]
    pub(super) ips: Vec<AllocatedIp>,
    #[serde(default)]
    routes: Vec<Route>,
    pub(super) dns: Option<Value>,
}

impl Allocated {
    /// Returns the routes that send a container's traffic to the next hops that the result's default routes name. `own` lists the
    /// network's gateways, which need no such route.
    pub(super) fn routes_beside(&self, own: &[IpAddr]) -> Vec<api::Route> {
        let mut routes = Vec::new();
        for route in self.routes.iter().filter(|route| route.table.is_none_or(|table| table == MAIN_TABLE)) {
            let Some(gateway) = route.gw.filter(|gw| route.dst.contains(gw) && !own.contains(gw)) else {
                continue;
            };
            // A router gets the same routes as the containers behind it.
            if self.ips.iter().any(|ip| ip.address.addr() == gateway) {
                continue;
            }
            let Some(ip) = self.ips.iter().find(|ip| route.dst.contains(&ip.address)) else { continue };

            // The kernel accepts a next hop outside the subnet only with a route that puts it on the link.
            if !ip.address.contains(&gateway) {
                routes.push(api::Route {
                    destination: gateway.into(),
                    gateway: route.dst.network(),
                    metric: None,
                });
            }
            let metric = route.priority.filter(|priority| *priority > 0).unwrap_or(ROUTE_METRIC);
            routes.push(api::Route { destination: route.dst, gateway, metric: Some(metric) });
        }
        routes
    }
}

#[derive(Debug, PartialEq, Deserialize)]
pub(super) struct AllocatedIp {
    pub(super) address: IpNet,
    pub(super) gateway: Option<IpAddr>,
}

#[derive(Debug, PartialEq, Deserialize)]
struct Route {
    dst: IpNet,
    gw: Option<IpAddr>,
    priority: Option<u32>,
    table: Option<u32>,
}

#[derive(Deserialize)]
struct Refusal {
    code: u64,
    msg: String,
    #[serde(default)]
    details: String,
}

/// Runs a CNI command in another plugin, and returns its output.
pub(super) fn delegate(plugin: &str, call: &Call, command: &str) -> Result<Vec<u8>, Failure> {
    let failed = |reason: String| Failure::new(Failure::OWN, format!("ipam.type {plugin}: {reason}"));
    let program = find(plugin)?;
    let mut child = Command::new(program)
        .env("CNI_COMMAND", command)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .map_err(|error| failed(error.to_string()))?;

    if let Some(mut input) = child.stdin.take() {
        // Ignore write errors. If the plugin stops reading early, its exit status reports the problem.
        let _ = input.write_all(&call.config);
    }

    let answer = child.stdout.take().map_or(Ok(Vec::new()), input::read);
    if answer.is_err() {
        // Kill the plugin, because it may never stop writing.
        let _ = child.kill();
    }

    let status = child.wait().map_err(|error| failed(error.to_string()))?;
    let answer = answer.map_err(|error| failed(format!("cannot read its output: {error}")))?;
    if status.success() {
        return Ok(answer);
    }

    match decode::<Refusal>(&answer) {
        Ok(Refusal { code, msg, details }) => {
            let details = if details.is_empty() { details } else { format!("; {details}") };
            Err(Failure::new(code, format!("ipam.type {plugin}: {msg}{details}")))
        }
        Err(_) => Err(failed(format!("it failed with {status} but returned no error message"))),
    }
}

/// Requests addresses from an IPAM plugin.
pub(super) fn allocate(plugin: &str, call: &Call) -> Result<Allocated, Failure> {
    let output = delegate(plugin, call, "ADD")?;
    let decoded = decode::<Allocated>(&output);
    let allocated = decoded
        .map_err(|e| Failure::new(Failure::DECODING, format!("cannot parse the result of {plugin}: {e}")));
    let checked =
        allocated.and_then(|allocated| match allocated.routes.iter().find(|r| r.dst.prefix_len() > 0) {
            Some(Route { dst, .. }) => {
                let message = format!(
                    "ipam.routes has {dst}, but only a default route is supported; remove that entry"
                );
                Err(Failure::config(message))
            }
            None => Ok(allocated),
        });

    if checked.is_err() {
        // Ignore cleanup errors, so that the original failure is reported.
        let _ = delegate(plugin, call, "DEL");
    }
    checked
}

/// Parses the output of another plugin.
fn decode<T: DeserializeOwned>(output: &[u8]) -> serde_json::Result<T> {
    serde_json::from_value(spelling::parse(output)?.into())
}

/// Finds a plugin in the directories of `CNI_PATH`.
fn find(plugin: &str) -> Result<PathBuf, Failure> {
    let directories = env::var_os("CNI_PATH").unwrap_or_default();
    let is_name = !plugin.contains('/');
    let mut places = env::split_paths(&directories).map(|directory| directory.join(plugin));
    places.find(|path| is_name && path.is_file()).ok_or_else(|| {
        let directories = directories.to_string_lossy();
        Failure::config(format!(
            "ipam.type is {plugin:?}, which is not a plugin in {directories:?} (CNI_PATH)"
        ))
    })
}

/// Returns the MAC address that a CNI result, of any version, gives to the container's interface `name`.
pub(super) fn mac_of(result: &Map<String, Value>, name: &str) -> Option<MacAddr> {
    let interfaces = result.get("interfaces")?.as_array()?;
    let named = interfaces.iter().filter(|interface| interface["name"] == name);
    // An interface of the host, which has no sandbox, may have the same name.
    let interface =
        named.max_by_key(|interface| interface["sandbox"].as_str().is_some_and(|path| !path.is_empty()))?;
    interface["mac"].as_str()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_output_of_another_plugin_may_have_any_letter_case() {
        let result = br#"{ "IPs": [{ "Address": "10.7.0.2/24", "Gateway": "10.7.0.1" }], "Routes": null }"#;
        let ip = AllocatedIp { address: "10.7.0.2/24".parse().unwrap(), gateway: "10.7.0.1".parse().ok() };
        assert_eq!(decode::<Allocated>(result).unwrap(), Allocated { ips: vec![ip], ..Allocated::default() });
        let refusal: Refusal = decode(br#"{ "Code": 11, "Msg": "full", "Details": "a" }"#).unwrap();
        assert_eq!((refusal.code, refusal.msg.as_str(), refusal.details.as_str()), (11, "full", "a"));
    }

    #[test]
    fn a_result_names_its_interfaces() {
        let result = r#"{ "interfaces": [
            { "name": "eth0", "mac": "02:42:0A:00:00:02", "sandbox": "/run/netns/pod" },
            { "name": "eth0", "mac": "02:00:00:00:00:01" }
        ] }"#;
        let result = serde_json::from_str(result).unwrap();
        assert_eq!(mac_of(&result, "eth0"), Some("02:42:0a:00:00:02".parse().unwrap()));
        assert_eq!(mac_of(&result, "eth1"), None);
        assert_eq!(mac_of(&Map::new(), "eth0"), None);
    }
}
