//! Generates the reference of the HTTP API, and compares it with the daemon.

use std::collections::BTreeSet;
use std::process::Command;
use std::{fs, mem};

use regex_lite::Regex;
use schemars::SchemaGenerator;
use schemars::generate::SchemaSettings;
use serde_json::{Map, Value, json};
use vswitch_needs::Need;
use vswitch_proto::api::{Error, ErrorKind, Event};
use vswitch_tests::pages::root;
use vswitch_tests::process::Output;
use vswitch_tests::{Cluster, Lab};

use super::routes::{self, Body, GROUPS, Route};
use super::{check, check_file, lab_with_cluster, table};

/// Returns a generator for the JSON Schema dialect of OpenAPI 3.1.
fn generator() -> SchemaGenerator {
    let settings = SchemaSettings::draft2020_12().with(|settings| {
        settings.definitions_path = "/components/schemas".into();
        settings.meta_schema = None;
    });
    settings.into_generator()
}

/// Returns the OpenAPI `content` object of a body, or `None` if it has no content.
fn content(body: Body, generator: &mut SchemaGenerator) -> Option<Value> {
    match body {
        Body::Json { schema, .. } => Some(json!({ "application/json": { "schema": schema(generator) } })),
        Body::Media(media) if media.starts_with("text/") => {
            Some(json!({ media: { "schema": { "type": "string" } } }))
        }
        Body::Media(media) => Some(json!({ media: { "schema": { "type": "string", "format": "binary" } } })),
        Body::Empty | Body::Upgrade => None,
    }
}

fn parameters(signature: &str, response: Body) -> Vec<Value> {
    let (_, path, query) = routes::split(signature);
    let parameter = |name: &str, place: &str, kind: &str| {
        let schema = json!({ "type": kind.trim_end_matches('!') });
        json!({ "name": name, "in": place, "required": kind.ends_with('!'), "schema": schema })
    };

    let mut parameters = Vec::new();
    for name in path.split('/').filter_map(|segment| segment.strip_prefix('{')?.strip_suffix('}')) {
        parameters.push(parameter(name, "path", "string!"));
    }
    parameters.extend(query.iter().map(|(name, kind)| parameter(name, "query", kind)));
    if matches!(response, Body::Upgrade) {
        let mut upgrade = parameter("Upgrade", "header", "string!");
        upgrade["schema"]["pattern"] = json!("^vswitch-stream$");
        upgrade["schema"]["default"] = json!("vswitch-stream");
        parameters.push(upgrade);
    }
    parameters
}

fn responses(response: Body, generator: &mut SchemaGenerator) -> Value {
    let statuses: &[u16] = match response {
        Body::Json { statuses, .. } => statuses,
        Body::Media(_) => &[200],
        Body::Empty => &[204],
        Body::Upgrade => &[101],
    };

    let mut responses = json!({ "default": { "$ref": "#/components/responses/Error" } });
    for status in statuses {
        responses[status.to_string()] = match status {
            101 => json!({ "description": "Upgraded to `vswitch-stream`." }),
            204 => json!({ "description": "Success." }),
            _ => json!({ "description": "Success.", "content": content(response, generator) }),
        };
    }
    responses
}

fn operation(group: &str, route: &Route, generator: &mut SchemaGenerator) -> Value {
    let &(id, signature, request, response, summary) = route;
    let mut operation = json!({
        "operationId": id,
        "tags": [group],
        "summary": summary,
        "parameters": parameters(signature, response),
        "responses": responses(response, generator),
    });

    if let Some(content) = content(request, generator) {
        // The daemon takes a missing JSON body for an empty object.
        let is_optional = matches!(request, Body::Json { decode, .. } if decode(b"{}").is_ok());
        operation["requestBody"] = json!({ "content": content, "required": !is_optional });
    }
    operation
}

/// Returns the schemas of all types that the generator has seen, with corrections to the derived ones.
fn schemas(generator: &mut SchemaGenerator) -> Value {
    let mut schemas = Value::Object(generator.take_definitions(true));

    // ipnet's pattern for IPv6 also matches IPv4, so its `oneOf` would reject every IPv4 network.
    let ip_net = schemas["IpNet"].as_object_mut().unwrap();
    let families = ip_net.remove("oneOf").unwrap();
    ip_net.insert("anyOf".into(), families);

    // openapi-python-client omits a variant that contains an object without a name.
    let variants = schemas["RestartPolicy"]["oneOf"].as_array_mut().unwrap();
    let on_failure =
        variants.iter_mut().find_map(|variant| variant.pointer_mut("/properties/on-failure")).unwrap();
    let fields = mem::replace(on_failure, json!({ "$ref": "#/components/schemas/OnFailure" }));
    schemas["OnFailure"] = fields;

    schemas.as_object_mut().unwrap().values_mut().for_each(merge_string_variants);
    schemas
}

/// Merges the string variants of a `oneOf` into one `enum`, and moves their descriptions to that of the type.
///
/// schemars writes a `const` for each documented variant, but a client from openapi-python-client accepts only the first `const`.
fn merge_string_variants(schema: &mut Value) {
    let Some(variants) = schema["oneOf"].as_array() else { return };
    let (strings, mut others): (Vec<Value>, Vec<Value>) =
        variants.iter().cloned().partition(|variant| variant["type"] == "string");
    if strings.is_empty() {
        return;
    }

    let mut values = Vec::new();
    let mut paragraphs = Vec::from_iter(schema["description"].as_str().map(String::from));
    for variant in &strings {
        values.extend(variant["enum"].as_array().into_iter().flatten().chain(variant.get("const")));
        if let Some(description) = variant["description"].as_str() {
            paragraphs.push(format!("`{}`: {description}", variant["const"]));
        }
    }

    let merged = json!({ "type": "string", "enum": values });
    if others.is_empty() {
        *schema = merged;
    } else {
        others.insert(0, merged);
        schema["oneOf"] = others.into();
    }
    schema["description"] = paragraphs.join("\n\n").into();
}

