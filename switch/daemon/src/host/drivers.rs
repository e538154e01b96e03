//! Client for third-party network drivers: Docker plugins that speak libnetwork's remote driver protocol.
//!
//! A driver is a program that listens on a Unix socket. It is found by name in Docker's plugin directories, either as a socket or
//! as a file that points to one. Each call is a `POST` request with a JSON body.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use axum::body::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::Request;
use hyper::client::conn::http1::handshake;
use hyper::header::HOST;
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::net::UnixStream;

use vswitch_state::{Network, Pool};
use vswitch_sys::task;

pub mod endpoint;
pub mod ipam;
pub mod passthrough;

const TIMEOUT: Duration = Duration::from_secs(10);

const ANSWER_BYTES_MAX: usize = 1 << 20;

const SOCKETS: &str = "/run/docker/plugins";

/// Directories with plugin specification files. `NAME.spec` contains the socket's URL, and `NAME.json` contains an object with
/// that URL.
const SPECIFICATIONS: [&str; 2] = ["/etc/docker/plugins", "/usr/lib/docker/plugins"];

/// Every key that vswitchd reads from a driver's response or specification file, separated by whitespace.
const KEYS: &str = "
    Addr Implements Err Error InterfaceName SrcName Gateway GatewayIPv6 StaticRoutes Destination NextHop
    LocalDefaultAddressSpace RequiresMACAddress PoolID Pool Data Address";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Driver {
    name: String,
    socket: PathBuf,
}

#[derive(Debug, thiserror::Error)]
pub enum DriverError {
    #[error(
        "there is no driver {0:?}: use bridge, overlay or macvlan, or start a plugin of that name with its socket in /run/docker/plugins"
    )]
    Unknown(String),
    #[error("{} does not specify a Unix socket, and vswitch supports only Unix sockets", .0.display())]
    NoSocket(PathBuf),
    #[error("cannot read {}: {}; check its permissions", .0.display(), .1)]
    Unreadable(PathBuf, io::Error),
    #[error("the driver {name} cannot be reached at {}: {reason}; start it", socket.display())]
    Unreachable { name: String, socket: PathBuf, reason: String },
    #[error("the driver {name} at {} did not answer {call} within {} s", socket.display(), TIMEOUT.as_secs())]
    Late { name: String, socket: PathBuf, call: String },
    #[error("the driver {name} refuses {call}: {reason}")]
    Refused { name: String, call: String, reason: String },
}

impl DriverError {
    /// Returns whether the driver was unreachable or did not respond, in which case the call should be retried.
    pub fn is_absence(&self) -> bool {
        matches!(self, DriverError::Unknown(_) | DriverError::Unreachable { .. } | DriverError::Late { .. })
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Joined {
    pub interface_name: InterfaceName,
    pub gateway: String,
    #[serde(rename = "GatewayIPv6")]
    pub gateway_ipv6: String,
    pub static_routes: Option<Vec<StaticRoute>>,
}

/// Name of the host interface that a network driver provides to be moved into the container.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct InterfaceName {
    pub src_name: String,
}

/// A route to a prefix, either through a next hop or directly connected.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StaticRoute {
    pub destination: String,
    pub next_hop: String,
}

impl Driver {
    pub fn find(name: &str) -> Result<Driver, DriverError> {
        let unknown = || DriverError::Unknown(name.into());
        if name.is_empty() || name.contains(['/', '\0']) {
            return Err(unknown());
        }

        let sockets = [format!("{SOCKETS}/{name}.sock"), format!("{SOCKETS}/{name}/{name}.sock")];
        if let Some(socket) = sockets.map(PathBuf::from).into_iter().find(|path| path.exists()) {
            return Ok(Driver { name: name.into(), socket });
        }

        for directory in SPECIFICATIONS.map(Path::new) {
            for file in ["spec", "json"].map(|kind| directory.join(format!("{name}.{kind}"))) {
                let text = match vswitch_sys::text::read(&file) {
                    Ok(text) => text,
                    Err(error) if file.exists() => return Err(DriverError::Unreadable(file, error)),
                    Err(_) => continue,
                };
                let socket = named_socket(&text).ok_or(DriverError::NoSocket(file))?;
                return Ok(Driver { name: name.into(), socket });
            }
        }

        Err(unknown())
    }

    /// Checks that the plugin implements `kind`, which is `NetworkDriver` or `IpamDriver`.
    pub async fn activate(&self, kind: &str) -> Result<(), DriverError> {
        let call = "Plugin.Activate";
        let manifest = self.call(call, &json!({})).await?;
        let is_it =
            manifest["Implements"].as_array().is_some_and(|kinds| kinds.iter().any(|name| name == kind));
        if is_it { Ok(()) } else { Err(self.refusal(call, format!("it does not implement {kind}"))) }
    }

    /// Returns the error for a call whose response is unusable.
    pub fn refusal(&self, call: &str, reason: String) -> DriverError {
        DriverError::Refused { name: self.name.clone(), call: call.into(), reason }
    }

    pub async fn create_network(&self, network: &Network) -> Result<(), DriverError> {
        self.activate("NetworkDriver").await?;
        let data = |ipv6: bool| {
            let pools = network.pools.iter().filter(|pool| pool.is_ipv6() == ipv6);
            pools.map(ipam_data).collect::<Vec<Value>>()
        };
        let mut options = json!({ "com.docker.network.generic": network.driver_options() });
        if network.internal {
            options["com.docker.network.internal"] = true.into();
        }
        options["com.docker.network.enable_ipv6"] = network.ipv6.into();
        let request = json!({
            "NetworkID": network.id, "Options": options, "IPv4Data": data(false), "IPv6Data": data(true),
        });
        self.call("NetworkDriver.CreateNetwork", &request).await.map(drop)
    }

