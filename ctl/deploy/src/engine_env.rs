//! Passes the variables of a node's `env-files` to Docker or Podman, but not on the command line, which every user can read.
//!
//! The variables normally go into a private file. It cannot hold a line break, so a value with several lines goes into the environment of the
//! `docker` or `podman` command, which `--env=NAME` copies into the container.

use std::collections::BTreeMap;

use vswitch_cli::failure::Failure;
use vswitch_lab::Node;

/// The variables that affect `docker`, `podman`, their helper programs or a shell script that wraps them. A `*` matches any text.
const RESERVED: &[&str] = &[
    // The user's session
    "PATH",
    "HOME",
    "TMPDIR",
    "XDG_*",
    "DBUS_*",
    "NOTIFY_SOCKET",
    "LISTEN_*",
    // The C library
    "LD_*",
    "GLIBC_*",
    "MALLOC_*",
    "GCONV_PATH",
    "LOCPATH",
    "NLSPATH",
    // Shells
    "ENV",
    "IFS",
    "PS4",
    "SHELLOPTS",
    "BASHOPTS",
    "BASH_*",
    // Go programs
    "GODEBUG",
    "GOGC",
    "GOMAXPROCS",
    "GOMEMLIMIT",
    "GOTRACEBACK",
    "OTEL_*",
    // Connections
    "*_PROXY",
    "*_proxy",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
    "SSH_AUTH_SOCK",
    "SSH_ASKPASS",
    // The engines
    "DOCKER_*",
    "PODMAN_*",
    "CONTAINER_*",
    "CONTAINERS_*",
    "_CONTAINERS_*",
    "BUILDAH_*",
    // Podman's storage
    "STORAGE_DRIVER",
    "STORAGE_OPTS",
    "REGISTRY_AUTH_FILE",
    "REGISTRIES_CONFIG_PATH",
    // Network plugins
    "CNI_*",
    "NETAVARK_*",
    "VSWITCH_*",
];

fn has_line_break(value: &str) -> bool {
    value.contains(['\n', '\r'])
}

fn is_reserved(name: &str) -> bool {
    let matches = |pattern: &&str| match pattern.split_once('*') {
        Some((start, end)) => name.starts_with(start) && name.ends_with(end),
        None => name == *pattern,
    };
    // Podman would take a `*` for a pattern, and copy other variables of the user.
    name.contains('*') || RESERVED.iter().any(matches)
}

/// Checks that all of a node's variables can be passed.
pub fn check(node: &Node) -> Result<(), Failure> {
    if node.image.is_none() {
        return Ok(());
    }

    match for_command(node).keys().find(|name| is_reserved(name)) {
        Some(name) => Err(Failure::usage(format_args!(
            "node {}: the variable {name} in env-files cannot have several lines, because it would also affect Docker or \
             Podman; rename it, or mount the value as a file with binds",
            node.name
        ))),
        None => Ok(()),
    }
}

/// Returns the content of the file for `--env-file`.
pub fn for_file(node: &Node) -> String {
    let plain = node.extras.env_files.iter().filter(|(_, value)| !has_line_break(value));
    plain.map(|(name, value)| format!("{name}={value}\n")).collect()
}

/// Returns the variables for the environment of the command. It leaves out those that the node's `env` overrides.
pub fn for_command(node: &Node) -> BTreeMap<String, String> {
    let mut variables = node.extras.env_files.clone();
    variables.retain(|name, value| has_line_break(value) && !node.env.contains_key(name));
    variables
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_usual_names_of_keys_are_not_reserved() {
        for name in
            ["KEY", "SSL_CERT", "SSL_KEY", "SSH_PRIVATE_KEY", "GOOGLE_CREDENTIALS", "PATHS", "PROXY_CA"]
        {
            assert!(!is_reserved(name), "{name}");
        }
        for name in ["PATH", "LD_PRELOAD", "DOCKER_HOST", "CONTAINERS_CONF", "https_proxy", "A*"] {
            assert!(is_reserved(name), "{name}");
        }
    }
}
