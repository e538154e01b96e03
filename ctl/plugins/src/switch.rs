//! The daemon requests that both plugins use to add and remove container interfaces.

use std::collections::BTreeMap;
use std::env;
use std::fs;
use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::ExitCode;
use std::thread;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde_json::Value;
use sha2::{Digest, Sha256};
use vswitch_client::{Call, Error, LostSocket, blocking};
use vswitch_proto::api::{
    self, Adopt, Connect, Container, ContainerSummary, Created, Disconnect, EndpointConfig, ErrorKind, Info,
    Interface, Interfaces, Network, NetworkCreate, PortChange, RunNetwork,
};
use vswitch_proto::command::{HOST_NAMESPACE, PortRequest, Runtime};
use vswitch_proto::id::{ContainerId, InterfaceName, MacAddr, Name};

/// Maximum number of polls for a network or container that another node or plugin call has just created.
const ARRIVAL_LOOKS: u32 = 40;
/// Interval between polls for a newly created network or container.
const ARRIVAL_PAUSE: Duration = Duration::from_millis(50);

/// File that holds the host's random boot ID. Containers do not survive a reboot, so the ID is stable for their lifetime.
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// Adds `ip` to the addresses that a runtime requests for an interface. An address may be repeated, because `podman network reload`
/// appends the container's current addresses to the configured ones.
///
/// # Errors
/// Fails if a different address of the same family was already requested.
pub fn request_address(
    ipv4: &mut Option<Ipv4Addr>,
    ipv6: &mut Option<Ipv6Addr>,
    ip: IpAddr,
) -> Result<(), String> {
    let previous = match ip {
        IpAddr::V4(ip) => ipv4.replace(ip).map(IpAddr::V4),
        IpAddr::V6(ip) => ipv6.replace(ip).map(IpAddr::V6),
    };
    if previous.is_some_and(|previous| previous != ip) {
        return Err(format!(
            "{ip} is a second address of the same family; an interface can have one IPv4 and one IPv6 address"
        ));
    }
    Ok(())
}

/// A client for the daemon.
pub struct Switch {
    client: blocking::Client,
}

/// A runtime's request to connect a container to a network.
#[derive(Clone)]
pub struct Wanted {
    pub runtime: Runtime,
    pub container: ContainerId,
    /// The container's name, which other containers can resolve through DNS.
    pub name: Name,
    pub labels: BTreeMap<String, String>,
    /// Path of the container's network namespace.
    pub netns: String,
    pub network: Name,
    /// Name of the interface.
    pub interface: InterfaceName,
    /// Other settings of the interface.
    pub settings: EndpointConfig,
    pub publish: Vec<PortRequest>,
}

impl Wanted {
    fn endpoint(&self) -> EndpointConfig {
        EndpointConfig { interface: Some(self.interface.clone()), ..self.settings.clone() }
    }
}

/// The interface and DNS server that a container was given on a network.
pub struct Given {
    pub interface: Interface,
    pub name_server: Option<IpAddr>,
}

/// Converts a runtime's container ID to the ID that the daemon uses. An ID that already has the daemon's format is kept. Any
/// other ID is hashed with the host's boot ID, because another host may have a container with the same ID.
pub fn container_id(id: &str) -> ContainerId {
    let digest = || {
        let boot = fs::read(BOOT_ID).unwrap_or_default();
        ContainerId(Sha256::new().chain_update(boot).chain_update(id).finalize().into())
    };
    id.parse().unwrap_or_else(|_| digest())
}

/// Whether Podman runs rootless, which it indicates to its child processes in an environment variable.
fn is_rootless() -> bool {
    env::var_os("_CONTAINERS_ROOTLESS_UID").is_some()
}

/// Whether two paths are equal or refer to the same network namespace.
fn is_same(one: &str, other: &str) -> bool {
    let identity = |path: &str| fs::metadata(path).ok().map(|found| (found.dev(), found.ino()));
    one == other || identity(one).is_some_and(|found| Some(found) == identity(other))
}

/// Converts `wanted` to a valid container name by removing invalid characters. Falls back to the short container ID.
pub fn container_name(wanted: &str, id: &ContainerId) -> Name {
    let allowed = |c: &char| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-');
    let name: String =
        wanted.chars().filter(allowed).skip_while(|c| !c.is_ascii_alphanumeric()).take(63).collect();
    let from_id = || id.short().parse().expect("hexadecimal digits make a name");
    name.parse().unwrap_or_else(|_| from_id())
}

