//! The parameters that the runtime passes in environment variables (CNI 1.1, section 2, "Parameters").

use std::collections::BTreeMap;
use std::env::{self, VarError};

use vswitch_proto::command::Runtime;
use vswitch_proto::id::{ContainerId, InterfaceName, Name};

use super::failure::Failure;
use super::version::Step;
use crate::switch::{container_id, container_name};

/// One invocation of the plugin. Fields that the CNI command does not use are empty.
pub(super) struct Call {
    pub(super) step: Step,
    /// The container ID assigned by the runtime.
    pub(super) container: String,
    pub(super) netns: String,
    pub(super) interface: Option<InterfaceName>,
    /// The extra arguments from `CNI_ARGS`, which has the form `K=V;K=V`.
    pub(super) arguments: BTreeMap<String, String>,
    /// The unmodified configuration, for passing to delegated plugins.
    pub(super) config: Vec<u8>,
}

/// Reads the CNI command from `CNI_COMMAND`.
pub(super) fn step() -> Result<Step, Failure> {
    let command = env::var("CNI_COMMAND").unwrap_or_default();
    let found = Step::ALL.into_iter().find(|(name, _)| *name == command).map(|(_, step)| step);
    found.ok_or_else(|| {
        let names = Step::ALL.map(|(name, _)| name).join(", ");
        invalid(format!("CNI_COMMAND is {command:?}: a container runtime sets it to one of {names}"))
    })
}

fn invalid(message: String) -> Failure {
    Failure::new(Failure::ENVIRONMENT, message)
}

fn required(name: &str, is_required: bool) -> Result<String, Failure> {
    match env::var(name) {
        Ok(value) if !value.is_empty() => Ok(value),
        Err(VarError::NotUnicode(value)) => Err(invalid(format!("{name} is {value:?}, which is not UTF-8"))),
        _ if is_required => Err(invalid(format!("{name} is missing"))),
        _ => Ok(String::new()),
    }
}

impl Call {
    pub(super) fn read(step: Step, config: &[u8]) -> Result<Call, Failure> {
        let is_about_one = matches!(step, Step::Add | Step::Del | Step::Check);
        let container = required("CNI_CONTAINERID", is_about_one)?;
        let allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'.' | b'-');
        let is_id = container.bytes().all(allowed)
            && container.bytes().next().is_none_or(|b| b.is_ascii_alphanumeric());
        if !is_id {
            return Err(invalid(format!(
                "CNI_CONTAINERID is {container:?}, which is not a valid container ID"
            )));
        }

        let netns = required("CNI_NETNS", matches!(step, Step::Add | Step::Check))?;
        let interface = required("CNI_IFNAME", is_about_one)?;
        let interface = if interface.is_empty() {
            None
        } else {
            let parsed = interface.parse::<InterfaceName>();
            Some(parsed.map_err(|error| invalid(format!("CNI_IFNAME is {interface:?}: {error}")))?)
        };

        // Some arguments are meant for other plugins, and need not be UTF-8.
        let arguments = env::var_os("CNI_ARGS").unwrap_or_default();
        let arguments = arguments.to_string_lossy();
        let pairs = arguments.split(';').filter_map(|pair| pair.split_once('='));
        let arguments = pairs.map(|(key, value)| (key.into(), value.into())).collect();

        Ok(Call { step, container, netns, interface, arguments, config: config.into() })
    }

    /// Returns the ID under which the daemon knows the container.
    pub(super) fn id(&self) -> ContainerId {
        container_id(&self.container)
    }

    /// Returns the name for the container, which is the pod name if the runtime provides one.
    pub(super) fn name(&self) -> Name {
        container_name(self.arguments.get("K8S_POD_NAME").map_or("", String::as_str), &self.id())
    }

    /// Detects the container runtime that called the plugin. A pod name without a Kubernetes namespace indicates Podman 4.
    pub(super) fn runtime(&self) -> Runtime {
        let has = |argument: &str| self.arguments.contains_key(argument);
        if has("K8S_POD_NAME") && !has("K8S_POD_NAMESPACE") { Runtime::Podman } else { Runtime::Cni }
    }

    /// Returns the name of the interface that the command applies to.
    pub(super) fn interface_name(&self) -> &str {
        self.interface.as_ref().map_or("", InterfaceName::as_str)
    }
}
