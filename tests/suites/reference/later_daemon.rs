//! The clients accept the keys and values that a later daemon adds, as `docs/compatibility.md` promises.
//!
//! A proxy in front of a real daemon plays the later one. It follows the OpenAPI document, so it also covers types that are added later.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};

use serde_json::{Value, json};
use vswitch_proto::api::ErrorKind;
use vswitch_tests::Lab;
use vswitch_tests::cni::Pod;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::http::Request;
use vswitch_tests::process::Output;
use vswitch_tests::wait::wait_until;

use super::{api, lab_with_cluster};

/// Path of the proxy's socket on the machine.
const SOCKET: &str = "/tmp/later.sock";

/// The enums of responses that must not gain values, because no existing value could replace an unknown one in an older client.
const CLOSED: &[(&str, &[&str])] = &[
    ("FdbKind", &["endpoint", "learned", "static"]),
    ("Membership", &["alone", "fenced", "member"]),
    ("Object", &["container", "network"]),
    ("Role", &["learner", "voter"]),
    ("SocketProtocol", &["stream", "vhost-user"]),
    ("SocketStatus", &["connected", "running", "waiting"]),
];

fn members(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

fn elements(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

fn is_closed(name: &str) -> bool {
    CLOSED.iter().any(|(closed, _)| *closed == name)
}

/// Returns the name of the type that a schema refers to.
fn referred(schema: &Value) -> Option<&str> {
    schema["$ref"].as_str()?.strip_prefix("#/components/schemas/")
}

/// Adds the names of all types that occur in a part of the document, directly or through other types.
fn add_types(document: &Value, part: &Value, types: &mut BTreeSet<String>) {
    if let Some(name) = referred(part)
        && types.insert(name.into())
    {
        add_types(document, &document["components"]["schemas"][name], types);
    }

    for inner in members(part).map(|(_, inner)| inner).chain(elements(part)) {
        add_types(document, inner, types);
    }
}

/// Returns the names of all types that occur in a response or an event.
fn response_types(document: &Value) -> BTreeSet<String> {
    let mut types = BTreeSet::new();
    for (_, operation) in members(&document["paths"]).flat_map(|(_, operations)| members(operations)) {
        add_types(document, &operation["responses"], &mut types);
    }
    add_types(document, &json!([reference("Error"), reference("Event")]), &mut types);
    types
}

fn reference(name: &str) -> Value {
    json!({ "$ref": format!("#/components/schemas/{name}") })
}

/// Returns the names of an enum's variants. Other types have none.
fn variants(schema: &Value) -> BTreeSet<&str> {
    let mut names: BTreeSet<&str> = elements(&schema["enum"]).filter_map(Value::as_str).collect();
    for variant in elements(&schema["oneOf"]) {
        names.extend(variants(variant));
        names.extend(elements(&variant["required"]).filter_map(Value::as_str));
    }
    names
}

/// Changes the responses of a daemon.
struct Proxy {
    daemon: PathBuf,
    document: Value,
    /// Names of the types that the responses have contained.
    seen: Mutex<BTreeSet<String>>,
}

impl Proxy {
    /// Adds a key to every struct in a value, and gives every enum that is not closed a new value.
    fn extend(&self, schema: &Value, value: &mut Value) {
        if value.is_null() {
            return;
        }

        if let Some(name) = referred(schema) {
            self.seen.lock().unwrap().insert(name.into());
            let named = &self.document["components"]["schemas"][name];
            if !variants(named).is_empty() && !is_closed(name) {
                *value = json!("later");
                return;
            }
            self.extend(named, value);
        }

        for alternative in ["anyOf", "oneOf", "allOf"].iter().flat_map(|key| elements(&schema[key])) {
            self.extend_members(alternative, value);
            if referred(alternative).is_some() {
                self.extend(alternative, value);
            }
        }

        self.extend_members(schema, value);
        if schema["properties"].is_object() {
            value["later"] = json!({ "key": [1, "two"] });
        }
    }

    /// Extends the elements of an array, or the values of an object.
    fn extend_members(&self, schema: &Value, value: &mut Value) {
        for item in value.as_array_mut().into_iter().flatten() {
            self.extend(&schema["items"], item);
        }

        for (key, inner) in value.as_object_mut().into_iter().flatten() {
            self.extend(schema["properties"].get(key).unwrap_or(&schema["additionalProperties"]), inner);
        }
    }

    fn extend_text(&self, schema: &Value, text: &str) -> String {
        let mut value = serde_json::from_str(text).unwrap();
        self.extend(schema, &mut value);
        value.to_string()
    }

    /// Returns the schema of a successful JSON response.
    fn schema(&self, method: &str, path: &str, status: u16) -> Option<&Value> {
        let segments: Vec<&str> = path.split('/').collect();
        let mut routes = members(&self.document["paths"]).filter(|(route, _)| {
            route.split('/').count() == segments.len()
                && route
                    .split('/')
                    .zip(&segments)
                    .all(|(part, segment)| part == *segment || part.starts_with('{'))
        });

        let operation = routes.find_map(|(_, operations)| operations.get(method.to_lowercase()))?;
        operation["responses"][status.to_string()]["content"]["application/json"].get("schema")
    }

    /// Returns the body that the later daemon sends instead of `body`.
    fn later_body(&self, method: &str, path: &str, status: u16, body: &str) -> String {
        if status >= 400 {
            // Clients rely on the existing kinds, so the later daemon keeps them. Its new errors concern the name `later`.
            let is_new = path.ends_with("/later");
            return if is_new { self.extend_text(&reference("Error"), body) } else { body.into() };
        }

        if path == "/v1/events" {
            let events = body.lines().filter_map(|line| line.strip_prefix("data:"));
            return events
                .map(|data| format!("later: 1\ndata: {}\n\n", self.extend_text(&reference("Event"), data)))
                .collect();
        }

        let Some(schema) = self.schema(method, path, status) else { return body.into() };
        self.extend_text(schema, body)
    }

    /// Forwards one request. The response must have an end.
    fn serve(&self, mut client: &UnixStream) -> anyhow::Result<()> {
        let mut reader = BufReader::new(client);
        let head: Vec<String> =
            reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
        let [method, uri, _] = head.first().map_or("", String::as_str).split(' ').collect::<Vec<_>>()[..]
        else {
            anyhow::bail!("not a request: {head:?}");
        };

        let length = head.iter().find_map(|line| line.strip_prefix("content-length: "));
        let mut body = String::new();
        reader.take(length.unwrap_or("0").parse()?).read_to_string(&mut body)?;

        let answer = Request::new(method, uri).json(&body).send(&self.daemon)?;
        let path = uri.split('?').next().unwrap_or(uri);
        let body = self.later_body(method, path, answer.status, &answer.body);
        Ok(write!(client, "HTTP/1.1 {} \r\ncontent-length: {}\r\n\r\n{body}", answer.status, body.len())?)
    }
}

/// A proxy that listens on [`SOCKET`] until it is dropped.
struct LaterDaemon<'a> {
    lab: &'a Lab,
    proxy: Arc<Proxy>,
    /// The listening socket, as a type that can be shut down.
    listener: UnixStream,
    thread: Option<JoinHandle<()>>,
}

impl LaterDaemon<'_> {
    fn start(lab: &Lab) -> LaterDaemon<'_> {
        let proxy =
            Arc::new(Proxy { daemon: lab.socket(), document: api::document(), seen: Mutex::default() });
        let listener = UnixListener::bind(lab.path(SOCKET)).unwrap();
        let copy = UnixStream::from(std::os::fd::OwnedFd::from(listener.try_clone().unwrap()));

        let shared = Arc::clone(&proxy);
        let thread = thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                let proxy = Arc::clone(&shared);
                thread::spawn(move || {
                    proxy.serve(&client).inspect_err(|error| eprintln!("proxy: {error:#}"))
                });
            }
        });
        LaterDaemon { lab, proxy, listener: copy, thread: Some(thread) }
    }

    fn ctl(&self, command: &str) -> Output {
        self.lab.ctl(&words(&format!("-H unix://{SOCKET} {command}")))
    }

    fn ok(&self, command: &str) -> String {
        let output = self.ctl(command);
        assert_eq!(output.code, 0, "{command}: {output:?}");
        output.stdout
    }
}

