//! Nodes, with the settings that all levels together give them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use vswitch_proto::id::Name;

use crate::hosts::HostName;
use crate::levels::{Level, Text};
use crate::limits::PORTS_MAX;
use crate::{Place, Problem};

/// Kind of a node. containerlab's others are machines of network vendors.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    Linux,
    Bridge,
    /// The host, on which commands are run.
    Host,
    /// A container that another program runs.
    ExtContainer,
}

impl Kind {
    pub const fn as_str(self) -> &'static str {
        match self {
            Kind::Linux => "linux",
            Kind::Bridge => "bridge",
            Kind::Host => "host",
            Kind::ExtContainer => "ext-container",
        }
    }
}

impl FromStr for Kind {
    type Err = String;

    fn from_str(text: &str) -> Result<Kind, String> {
        let all = [Kind::Linux, Kind::Bridge, Kind::Host, Kind::ExtContainer];
        let found = all.into_iter().find(|kind| kind.as_str() == text);
        found.ok_or_else(|| {
            format!("nodes of kind {text} are not supported: linux, bridge, host and ext-container are")
        })
    }
}

/// Network of a node beside its links.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NetworkMode {
    /// The management network, at eth0.
    Management,
    /// No other network than the links.
    None,
    /// The host's network.
    Host,
    /// The network of another node, or of a container that another program runs.
    Container(String),
}

/// A directory or file of the host in a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bind {
    pub source: String,
    pub target: String,
    /// Options after a colon, such as `ro`; may be empty.
    pub options: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    pub name: String,
    /// Place in the file, which changes nothing of a node.
    #[serde(skip)]
    pub place: Place,
    /// The machine that the node is on, if that is another one. Each host compares its own nodes only.
    #[serde(skip)]
    pub host: Option<HostName>,
    pub kind: Kind,
    /// Name of the container.
    pub container: Name,
    /// Image of Docker or Podman. Without one, the node has the files of the host, or of `rootfs`.
    pub image: Option<String>,
    pub pull: Pull,
    pub rootfs: Option<String>,
    /// Program that runs the image: `docker` or `podman`; empty for the usual one.
    pub runtime: String,
    /// Whether a container with an image has all capabilities and devices.
    pub is_privileged: bool,
    /// Capabilities of one that is not privileged, beside the usual ones.
    pub capabilities: Vec<String>,
    /// Devices of the host in one that is not privileged.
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
    /// Commands to run once all links are there, each as its words.
    pub exec: Vec<Vec<String>>,
}

/// When an image is fetched.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Pull {
    IfNotPresent,
    Always,
    Never,
}

/// Names and directories of a lab that settings refer to.
pub struct Places<'a> {
    /// Words before the name of a node in that of its container, such as `clab-frr01-`.
    pub before: &'a str,
    /// `clab-` and the name of the lab, as containerlab calls its directory.
    pub long_name: &'a str,
    /// Directory of the file.
    pub directory: &'a str,
    /// Home directory of the user; may be empty.
    pub home: &'a str,
    /// Name of this machine in the cluster; may be empty.
    pub host: &'a str,
}

impl Places<'_> {
    /// Puts in containerlab's variables between underscores.
    fn fill(&self, text: &str, node: &str) -> String {
        let lab = format!("{}/{}", self.directory, self.long_name);
        text.replace("__clabNodeDir__", &format!("{lab}/{node}"))
            .replace("__clabNodeName__", node)
            .replace("__clabDir__", &lab)
            .replace("__clabLabName__", self.long_name)
    }

    /// Absolute path of a file or directory of the host.
    fn absolute(&self, path: &str) -> String {
        match path.strip_prefix('~') {
            Some(rest) if rest.is_empty() || rest.starts_with('/') => format!("{}{rest}", self.home),
            _ if path.starts_with('/') => path.into(),
            _ => format!("{}/{}", self.directory, path.trim_start_matches("./")),
        }
    }
}

/// Node whose interfaces in links are those of the host, unless the file has another one of this name.
pub const HOST: &str = "host";

impl Node {
    /// The host, as a node that the file does not describe.
    ///
    /// # Errors
    /// When its name does not fit those of the lab's containers.
    pub fn host(places: &Places<'_>) -> Result<Node, Problem> {
        let node = Node::new(HOST, Place::default(), &Level::default(), places)?;
        Ok(Node { kind: Kind::Host, ..node })
    }