    pub async fn delete_network(&self, network: &Network) -> Result<(), DriverError> {
        self.call("NetworkDriver.DeleteNetwork", &json!({ "NetworkID": network.id })).await.map(drop)
    }

    pub async fn call(&self, call: &str, request: &Value) -> Result<Value, DriverError> {
        let Driver { name, socket } = self;
        let late = |_| DriverError::Late { name: name.clone(), socket: socket.clone(), call: call.into() };
        let answered = tokio::time::timeout(TIMEOUT, self.exchange(call, request)).await.map_err(late)?;
        let (is_done, answer) = answered.map_err(|reason| DriverError::Unreachable {
            name: name.clone(),
            socket: socket.clone(),
            reason,
        })?;

        let reason =
            ["Err", "Error"].iter().find_map(|key| answer[*key].as_str().filter(|text| !text.is_empty()));
        match reason {
            None if is_done => Ok(answer),
            reason => {
                let reason = reason.unwrap_or("no reason given").replace('\n', " ");
                Err(DriverError::Refused { name: name.clone(), call: call.into(), reason })
            }
        }
    }

    /// Sends a request to the driver. Returns whether the HTTP status indicates success, and the response body.
    async fn exchange(&self, call: &str, request: &Value) -> Result<(bool, Value), String> {
        let stream = UnixStream::connect(&self.socket).await.map_err(|error| error.to_string())?;
        let (mut sender, connection) =
            handshake(TokioIo::new(stream)).await.map_err(|error| error.to_string())?;
        // This task exits once the response is complete.
        task::spawn(async move { _ = connection.await });

        let body = Full::new(Bytes::from(request.to_string()));
        let request = Request::post(format!("/{call}"))
            .header(HOST, "plugin")
            .header("Accept", "application/vnd.docker.plugins.v1.2+json")
            .body(body)
            .map_err(|error| error.to_string())?;

        let response = sender.send_request(request).await.map_err(|error| error.to_string())?;
        let is_done = response.status().is_success();

        let body = Limited::new(response.into_body(), ANSWER_BYTES_MAX).collect().await;
        let body = body.map_err(|error| error.to_string())?.to_bytes();
        Ok((is_done, normalized(serde_json::from_slice(&body).unwrap_or_default())))
    }
}

/// Gives the keys in a driver's JSON their documented spelling, and removes nulls. Drivers are written for Docker, whose Go
/// decoder matches keys in any letter case and treats null as absent.
fn normalized(value: Value) -> Value {
    let entry = |(key, value): (String, Value)| {
        let known = KEYS.split_ascii_whitespace().find(|known| known.eq_ignore_ascii_case(&key));
        (!value.is_null()).then(|| (known.map_or(key, String::from), normalized(value)))
    };
    match value {
        Value::Object(object) => Value::Object(object.into_iter().filter_map(entry).collect()),
        Value::Array(list) => list.into_iter().map(normalized).collect(),
        other => other,
    }
}

/// Describes an address pool for a driver. Every address includes the prefix length, which Docker's own types require.
fn ipam_data(pool: &Pool) -> Value {
    let with_prefix = |ip: &IpAddr| format!("{ip}/{}", pool.subnet.prefix_len());
    let aux = pool.aux_addresses.iter().map(|(name, ip)| (name, with_prefix(ip)));
    json!({
        "AddressSpace": "vswitch",
        "Pool": pool.subnet,
        "Gateway": with_prefix(&pool.gateway),
        "AuxAddresses": aux.collect::<BTreeMap<_, _>>(),
    })
}

fn named_socket(text: &str) -> Option<PathBuf> {
    let object = serde_json::from_str(text).ok().map(normalized);
    let url = object.as_ref().and_then(|object| object["Addr"].as_str()).unwrap_or(text);
    url.trim().strip_prefix("unix://").filter(|path| path.starts_with('/')).map(PathBuf::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sockets_are_named_by_files() {
        assert_eq!(named_socket("unix:///run/a.sock\n"), Some("/run/a.sock".into()));
        assert_eq!(named_socket(r#"{"Name":"a","Addr":"unix:///b"}"#), Some("/b".into()));
        assert_eq!(named_socket(r#"{"name":"a","addr":"unix:///b"}"#), Some("/b".into()));
        for other in ["tcp://127.0.0.1:9", r#"{"Addr":"https://a"}"#, "", "unix://a"] {
            assert_eq!(named_socket(other), None, "{other}");
        }
        for name in ["", "../a", "no-such-driver"] {
            assert!(matches!(Driver::find(name), Err(DriverError::Unknown(_))), "{name}");
        }
    }

    #[test]
    fn answers_may_lack_fields() {
        let joined: Joined =
            serde_json::from_str(r#"{"InterfaceName":{"SrcName":"v0","DstPrefix":"eth"}}"#).unwrap();
        assert_eq!((joined.interface_name.src_name.as_str(), joined.gateway.as_str()), ("v0", ""));
        let null: Joined = serde_json::from_str(r#"{"StaticRoutes":null}"#).unwrap();
        assert!(null.static_routes.is_none());
    }
}