impl Drop for LaterDaemon<'_> {
    fn drop(&mut self) {
        self.listener.shutdown(Shutdown::Both).unwrap();
        self.thread.take().map(JoinHandle::join);
    }
}

fn words(command: &str) -> Vec<&str> {
    command.split(' ').collect()
}

#[test]
fn closed_enums_gain_no_values() {
    let document = api::document();
    for (name, values) in CLOSED {
        let found = Vec::from_iter(variants(&document["components"]["schemas"][name]));
        assert_eq!(found, *values, "older clients fail on a new value of {name}; add a key instead");
    }
}

/// Checks the commands whose output depends on the new values.
fn check_new_values(lab: &Lab, later: &LaterDaemon<'_>) {
    lab.sh("ip link add u0 up type veth peer u1; ip link set u1 up; ip address add 10.77.0.9/24 dev u0");
    let nodes = || lab.http("GET", "/v1/nodes", "").body;
    wait_until("the node reports the overlap", nodes, |nodes| nodes.contains("the host's LAN"));

    assert_eq!(later.ok("node ls --format={{.Status}}"), "Unknown\n");
    for command in ["doctor", "cluster health"] {
        let output = later.ctl(command);
        assert_eq!(output.code, 1, "{output:?}");
        assert_says(&(output.stdout + &output.stderr), &["overlaps with 10.77.0.0/24"]);
    }

    let refused = later.ctl("network rm later");
    assert_eq!((refused.code, refused.stderr), (1, lab.ctl(&words("network rm later")).stderr));
}

