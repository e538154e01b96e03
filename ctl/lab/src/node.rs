//! Lab nodes, built from the merged settings of all levels.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use vswitch_proto::id::Name;

use crate::extras::Extras;
use crate::hosts::HostName;
use crate::levels::{Level, Text};
use crate::limits::PORTS_MAX;
use crate::startup::Startup;
use crate::vm::Vm;
use crate::{Place, Problem};

/// The kind of a node. containerlab's other kinds are vendor network operating systems, which are not supported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    Linux,
    /// A [virtual machine](crate::vm).
    Vm,
    Bridge,
    /// The host itself. The node's commands run directly on the host.
    Host,
    /// A container that another program runs.
    ExtContainer,
}

impl Kind {
    /// Whether the lab creates a container for a node of this kind.
    pub const fn is_own(self) -> bool {
        matches!(self, Kind::Linux | Kind::Vm)
    }

    pub const fn as_str(self) -> &'static str {
        match self {
            Kind::Linux => "linux",
            Kind::Vm => "vm",
            Kind::Bridge => "bridge",
            Kind::Host => "host",
            Kind::ExtContainer => vswitch_proto::command::LAB_EXTERNAL_KIND,
        }
    }
}

impl FromStr for Kind {
    type Err = String;

    fn from_str(text: &str) -> Result<Kind, String> {
        let all = [Kind::Linux, Kind::Vm, Kind::Bridge, Kind::Host, Kind::ExtContainer];
        let name = if text.eq_ignore_ascii_case("ovs-bridge") { "bridge" } else { text };
        let found = all.into_iter().find(|kind| kind.as_str().eq_ignore_ascii_case(name));
        found.ok_or_else(|| {
            format!("nodes of kind {text} are not supported; use linux, vm, bridge, host or ext-container")
        })
    }
}

/// A lab node's `network-mode` setting: how the node is connected, apart from its links to other nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NetworkMode {
    /// The management network, on eth0.
    Management,
    /// No network other than the links.
    None,
    /// The host's network.
    Host,
    /// The network namespace of another node, or of an external container.
    Container(String),
}

/// A bind mount of a host file or directory into a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bind {
    pub source: String,
    pub target: String,
    /// Mount options, such as `ro`. May be empty.
    pub options: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    pub name: String,
    /// The node's position in the topology file. It is excluded from the digest, because it does not affect the node.
    #[serde(skip)]
    pub place: Place,
    /// The host that the node runs on, or `None` for the local host. It is excluded from the digest, because each host compares
    /// only its own nodes.
    #[serde(skip)]
    pub host: Option<HostName>,
    /// The group that the node inherits settings from. May be empty.
    #[serde(skip)]
    pub group: String,
    pub kind: Kind,
    /// Name of the container.
    pub container: Name,
    /// The Docker or Podman image. A node without an image uses `rootfs`, or else the host's system directories.
    pub image: Option<String>,
    pub pull: Pull,
    pub rootfs: Option<String>,
    /// The container engine that runs the image: `docker`, `podman`, or empty for the default engine.
    pub runtime: String,
    /// Whether a container with an image has all capabilities and devices.
    pub is_privileged: bool,
    /// Additional capabilities for a container that is not privileged.
    pub capabilities: Vec<String>,
    /// Host devices to add to a container that is not privileged.
    pub devices: Vec<String>,
    pub cmd: Vec<String>,
    pub entrypoint: Vec<String>,
    pub hostname: String,
    pub user: String,
    pub memory: String,
    pub cpu: String,
    pub restart: String,
    pub network_mode: NetworkMode,
    pub ipv4: Option<Ipv4Addr>,
    pub ipv6: Option<Ipv6Addr>,
    pub env: BTreeMap<String, String>,
    pub labels: BTreeMap<String, String>,
    pub sysctls: BTreeMap<String, String>,
    pub ports: Vec<String>,
    pub binds: Vec<Bind>,
    /// Commands to run after all links are connected, each split into arguments.
    pub exec: Vec<Vec<String>>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub extras: Extras,
    #[serde(default, skip_serializing_if = "is_default")]
    pub startup: Startup,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The policy for pulling a node's image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Pull {
    IfNotPresent,
    Always,
    Never,
}