/// Generates the OpenAPI document.
pub fn document() -> Value {
    let (mut generator, mut paths) = (generator(), Value::Object(Map::new()));
    for (group, route) in GROUPS.iter().flat_map(|(group, all)| all.iter().map(move |route| (group, route))) {
        let (method, path, _) = routes::split(route.1);
        paths[path][method.to_lowercase()] = operation(group, route, &mut generator);
    }
    let error = json!({ "application/json": { "schema": generator.subschema_for::<Error>() } });
    // No body has this type, but the data of each server-sent event does.
    generator.subschema_for::<Event>();
    let mut document = json!({
        "openapi": "3.1.0",
        "info": { "title": "vswitchd HTTP API", "version": env!("CARGO_PKG_VERSION") },
        "paths": paths,
        "components": {
            "responses": { "Error": { "description": "The request failed.", "content": error } },
            "schemas": schemas(&mut generator),
        },
    });
    document.sort_all_objects();
    document
}

#[test]
fn the_openapi_document_matches_the_types() {
    check_file("openapi.json", &format!("{:#}\n", document()));
}

/// Returns the name of a body for a table cell.
fn name(body: Body) -> String {
    let Body::Json { schema, .. } = body else {
        return match body {
            Body::Media(media) => format!("`{media}`"),
            Body::Upgrade => "connection upgrade".into(),
            _ => String::new(),
        };
    };
    let schema = schema(&mut generator()).to_value();
    let name = |schema: &Value| Some(schema["$ref"].as_str()?.rsplit('/').next()?.to_owned());
    match name(&schema["items"]) {
        Some(item) => format!("array of `{item}`"),
        None => format!("`{}`", name(&schema).expect("a body is a named type")),
    }
}

#[test]
fn the_page_lists_every_route() {
    let row = |&(_, signature, request, response, summary): &Route| {
        let (method, path, query) = routes::split(signature);
        let query: Vec<String> = query.iter().map(|(name, _)| format!("`{name}`")).collect();
        [format!("`{method} {path}`"), summary.into(), query.join(", "), name(request), name(response)]
    };
    let head = ["Route", "Description", "Query parameters", "Request", "Response"];
    let mut tables: Vec<_> =
        GROUPS.iter().map(|(group, all)| (*group, table(head, all.iter().map(row)))).collect();
    let kinds = {
        use ErrorKind::*;
        [Invalid, NotFound, Conflict, Busy, Failed, NoQuorum]
    };
    let row = |kind: ErrorKind| {
        [format!("`{}`", json!(kind)), kind.http_status().to_string(), kind.exit_code().to_string()]
    };
    tables.push(("errors", table(["Kind", "HTTP status", "Exit code of `vswitchctl`"], kinds.map(row))));
    check("api.md", &tables);
}

/// axum cannot list the routes of a router, so they are read from its source.
#[test]
fn the_routes_are_those_of_the_daemon() {
    let source = fs::read_to_string(root().join("switch/daemon/src/http/mod.rs")).unwrap();
    let method = Regex::new(r"\b(get|post|put|delete|patch)\(").unwrap();
    let mut served = BTreeSet::new();
    for call in source.split("#[cfg(test)]").next().unwrap().split(".route(").skip(1) {
        let path = call.split('"').nth(1).unwrap();
        let prefix = if path == "/metrics" { "" } else { "/v1" };
        served.extend(
            method.captures_iter(call).map(|found| (found[1].to_uppercase(), format!("{prefix}{path}"))),
        );
    }
    let listed = routes::all().map(|route| routes::split(route.1));
    assert_eq!(listed.map(|(method, path, _)| (method.into(), path.into())).collect::<BTreeSet<_>>(), served);
}

#[test]
fn responses_have_the_documented_types() {
    let lab = lab_with_cluster();
    for &(_, signature, _, response, _) in routes::all() {
        let (("GET", path, _), Body::Json { decode, .. }) = (routes::split(signature), response) else {
            continue;
        };
        let path = path.replace("{network}", "bridge").replace("{container}", "c").replace("{object}", "c");
        let query = if path == "/v1/trace" { "?from=c&to=192.0.2.1" } else { "" };
        let answer = lab.http("GET", &format!("{path}{query}"), "");
        assert_eq!(answer.status, 200, "{path}: {answer:?}");
        decode(answer.body.as_ref()).unwrap_or_else(|error| panic!("{path}: {error}"));
    }
}

/// The scripts know only the OpenAPI document, so they share no code with the daemon or with the document's generator.
#[test]
fn real_requests_and_responses_of_every_route_match_the_openapi_document() {
    // Without root, every start of a container has a warning, so some responses never occur.
    Need::Root.require();
    Need::Installed("/usr/lib/python3/dist-packages/jsonschema").require();
    let cluster = Cluster::unjoined(2);
    cluster.labs[0].sh("ip netns add adopted");

    let mut python = Command::new("/usr/bin/python3");
    python.arg("-B").arg(root().join("tests/suites/reference/every_route.py"));
    python.arg(root().join("docs/openapi.json")).args(cluster.labs.iter().map(Lab::socket));
    let output = Output::of(python, b"");
    assert_eq!(output.code, 0, "{}", output.stderr);
}