impl Switch {
    /// Creates a client for the daemon at `socket`, or at the default socket.
    ///
    /// # Errors
    /// When the process has run out of file descriptors.
    pub fn at(socket: Option<PathBuf>) -> Result<Switch, Error> {
        let socket = socket.unwrap_or_else(vswitch_client::socket);
        Ok(Switch { client: blocking::Client::new(socket).map_err(Error::Connect)? })
    }

    /// Fetches general information about the daemon.
    pub fn info(&self) -> Result<Info, Error> {
        self.client.fetch(Call::get(&["info"]))
    }

    /// Lists all containers on this node.
    pub fn containers(&self) -> Result<Vec<ContainerSummary>, Error> {
        self.client.fetch(Call::get(&["containers"]).query("all", "true"))
    }

    /// Fetches a container's interfaces. With `check`, the daemon also compares them with the actual state of the network
    /// namespace.
    pub fn interfaces(&self, container: &ContainerId, check: bool) -> Result<Interfaces, Error> {
        let call = Call::get(&["containers", &container.to_string(), "interfaces"]);
        self.client.fetch(call.query("check", if check { "true" } else { "false" }))
    }

    /// Fetches and checks a container's interfaces, of which the interface `name` should have the address `mac`.
    pub fn interfaces_with_mac(
        &self,
        container: &ContainerId,
        name: &str,
        mac: MacAddr,
    ) -> Result<Interfaces, Error> {
        let call = Call::get(&["containers", &container.to_string(), "interfaces"]).query("check", "true");
        self.client.fetch(call.query("interface", name).query("mac", &mac.to_string()))
    }