/// The names and directories that a lab's settings can refer to.
pub struct Places<'a> {
    /// Prefix that turns a node name into a container name, such as `clab-frr01-`.
    pub before: &'a str,
    /// The lab name prefixed with `clab-`, which containerlab uses as the name of the lab directory.
    pub long_name: &'a str,
    /// Directory of the topology file.
    pub directory: &'a str,
    /// The user's home directory. May be empty.
    pub home: &'a str,
    /// This host's name in the cluster. May be empty.
    pub host: &'a str,
}

impl Places<'_> {
    /// Expands containerlab's magic variables, such as `__clabDir__`.
    fn fill(&self, text: &str, node: &str) -> String {
        let lab = format!("{}/{}", self.directory, self.long_name);
        text.replace("__clabNodeDir__", &format!("{lab}/{node}"))
            .replace("__clabNodeName__", node)
            .replace("__clabDir__", &lab)
            .replace("__clabLabName__", self.long_name)
    }

    /// Converts a host path to an absolute path. `~` is the home directory, and relative paths start at the topology file's
    /// directory.
    fn absolute(&self, path: &str) -> String {
        match path.strip_prefix('~') {
            Some(rest) if rest.is_empty() || rest.starts_with('/') => format!("{}{rest}", self.home),
            _ if path.starts_with('/') => path.into(),
            _ => format!("{}/{}", self.directory, path.trim_start_matches("./")),
        }
    }
}

/// The node name that refers to the host itself in links, unless the file defines a node with this name.
pub const HOST: &str = "host";

impl Node {
    /// Returns the capabilities that `vswitchctl run` adds to a node without an image.
    pub fn builtin_capabilities(&self) -> &[String] {
        if self.is_privileged || self.kind != Kind::Linux || self.image.is_some() {
            return &[];
        }
        &self.capabilities
    }

    /// Returns whether the node sees all of the host's files, because of `rootfs: /`.
    pub fn has_host_root(&self) -> bool {
        self.rootfs.as_deref() == Some("/")
    }

    /// Creates the implicit node that represents the host.
    ///
    /// # Errors
    /// When the lab's prefix and the node name do not form a valid container name.
    pub fn host(places: &Places<'_>) -> Result<Node, Problem> {
        let node = Node::new(HOST, Place::default(), &Level::default(), places)?;
        Ok(Node { kind: Kind::Host, ..node })
    }

