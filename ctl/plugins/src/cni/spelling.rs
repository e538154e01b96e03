//! Matches JSON keys in any letter case, as Go's `encoding/json` does for the reference plugins.
//!
//! Runtimes rely on this: containerd, Nomad and nerdctl send `HostPort` where the CNI conventions say `hostPort`. Each input is
//! normalized once, so that the other modules see only the conventional spelling.

use std::mem;

use serde_json::{Map, Value};

/// Every key that the plugin reads from a configuration or from another plugin's output, separated by whitespace.
const KEYS: &str = "
    cniVersion name type capabilities args cni ipam ipMasq dns runtimeConfig prevResult
    network driver subnet subnet6 gateway ipRange ipv6 internal mtu options host create socket
    portMappings hostPort containerPort protocol hostIP ips mac aliases
    bandwidth ingressRate ingressBurst egressRate egressBurst
    cni.dev/valid-attachments cni.dev/attachments containerID ifname
    interfaces address version routes dst gw priority table code msg details";

/// Keys whose values are maps with keys that the user chooses. As in Go, such keys are case-sensitive.
const MAPS: [&str; 2] = ["options", "aliases"];

/// Keys for which null means an empty list, which differs from an absent key.
pub(super) const ATTACHMENT_LISTS: [&str; 2] = ["cni.dev/valid-attachments", "cni.dev/attachments"];

/// Returns the conventional spelling of a key, or `None` if the plugin does not read the key.
pub(super) fn conventional(key: &str) -> Option<&'static str> {
    KEYS.split_ascii_whitespace().find(|known| known.eq_ignore_ascii_case(key))
}

/// Parses a JSON object and normalizes it.
pub(super) fn parse(text: &[u8]) -> serde_json::Result<Map<String, Value>> {
    let mut object = serde_json::from_slice(text)?;
    normalize(&mut object);
    Ok(object)
}

/// Gives all known keys their conventional spelling, at any depth, and removes those whose value is null. If a key appears in
/// several spellings, the conventional one wins, because runtimes use it to override the values in a file.
fn normalize(object: &mut Map<String, Value>) {
    for (key, mut value) in mem::take(object) {
        let Some(known) = conventional(&key) else {
            object.insert(key, value);
            continue;
        };

        let is_absent = value.is_null() && !ATTACHMENT_LISTS.contains(&known);
        if is_absent || (key != known && object.contains_key(known)) {
            continue;
        }

        match &mut value {
            Value::Object(inner) if !MAPS.contains(&known) => normalize(inner),
            Value::Array(list) => list.iter_mut().filter_map(Value::as_object_mut).for_each(normalize),
            _ => {}
        }
        object.insert(known.into(), value);
    }
}