#[test]
fn clients_accept_new_keys_and_values() {
    let lab = lab_with_cluster();
    let later = LaterDaemon::start(&lab);

    later.ok("network create --subnet=10.77.0.0/24 --route=10.9.0.0/16=10.77.0.7 pods");
    later.ok("run -d --name=web --net=pods -p=8080:80 -- sleep 100000");
    later.ok("vm add --name=guest");
    later.ok("impair set c:eth0 --delay=1ms");

    let pod = Pod::new(&lab, "pod").with("subnet", Value::Null).with("socket", json!(SOCKET));
    let added = pod.does(&lab, "ADD");
    assert_eq!(added["routes"][1], json!({ "dst": "10.9.0.0/16", "gw": "10.77.0.7" }));
    pod.with("prevResult", added).does(&lab, "CHECK");
    pod.does(&lab, "DEL");

    for command in
        ["network ls", "inspect web pods guest", "graph", "version", "cluster token show", "port web"]
    {
        assert_eq!(later.ok(command), lab.ok(&words(command)), "{command}");
    }
    for command in [
        "ps -a",
        "top c",
        "info",
        "stats",
        "port ls",
        "fdb show",
        "flow ls",
        "drops",
        "impair ls",
        "trace c 192.0.2.1",
        "cluster status",
    ] {
        later.ok(command);
    }
    assert_says(&later.ok("events --since=1h --until=0s"), &["container start", "name=web"]);
    check_new_values(&lab, &later);

    let document = &later.proxy.document;
    let mut untested = response_types(document);
    untested.retain(|name| {
        let schema = &document["components"]["schemas"][name];
        let is_strict = !variants(schema).is_empty() || schema["additionalProperties"] == false;
        is_strict && !later.proxy.seen.lock().unwrap().contains(name)
    });
    assert!(
        untested.is_empty(),
        "no command above has received these enums and strict structs: {untested:?}"
    );
}

#[test]
fn requests_with_new_keys_or_values_are_refused() {
    let lab = Lab::new();
    let route = json!({ "destination": "10.9.0.0/16", "gateway": "172.17.0.7", "later": 1 });
    let impairment = json!({ "targets": [], "impairment": { "later": 1 } });

    for (path, body, reason) in [
        ("networks/bridge/connect", json!({ "container": "c", "routes": [route] }), "unknown field `later`"),
        ("impairments/set", impairment, "unknown field `later`"),
        ("vms", json!({ "name": "a", "sockets": { "protocol": "later" } }), "unknown variant `later`"),
    ] {
        let (kind, message) = lab.http("POST", &format!("/v1/{path}"), &body.to_string()).error();
        assert_eq!(kind, ErrorKind::Invalid, "{message}");
        assert_says(&message, &[reason]);
    }
}