    /// Builds a node from its merged settings.
    ///
    /// # Errors
    /// When a setting is invalid, or the node's kind is not supported.
    pub fn new(name: &str, place: Place, settings: &Level, places: &Places<'_>) -> Result<Node, Problem> {
        let str = |key: &str| settings.str(key).to_owned();
        let container = format!("{}{name}", places.before);
        // The limit leaves space for the `.new` suffix, which the container name has until the node is ready.
        let bad = || {
            let message = format!(
                "'{container}' is not a valid container name (at most {CONTAINER_BYTES_MAX} letters, digits, '_', '.' and '-')"
            );
            Problem::at(place, message)
        };
        let fits = |name: &Name| name.as_str().len() <= CONTAINER_BYTES_MAX;
        let container = container.parse().ok().filter(fits).ok_or_else(bad)?;

        let kind = settings.text("kind").map_or(Ok(Kind::Linux), |Text { place, text }| {
            text.parse().map_err(|reason: String| Problem::at(*place, reason))
        })?;
        let hostname = Some(str("hostname")).filter(|name| !name.is_empty());
        if kind == Kind::ExtContainer {
            container_name(name, place)?;
        }

        // Split the command into arguments before expanding variables, so that a path with spaces or quotes stays one argument.
        let command = |text: &Text| {
            words_of(text).map(|words| words.iter().map(|word| places.fill(word, name)).collect())
        };
        let split = |key: &str| settings.text(key).map_or(Ok(Vec::new()), words);
        let absolute = |path: &str| places.absolute(&places.fill(path, name));
        let vm = (kind == Kind::Vm).then(|| Vm::new(settings, place, absolute)).transpose()?;
        let limit = |key: &str| if vm.is_some() { String::new() } else { str(key) };

        let privileged = settings.text("privileged").map(|text| boolean("privileged", text)).transpose()?;
        let has_host_privileges =
            privileged == Some(true) && kind == Kind::Linux && settings.text("image").is_none();

        Ok(Node {
            name: name.into(),
            place,
            host: host(settings.text("host"), places.host)?,
            group: str("group"),
            kind,
            container,
            image: settings.text("image").map(image).transpose()?,
            pull: pull(settings.text("image-pull-policy"))?,
            rootfs: settings.text("rootfs").map(|rootfs| absolute(&rootfs.text)),
            runtime: runtime(settings.text("runtime"))?,
            is_privileged: privileged.unwrap_or(true),
            capabilities: settings.list("cap-add").iter().map(|name| name.text.clone()).collect(),
            devices: settings.list("devices").iter().map(|device| device.text.clone()).collect(),
            cmd: split("cmd")?,
            entrypoint: split("entrypoint")?,
            // Host names cannot contain underscores (RFC 1123 section 2.1).
            hostname: hostname.unwrap_or_else(|| name.replace('_', "-")),
            user: str("user"),
            memory: limit("memory"),
            cpu: limit("cpu"),
            restart: str("restart-policy"),
            network_mode: settings.text("network-mode").map_or(Ok(NetworkMode::Management), network_mode)?,
            ipv4: address(settings.text("mgmt-ipv4"), "IPv4 address")?,
            ipv6: address(settings.text("mgmt-ipv6"), "IPv6 address")?,
            env: settings.map("env"),
            labels: settings.map("labels"),
            sysctls: settings.map("sysctls"),
            ports: ports(settings.list("ports"))?,
            binds: binds(settings.list("binds"), name, places)?,
            extras: Extras { vm, has_host_privileges, ..Extras::new(settings, absolute, command)? },
            startup: Startup::new(settings)?,
            exec: settings.list("exec").iter().map(command).collect::<Result<_, _>>()?,
        })
    }
}

/// Maximum length of a node's container name. It leaves space for the suffix that marks a node as not ready.
const CONTAINER_BYTES_MAX: usize = 63 - crate::plan::STARTING_SUFFIX.len();

/// Parses an optional value, such as an address or a subnet. `what` describes the value in the error message.
pub fn address<T: FromStr>(text: Option<&Text>, what: &str) -> Result<Option<T>, Problem> {
    let parse = |Text { place, text }: &Text| {
        text.parse().map_err(|_| Problem::at(*place, format!("'{text}' is not a valid {what}")))
    };
    text.map(parse).transpose()
}

fn words(text: &Text) -> Result<Vec<String>, Problem> {
    let bad = || Problem::at(text.place, format!("a quotation mark is not closed in: {}", text.text));
    shlex::split(&text.text).ok_or_else(bad)
}

fn words_of(text: &Text) -> Result<Vec<String>, Problem> {
    let words = words(text)?;
    if words.is_empty() { Err(Problem::at(text.place, "an exec command is empty")) } else { Ok(words) }
}

/// Parses a node's `host` setting. Returns `None` for the local host.
fn host(text: Option<&Text>, here: &str) -> Result<Option<HostName>, Problem> {
    let elsewhere = text.filter(|Text { text, .. }| text != here);
    let read =
        |Text { place, text }: &Text| text.parse().map_err(|reason: String| Problem::at(*place, reason));
    elsewhere.map(read).transpose()
}

fn pull(text: Option<&Text>) -> Result<Pull, Problem> {
    let Some(Text { place, text }) = text else { return Ok(Pull::IfNotPresent) };
    match text.to_lowercase().as_str() {
        "ifnotpresent" => Ok(Pull::IfNotPresent),
        "always" => Ok(Pull::Always),
        "never" => Ok(Pull::Never),
        _ => Err(Problem::at(
            *place,
            format!("image-pull-policy '{text}' is not one of 'IfNotPresent', 'Always' or 'Never'"),
        )),
    }
}

/// Parses the value of a boolean key, in any spelling that containerlab accepts.
pub fn boolean(key: &str, Text { place, text }: &Text) -> Result<bool, Problem> {
    match text.to_lowercase().as_str() {
        "true" | "yes" | "on" | "y" => Ok(true),
        "false" | "no" | "off" | "n" => Ok(false),
        _ => {
            Err(Problem::at(*place, format!("invalid value '{text}' for {key}; expected 'true' or 'false'")))
        }
    }
}