    /// Gives the settings of a node their meaning.
    ///
    /// # Errors
    /// When one is invalid, or the kind is not supported.
    pub fn new(name: &str, place: Place, settings: &Level, places: &Places<'_>) -> Result<Node, Problem> {
        let str = |key: &str| settings.str(key).to_owned();
        let container = format!("{}{name}", places.before);
        // A longer name is needed while the node starts.
        let bad = || {
            let message = format!(
                "'{container}' would be the name of a container, which has letters, digits, '_', '.' and '-', and at most \
                 {CONTAINER_BYTES_MAX} of them"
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
        // Split first, so that spaces and quotes in the lab's directory stay inside their argument.
        let command = |text: &Text| {
            words_of(text).map(|words| words.iter().map(|word| places.fill(word, name)).collect())
        };
        let split = |key: &str| settings.text(key).map_or(Ok(Vec::new()), words);
        Ok(Node {
            name: name.into(),
            place,
            host: host(settings.text("host"), places.host)?,
            kind,
            container,
            image: settings.text("image").map(image).transpose()?,
            pull: pull(settings.text("image-pull-policy"))?,
            rootfs: settings.text("rootfs").map(|rootfs| places.absolute(&places.fill(&rootfs.text, name))),
            runtime: runtime(settings.text("runtime"))?,
            is_privileged: is_privileged(settings.text("privileged"))?,
            capabilities: settings.list("cap-add").iter().map(|name| name.text.clone()).collect(),
            devices: settings.list("devices").iter().map(|device| device.text.clone()).collect(),
            cmd: split("cmd")?,
            entrypoint: split("entrypoint")?,
            // A host name has no underscores (RFC 1123 section 2.1).
            hostname: hostname.unwrap_or_else(|| name.replace('_', "-")),
            user: str("user"),
            memory: str("memory"),
            cpu: str("cpu"),
            restart: str("restart-policy"),
            network_mode: settings.text("network-mode").map_or(Ok(NetworkMode::Management), network_mode)?,
            ipv4: address(settings.text("mgmt-ipv4"), "IPv4 address")?,
            ipv6: address(settings.text("mgmt-ipv6"), "IPv6 address")?,
            env: settings.map("env"),
            labels: settings.map("labels"),
            sysctls: settings.map("sysctls"),
            ports: ports(settings.list("ports"))?,
            binds: binds(settings.list("binds"), name, places)?,
            exec: settings.list("exec").iter().map(command).collect::<Result<_, _>>()?,
        })
    }
}

/// Length of the longest name of a container. There is room for the mark of one that is not ready.
const CONTAINER_BYTES_MAX: usize = 63 - crate::plan::UNREADY.len();

/// Reads an address or a subnet, which `what` names.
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
    if words.is_empty() { Err(Problem::at(text.place, "a command of exec is empty")) } else { Ok(words) }
}

/// Reads the machine of a node, which is `None` for this one.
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
            format!("image-pull-policy '{text}' is not IfNotPresent, Always or Never"),
        )),
    }
}

/// Reads a truth value in all forms that containerlab's parser knows.
fn is_privileged(text: Option<&Text>) -> Result<bool, Problem> {
    let Some(Text { place, text }) = text else { return Ok(true) };
    match text.to_lowercase().as_str() {
        "true" | "yes" | "on" | "y" => Ok(true),
        "false" | "no" | "off" | "n" => Ok(false),
        _ => Err(Problem::at(*place, format!("privileged '{text}' is not true or false"))),
    }
}

fn runtime(text: Option<&Text>) -> Result<String, Problem> {
    match text {
        None => Ok(String::new()),
        Some(text) if matches!(text.text.as_str(), "docker" | "podman") => Ok(text.text.clone()),
        Some(Text { place, text }) => {
            Err(Problem::at(*place, format!("the runtime {text} is not supported: docker and podman are")))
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

/// Binds, of which the last one for each target counts.
fn binds(texts: &[Text], node: &str, places: &Places<'_>) -> Result<Vec<Bind>, Problem> {
    let mut binds: Vec<Bind> = Vec::new();
    for Text { place, text } in texts {
        let parts: Vec<&str> = text.split(':').collect();
        let (source, target, options) = match parts[..] {
            [source, target] => (source, target, ""),
            [source, target, options] => (source, target, options),
            _ => ("", "", ""),
        };
        let (source, target) = (places.fill(source, node), places.fill(target, node));
        if source.is_empty() || !target.starts_with('/') {
            let message = format!(
                "the bind '{text}' is not SOURCE:TARGET or SOURCE:TARGET:ro, with an absolute TARGET"
            );
            return Err(Problem::at(*place, message));
        }
        let source = places.absolute(&source);
        if let Some(path) = [&source, &target].into_iter().find(|path| path.contains(':')) {
            let message = format!(
                "the bind '{text}' is of {path}, whose colon would end the path: give that directory another name"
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
