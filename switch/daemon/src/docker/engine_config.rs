//! Reads the default host address of published ports from Docker Engine's command line and configuration file.
//!
//! Docker applies that setting only to its own bridges, and neither passes it to plugins nor shows it in its API.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use vswitch_proto::address;

const DRIVER: &str = "bridge";
const ADDRESS_OPTION: &str = "com.docker.network.bridge.host_binding_ipv4";

const DEFAULT_FILE: &str = "/etc/docker/daemon.json";

#[derive(Deserialize)]
struct DaemonJson {
    /// The options of new networks, by driver.
    #[serde(rename = "default-network-opts")]
    network_options: Option<BTreeMap<String, BTreeMap<String, String>>>,
}

/// Returns the address to which a new bridge would bind the ports that name none. `None` stands for all addresses. `engine` is the ID of
/// Docker's process, if this daemon can see it. Blocks.
pub fn port_address(engine: Option<i32>) -> Option<IpAddr> {
    let process = engine.map(|pid| PathBuf::from(format!("/proc/{pid}")));
    let arguments = process.as_ref().map(|process| read_words(&process.join("cmdline"))).unwrap_or_default();

    let text = in_arguments(&arguments).or_else(|| {
        let file = process.map_or(DEFAULT_FILE.into(), |process| config_file(&process, &arguments));
        in_file(&file)
    })?;

    // As a default, 0.0.0.0 includes the IPv6 addresses.
    address::ip(&text).ok().filter(|address| *address != Ipv4Addr::UNSPECIFIED)
}

/// Reads a file of `/proc` whose entries end with a null byte.
fn read_words(path: &Path) -> Vec<String> {
    let bytes = fs::read(path).unwrap_or_default();
    bytes
        .split(|byte| *byte == 0)
        .map(|word| OsStr::from_bytes(word).to_string_lossy().into_owned())
        .collect()
}

/// Returns the values of a flag, which may be written as `--flag=VALUE` or as `--flag VALUE`.
fn flag_values<'a>(arguments: &'a [String], flag: &str) -> Vec<&'a str> {
    let mut values = Vec::new();
    for (index, argument) in arguments.iter().enumerate() {
        match argument.strip_prefix(flag) {
            Some("") => values.extend(arguments.get(index + 1).map(String::as_str)),
            Some(rest) => values.extend(rest.strip_prefix('=')),
            None => {}
        }
    }
    values
}

fn in_arguments(arguments: &[String]) -> Option<String> {
    let prefix = format!("{DRIVER}={ADDRESS_OPTION}=");
    let options = flag_values(arguments, "--default-network-opt");
    options.iter().rev().find_map(|option| option.strip_prefix(&prefix)).map(String::from)
}

/// Returns the path of the configuration file of the engine with the `/proc` directory `process`. The engine may have its own mounts.
fn config_file(process: &Path, arguments: &[String]) -> PathBuf {
    let path = match flag_values(arguments, "--config-file").last() {
        Some(path) => PathBuf::from(path),
        None => rootless_file(&read_words(&process.join("environ"))).unwrap_or(DEFAULT_FILE.into()),
    };

    match path.strip_prefix("/") {
        Ok(below_root) => process.join("root").join(below_root),
        Err(_) => process.join("cwd").join(&path),
    }
}

/// Returns the default configuration file of an engine with this environment, if the engine is rootless.
fn rootless_file(environment: &[String]) -> Option<PathBuf> {
    let variable = |name: &str| {
        let value = environment.iter().find_map(|entry| entry.strip_prefix(name)?.strip_prefix('='));
        value.filter(|value| !value.is_empty()).map(PathBuf::from)
    };

    variable("ROOTLESSKIT_STATE_DIR")?;
    let directory = variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")?.join(".config")))?;
    Some(directory.join("docker/daemon.json"))
}

/// Reads the option from a configuration file. The file may have been damaged since Docker read it, which must not stop a project.
fn in_file(path: &Path) -> Option<String> {
    if !path.is_file() {
        return None;
    }

    let text = fs::read_to_string(path).map_err(|error| error.to_string());
    match text.and_then(|text| in_json(&text).map_err(|error| error.to_string())) {
        Ok(address) => address,
        Err(error) => {
            tracing::warn!(file = %path.display(), error, "cannot read {ADDRESS_OPTION} from Docker's configuration");
            None
        }
    }
}

fn in_json(text: &str) -> serde_json::Result<Option<String>> {
    // Docker accepts a byte order mark and an empty file.
    let text = text.trim_start_matches('\u{feff}').trim();
    if text.is_empty() {
        return Ok(None);
    }

    let settings: DaemonJson = serde_json::from_str(text)?;
    Ok(settings.network_options.and_then(|mut drivers| drivers.remove(DRIVER)?.remove(ADDRESS_OPTION)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> Vec<String> {
        text.split(' ').map(String::from).collect()
    }

    #[test]
    fn the_last_flag_for_bridges_sets_the_address() {
        let find = |text: &str| in_arguments(&words(&text.replace("OPTION", ADDRESS_OPTION)));
        assert_eq!(find("dockerd --default-network-opt=bridge=OPTION=::1").as_deref(), Some("::1"));
        let twice =
            "dockerd --default-network-opt=bridge=OPTION=::1 --default-network-opt bridge=OPTION=127.0.0.1";
        assert_eq!(find(twice).as_deref(), Some("127.0.0.1"));
        assert_eq!(find("dockerd --default-network-opt overlay=OPTION=::1 --default-network-opt"), None);
    }

    #[test]
    fn the_file_is_found_as_docker_finds_it() {
        let find = |text| config_file(Path::new("/proc/0"), &words(text));
        assert_eq!(find("dockerd"), Path::new("/proc/0/root/etc/docker/daemon.json"));
        assert_eq!(find("dockerd --config-file /a.json"), Path::new("/proc/0/root/a.json"));
        assert_eq!(find("dockerd --config-file=a.json"), Path::new("/proc/0/cwd/a.json"));

        let rootless = |text| rootless_file(&words(text));
        assert_eq!(rootless("HOME=/root"), None);
        assert_eq!(
            rootless("ROOTLESSKIT_STATE_DIR=/r HOME=/h"),
            Some("/h/.config/docker/daemon.json".into())
        );
        assert_eq!(
            rootless("ROOTLESSKIT_STATE_DIR=/r HOME=/h XDG_CONFIG_HOME=/c"),
            Some("/c/docker/daemon.json".into())
        );
    }

    #[test]
    fn a_file_need_not_have_the_option() {
        for text in ["", "\u{feff}{}", r#"{"ip": "127.0.0.1", "default-network-opts": {"bridge": {}}}"#] {
            assert_eq!(in_json(text).unwrap(), None, "{text}");
        }
        assert!(in_json("{").is_err());
    }
}