fn runtime(text: Option<&Text>) -> Result<String, Problem> {
    match text {
        None => Ok(String::new()),
        Some(text) if matches!(text.text.as_str(), "docker" | "podman") => Ok(text.text.clone()),
        Some(Text { place, text }) => {
            Err(Problem::at(*place, format!("the runtime {text} is not supported; use docker or podman")))
        }
    }
}

/// Reads the name of an image. It is a positional argument of `docker` and `podman`, so it must not look like a flag.
fn image(Text { place, text }: &Text) -> Result<String, Problem> {
    if text.starts_with('-') {
        return Err(Problem::at(
            *place,
            format!("'{text}' is not an image name: it must not start with '-'"),
        ));
    }
    Ok(text.clone())
}

/// Checks the name of a container outside the lab, which must not be parsed as a flag or as a list of options.
fn container_name(name: &str, place: Place) -> Result<(), Problem> {
    // Docker also accepts a leading slash, as `docker inspect` prints it.
    let bare = name.strip_prefix('/').unwrap_or(name);
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "_.-".contains(c);
    if bare.starts_with(|c: char| c != '-') && bare.chars().all(is_allowed) {
        return Ok(());
    }
    let message = format!(
        "'{name}' is not a container name: use letters, digits, '_', '.' and '-', and do not start with '-'"
    );
    Err(Problem::at(place, message))
}

fn network_mode(Text { place, text }: &Text) -> Result<NetworkMode, Problem> {
    Ok(match text.split_once(':') {
        Some(("container", other)) => {
            container_name(other, *place)?;
            NetworkMode::Container(other.into())
        }
        _ if text.eq_ignore_ascii_case("none") => NetworkMode::None,
        _ if text.eq_ignore_ascii_case("host") => NetworkMode::Host,
        _ => NetworkMode::Management,
    })
}

/// Checks the number of published ports. The program that runs the node parses them, and expands each range into single ports.
fn ports(texts: &[Text]) -> Result<Vec<String>, Problem> {
    let range_length = |word: &str| {
        let (first, last) = word.split_once('-')?;
        Some(usize::from(last.parse::<u16>().ok()?.checked_sub(first.parse().ok()?)?) + 1)
    };

    let mut count = 0;
    for Text { place, text } in texts {
        count += text.split([':', '/', '=', ',']).filter_map(range_length).max().unwrap_or(1);
        if count > PORTS_MAX {
            return Err(Problem::at(
                *place,
                format!("a node publishes more than {PORTS_MAX} ports: use shorter ranges"),
            ));
        }
    }

    Ok(texts.iter().map(|port| port.text.clone()).collect())
}

/// Parses a node's bind mounts. If several have the same target, the last one wins.
fn binds(texts: &[Text], node: &str, places: &Places<'_>) -> Result<Vec<Bind>, Problem> {
    let mut binds: Vec<Bind> = Vec::new();
    for Text { place, text } in texts {
        let parts: Vec<&str> = text.split(':').collect();
        let (source, target, options) = match parts[..] {
            [source, target] => (source, target, ""),
            [source, target, options] => (source, target, options),
            _ => ("", "", ""),
        };

        let source = places.fill(source, node);
        let target = places.fill(target, node);
        if source.is_empty() || !target.starts_with('/') {
            let message = format!(
                "the bind '{text}' is not SOURCE:TARGET or SOURCE:TARGET:ro, with an absolute TARGET"
            );
            return Err(Problem::at(*place, message));
        }

        let source = places.absolute(&source);
        if let Some(path) = [&source, &target].into_iter().find(|path| path.contains(':')) {
            let message = format!(
                "the bind '{text}' uses the path {path}, which contains a colon; rename that directory"
            );
            return Err(Problem::at(*place, message));
        }

        binds.push(Bind { source, target, options: options.into() });
    }

    let mut targets = BTreeSet::new();
    binds.reverse();
    binds.retain(|bind| targets.insert(bind.target.clone()));
    binds.reverse();
    Ok(binds)
}