    /// Fetches a network by name or ID. Unlike the daemon, it does not take a name such as `db` for the start of another network's ID.
    fn find_network(&self, name: &Name) -> Result<Network, Error> {
        const SHORT_ID_DIGITS: usize = 12;
        let name = name.as_str();
        if name.len() < SHORT_ID_DIGITS && name.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            let networks: Vec<Network> = self.client.fetch(Call::get(&["networks"]))?;
            if networks.iter().all(|network| network.name != name) {
                let message = format!("network {name} not found");
                return Err(Error::Refused(api::Error {
                    kind: ErrorKind::NotFound,
                    message,
                    exit_code: None,
                }));
            }
        }
        self.client.fetch(Call::get(&["networks", name]))
    }

    /// Fetches a network by name. If it does not exist and `may_create` is set, creates it first.
    pub fn network(&self, wanted: &NetworkCreate, may_create: bool) -> Result<Network, Error> {
        if !may_create {
            return self.client.fetch(Call::get(&["networks", wanted.name.as_str()]));
        }

        let find = || self.find_network(&wanted.name);
        match find() {
            Err(error) if error.is_not_found() => {}
            found => return found,
        }

        let refused = match self.client.fetch::<Created>(Call::post(&["networks"]).body(wanted)) {
            // A concurrent call, on this node or another, may have created the network first.
            Err(refused) if has_kind(&refused, ErrorKind::Conflict) => Some(refused),
            created => created.map(|_| None)?,
        };

        for _ in 0..ARRIVAL_LOOKS {
            match find() {
                Err(error) if error.is_not_found() => thread::sleep(ARRIVAL_PAUSE),
                found => return found,
            }
        }
        refused.map_or_else(find, Err)
    }

    /// Checks that an existing network has the requested settings. It may have been created with different ones.
    pub fn compare(&self, asked: &NetworkCreate) -> Result<(), Error> {
        let call = Call::post(&["networks", asked.name.as_str(), "compare"]).body(asked);
        // Ignore "not found". The network was removed, which the next request will report.
        optional(self.client.perform(call)).map(drop)
    }

    /// Connects the host itself to a network, unless it is already connected.
    pub fn connect_host(&self, network: &Network) -> Result<(), Error> {
        let is_connected = || -> Result<bool, Error> {
            let call = Call::get(&["containers", HOST_NAMESPACE, "interfaces"]);
            let mut interfaces = optional(self.client.fetch::<Interfaces>(call))?
                .into_iter()
                .flat_map(|found| found.interfaces);
            Ok(interfaces.any(|interface| interface.network_id.to_string() == network.id))
        };

        if is_connected()? {
            return Ok(());
        }

        let request = Connect { container: HOST_NAMESPACE.into(), endpoint: EndpointConfig::default() };
        let call = Call::post(&["networks", &network.id, "connect"]).body(&request);
        match self.client.perform(call).map(drop) {
            // A concurrent call connected the host first.
            Err(error) if has_kind(&error, ErrorKind::Conflict) && is_connected()? => Ok(()),
            connected => connected,
        }
    }

    /// Whether a network with this name exists.
    pub fn has_network(&self, name: &Name) -> Result<bool, Error> {
        Ok(optional(self.find_network(name))?.is_some())
    }

    /// Connects a container to a network. On failure, the container is left disconnected from that network.
    pub fn attach(&self, mut wanted: Wanted) -> Result<Given, Error> {
        if wanted.runtime == Runtime::Podman && is_rootless() {
            // Rootless Podman publishes ports itself, with its rootlessport helper.
            wanted.publish.clear();
        }

        let wanted = &wanted;
        let is_it = |interface: &Interface| interface.name == wanted.interface.as_str();
        let given = self.place(wanted).and_then(|()| {
            let Interfaces { name_server, interfaces, .. } = self.interfaces(&wanted.container, false)?;
            let message = || format!("network {} has no interfaces", wanted.network);
            let interface = interfaces.into_iter().find(is_it).ok_or_else(|| Error::Foreign(message()))?;
            // Prefer this network's DNS server, because Podman uses it for as long as the container is on this network.
            let name_server = interface.name_server.or(name_server);
            Ok(Given { interface, name_server })
        });

        if given.as_ref().is_err_and(|error| !matches!(error, Error::Refused(_))) {
            // Ignore cleanup errors, so that the original failure is reported.
            let _ = self.detach(&wanted.container, is_it);
        }
        given
    }

    /// Connects a container to a network, adopting the container if the daemon does not know it yet. A runtime may call the
    /// plugin for several networks concurrently.
    fn place(&self, wanted: &Wanted) -> Result<(), Error> {
        let mut refused = None;
        for _ in 0..ARRIVAL_LOOKS {
            match (optional(self.interfaces(&wanted.container, false))?, refused.take()) {
                // The daemon has not noticed yet that the container's previous namespace was removed.
                (Some(found), _) if !is_same(&found.sandbox, &wanted.netns) => {
                    self.remove_unused(&wanted.container)?;
                }
                (Some(found), _) if found.running => return self.connect(wanted),
                // A concurrent call is adopting the container.
                (Some(_), _) => thread::sleep(ARRIVAL_PAUSE),
                (None, Some(refused)) => return Err(refused),
                (None, None) => match self.adopt(wanted) {
                    // A concurrent call may have adopted the container first.
                    Err(error) if has_kind(&error, ErrorKind::Conflict) => refused = Some(error),
                    adopted => return adopted,
                },
            }
        }
        Err(Error::Foreign("timed out waiting for another request for the same container".into()))
    }

    fn adopt(&self, wanted: &Wanted) -> Result<(), Error> {
        let Wanted { runtime, container, name, labels, netns, network, publish, .. } = wanted;
        let request = Adopt {
            name: name.clone(),
            pid: None,
            netns: Some(netns.clone()),
            labels: labels.clone(),
            networks: vec![RunNetwork { network: network.to_string(), endpoint: wanted.endpoint() }],
            publish: publish.clone(),
            id: Some(*container),
            runtime: Some(*runtime),
        };
        self.client.fetch::<Created>(Call::post(&["containers", "adopt"]).body(&request)).map(drop)
    }

    fn connect(&self, wanted: &Wanted) -> Result<(), Error> {
        let container = wanted.container.to_string();
        if !wanted.publish.is_empty() {
            let found: Container = self.client.fetch(Call::get(&["containers", &container]))?;
            let published = found.host_config.settings.port_bindings;
            let mut ports = wanted.publish.iter().map(|request| request.container().to_string());
            if let Some(port) = ports.find(|port| !published.contains_key(port)) {
                let message = format!(
                    "port {port} can only be published on a container's first network; publish it on that network"
                );
                let refused = api::Error { kind: ErrorKind::Invalid, message, exit_code: None };
                return Err(Error::Refused(refused));
            }
        }

        let request = Connect { container, endpoint: wanted.endpoint() };
        let call = Call::post(&["networks", wanted.network.as_str(), "connect"]).body(&request);
        self.client.perform(call).map(drop)
    }

    /// Adds (`Call::post`) or removes (`Call::delete`) cluster-wide ports of a container.
    pub fn change_ports(
        &self,
        method: fn(&[&str]) -> Call,
        container: &ContainerId,
        ports: Vec<PortRequest>,
    ) -> Result<(), Error> {
        if ports.is_empty() {
            return Ok(());
        }
        self.client
            .perform(method(&["containers", &container.to_string(), "ports"]).body(&PortChange { ports }))
            .map(drop)
    }

    /// Disconnects the interface that matches `is_it`. Removing the last interface also removes the container. It is not an error
    /// if the interface no longer exists.
    pub fn detach(&self, container: &ContainerId, is_it: impl Fn(&Interface) -> bool) -> Result<(), Error> {
        let Some(found) = optional(self.interfaces(container, false))? else { return Ok(()) };
        let ending = found.interfaces.iter().find(|interface| is_it(interface));
        match ending {
            None if !found.interfaces.is_empty() => Ok(()),
            Some(ending) if found.interfaces.len() > 1 => {
                optional(self.client.perform(disconnection(container, ending)))?;
                // Concurrent calls may have removed the other interfaces in the meantime.
                self.remove_if_disconnected(container)
            }
            _ => self.remove(container),
        }
    }

    fn remove(&self, container: &ContainerId) -> Result<(), Error> {
        optional(self.client.perform(removal(container))).map(drop)
    }

    /// Removes a container. Fails with a conflict if a process still runs in its network namespace.
    fn remove_unused(&self, container: &ContainerId) -> Result<(), Error> {
        optional(self.client.perform(removal(container).query("unclaimed", "true"))).map(drop)
    }

    /// Disconnects an interface as [`Switch::detach`] does, unless a process still runs in the container's network namespace.
    pub fn detach_unused(&self, container: &ContainerId, interface: &Interface) -> Result<(), Error> {
        match self.client.perform(disconnection(container, interface).query("unclaimed", "true")) {
            Err(error) if has_kind(&error, ErrorKind::Conflict) => Ok(()),
            disconnected => disconnected.and_then(|_| self.remove_if_disconnected(container)),
        }
    }

    fn remove_if_disconnected(&self, container: &ContainerId) -> Result<(), Error> {
        match self.interfaces(container, false) {
            Ok(left) if left.interfaces.is_empty() => self.remove(container),
            left => optional(left).map(drop),
        }
    }
}

fn removal(container: &ContainerId) -> Call {
    Call::delete(&["containers", &container.to_string()]).query("force", "true")
}

fn disconnection(container: &ContainerId, interface: &Interface) -> Call {
    let request = Disconnect { container: container.to_string(), force: false };
    Call::post(&["networks", &interface.network_id.to_string(), "disconnect"]).body(&request)
}

/// Turns the error "not found" into `None`.
pub fn optional<T>(done: Result<T, Error>) -> Result<Option<T>, Error> {
    match done {
        Err(error) if error.is_not_found() => Ok(None),
        done => done.map(Some),
    }
}

/// Formats the error of a daemon request, with a remedy if the daemon is not running.
pub fn told(error: Error) -> String {
    if !matches!(error, Error::Connect(_)) {
        return error.to_string();
    }
    match LostSocket::find() {
        Some(lost) => format!("{error}; {lost}"),
        None => format!("{error}; start vswitchd"),
    }
}

/// Writes a plugin's result or error to standard output, and returns the exit code.
pub fn finish(done: Result<Option<Value>, Value>) -> ExitCode {
    let code = if done.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    let written = done.unwrap_or_else(Some).map_or(Ok(()), |reply| writeln!(io::stdout(), "{reply}"));
    if written.is_ok() { code } else { ExitCode::FAILURE }
}

/// Whether the daemon has refused a request with an error of this kind.
pub fn has_kind(error: &Error, kind: ErrorKind) -> bool {
    matches!(error, Error::Refused(refused) if refused.kind == kind)
}

/// Deserializes a JSON value. The error message names `key` and shows the value.
pub fn value<T: DeserializeOwned>(key: &str, value: Value) -> Result<T, String> {
    let shown = value.to_string();
    serde_json::from_value(value).map_err(|error| format!("{key} is {shown}: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_and_names_of_runtimes() {
        let id = "ab".repeat(32);
        assert_eq!(container_id(&id).to_string(), id);
        assert_eq!(container_id("pod_1"), container_id("pod_1"));
        assert_ne!(container_id("pod_1"), container_id("pod_2"));
        let id = container_id(&id);
        for (wanted, name) in [
            ("web", "web"),
            ("_we b", "web"),
            ("", "abababababab"),
            ("\u{e9}", "abababababab"),
            (&"x".repeat(70), &"x".repeat(63)),
        ] {
            assert_eq!(container_name(wanted, &id).as_str(), name);
        }
    }
}
