//! The `run` and `create` commands: creates a container that vswitchd manages, and starts its command.

use std::path::Path;

use nix::unistd::geteuid;
use vswitch_proto::api::{self, Created, Error, ErrorKind, RunNetwork};
use vswitch_proto::command::{Attachment, Command, ContainerKind, CreateContainer, Driver, LabSpec, Sockets};
use vswitch_proto::id::{ContainerId, Name};

use super::launch::{forget_shim, launch_warning};
use super::lifecycle::{purge, set_up, start_created};
use super::names::random_name;
use super::{settings, vm};
use crate::control::Control;
use crate::control::change::{Change, Turn, in_turn};
use crate::control::commit::propose;
use crate::control::host_jobs::Begun;
use crate::control::order::Subject;
use crate::endpoints::connect::{attachments, note_networks};
use crate::endpoints::ports::{check_not_on_lan, discarded, publish_in_cluster, reserve_for};
use crate::host::ports::Publisher;
use crate::shared::launches::Launching;
use crate::shared::{error, find_container, random_bytes, random_request_id};
use vswitch_state::names::unreachable_host_name;

/// Maximum number of attempts to find an unused random name.
const NAME_ATTEMPTS: usize = 16;

/// Exit code of a container whose program does not exist.
const NO_PROGRAM: u8 = 127;

struct NewContainer {
    id: ContainerId,
    name: Name,
    /// Whether the container's name was generated randomly. If so, a name conflict is resolved by generating another name.
    is_random: bool,
    spec: LabSpec,
    attachments: Vec<Attachment>,
    start: bool,
    size: Option<(u16, u16)>,
}

/// Creates a container and, if requested, starts its command. `size` gives the rows and columns of its terminal.
pub async fn run(
    mut change: Change<'_>,
    mut request: api::Run,
    size: Option<(u16, u16)>,
) -> Result<Created, Error> {
    let control = change.control;
    check(&request)?;
    settings::spell_alike(&mut request.settings);
    settings::check(&request, &control.daemon.config.data_dir)?;

    let sockets = match request.sockets.take() {
        Some(wanted) => Some(vm::resolve(&control.daemon.config, wanted, geteuid().as_raw()).await?),
        None => None,
    };

    let seen = control.snapshot();
    let network_of = match &request.network_container {
        Some(reference) => Some(find_container(seen.view(), reference)?.id),
        None => None,
    };
    let networks = if network_of.is_some() {
        Vec::new()
    } else if request.networks.is_empty() {
        vec![RunNetwork { network: "bridge".into(), ..RunNetwork::default() }]
    } else {
        request.networks.clone()
    };

    let is_random = request.name.is_none();
    let name = request.name.clone().unwrap_or_else(|| free_name(control));
    let container = ContainerId(random_bytes());
    let attachments =
        attachments(&mut change, container, &name, request.hostname.as_deref(), networks).await?;

    if check_host_network(control, &attachments, &request)? && request.hostname.is_none() {
        request.hostname = hostname_of_the_host();
    }

    let start = request.start;
    let spec = spec_from(request, network_of, sockets);
    let new = NewContainer { id: container, name, is_random, spec, attachments, start, size };
    let subject = Some(Subject::Container(container));
    in_turn(change, subject, move |turn| async move { create(&turn, new).await }).await
}

/// Returns a warning if a container has a name for the host, but no network that leads to the host.
fn unreachable_host(control: &Control, container: &ContainerId) -> Option<String> {
    let seen = control.snapshot();
    let container = seen.local.container(container)?;
    let name = unreachable_host_name(seen.view(), container, &control.daemon.host_addresses())?;
    Some(format!(
        "--add-host {name}:host-gateway does not work yet, because none of the container's networks reaches the host"
    ))
}

/// Creates a container with its namespaces and interfaces. If that fails, the container is removed again.
async fn create(turn: &Turn, new: NewContainer) -> Result<Created, Error> {
    let control = &turn.control;
    let container = new.id;
    let start = new.start;
    let size = new.size;
    note_networks(control, &new.attachments).await?;

    let launching = Launching::new(&control.daemon, container);
    let hold = control.jobs.hold(container);
    let wanted = new.spec.settings.port_requests();
    check_not_on_lan(control.snapshot().view(), &wanted, &new.attachments)?;
    let mut warnings = discarded(control, &wanted, &new.attachments);
    warnings.extend(vswitch_runtime::user_changes_warning(&new.spec));

    let reserved = if start {
        let publisher = Publisher { container, name: new.name.clone(), runtime: None };
        Some(reserve_for(control, publisher, wanted, &new.attachments).await?)
    } else {
        None
    };
    if let Some(reserved) = &reserved {
        publish_in_cluster(turn, &container, &new.attachments, &reserved.ports()).await?;
    }

    let jobs = add_to_state(turn, new).await?;
    if let Err(failure) = set_up(control, &container, &launching, hold, jobs).await {
        discard(control, &container).await;
        return Err(failure);
    }
    warnings.extend(unreachable_host(control, &container));
    warnings.extend(launch_warning(control, &container));

    if let (Some((rows, columns)), Some(shim)) = (size, control.daemon.shim(&container)) {
        // Ignore a failed resize, since clients set the terminal size again.
        let _ = shim.resize(rows, columns).await;
    }

    if let Some(reserved) = reserved
        && let Err(failure) = start_created(control, &container, random_request_id(), reserved).await
    {
        if failure.exit_code == Some(NO_PROGRAM) {
            discard(control, &container).await;
        }
        return Err(failure);
    }

    warnings.extend(turn.warnings());
    Ok(Created { id: container.to_string(), warnings })
}

/// Removes a container that failed to start, which frees its name.
async fn discard(control: &Control, container: &ContainerId) {
    forget_shim(control, container).await;
    purge(control, container).await;
}

/// Adds the container to the state. If its random name was taken in the meantime, a new one is generated.
async fn add_to_state(turn: &Turn, new: NewContainer) -> Result<Begun, Error> {
    let control = &turn.control;
    let endpoint = |attachment: Attachment| {
        let endpoint = turn.endpoint(&attachment.network);
        (attachment, endpoint)
    };
    let mut create = CreateContainer {
        id: new.id,
        name: new.name,
        kind: ContainerKind::Lab(new.spec),
        attachments: new.attachments.into_iter().map(endpoint).collect(),
    };

    let mut id = turn.id;
    for _ in 0..NAME_ATTEMPTS {
        let refused = match propose(control, id, Command::CreateContainer(create.clone())).await {
            Ok((_, begun)) => return Ok(begun),
            Err(refused) => refused,
        };

        if !new.is_random || refused.kind != ErrorKind::Conflict || !is_taken(control, &create.name) {
            return Err(refused);
        }
        create.name = free_name(control);
        id = random_request_id();
    }
    Err(error(ErrorKind::Conflict, "cannot find an unused random name: specify one with --name"))
}

fn is_taken(control: &Control, name: &Name) -> bool {
    control.state().containers().any(|container| container.name == *name)
}

fn free_name(control: &Control) -> Name {
    let state = control.state();
    random_name(|name| state.containers().any(|container| container.name.as_str() == name))
}

/// Returns whether the container will use the host's network.
///
/// # Errors
/// Fails if such a container sets sysctls, because they would change the host.
fn check_host_network(
    control: &Control,
    attachments: &[Attachment],
    request: &api::Run,
) -> Result<bool, Error> {
    let state = control.state();
    let mut networks = attachments.iter().filter_map(|a| state.network(&a.network));
    let is_host = networks.any(|network| network.driver == Driver::Host);

    if is_host && let Some(name) = request.settings.sysctls.keys().next() {
        let message = format!("sysctl '{name}' is not allowed in the network namespace of the host");
        return Err(error(ErrorKind::Invalid, message));
    }
    Ok(is_host)
}

/// Returns the host's name. As in Docker, a container on the host network inherits it.
fn hostname_of_the_host() -> Option<String> {
    let name = nix::unistd::gethostname().ok()?.into_string().ok()?;
    if is_hostname(&name) { Some(name) } else { None }
}

fn check(request: &api::Run) -> Result<(), Error> {
    let invalid = |message: String| Err(error(ErrorKind::Invalid, message));
    let mut texts = request.command.iter().chain(&request.env).chain(request.workdir.as_ref());
    if texts.any(|text| text.contains('\0')) {
        return invalid(
            "the command, environment variables and working directory cannot contain a NUL byte".into(),
        );
    }

    if let Some(variable) = request.env.iter().find(|v| v.find('=').is_none_or(|at| at == 0)) {
        return invalid(format!("{variable:?} is not an environment variable; write it as KEY=VALUE"));
    }
    if let Some(hostname) = request.hostname.as_deref().filter(|name| !is_hostname(name)) {
        return invalid(format!(
            "{hostname:?} is not a host name; use at most 63 characters from letters, digits, '.', '_' and '-'"
        ));
    }

    if request.networks.iter().any(|network| !network.endpoint.routes.is_empty()) {
        return invalid(
            "routes can be specified only for adopted containers: add them inside the container instead"
                .into(),
        );
    }

    if let Some(dir) = request.workdir.as_deref().filter(|dir| !Path::new(dir).is_absolute()) {
        return invalid(format!("the working directory {dir:?} is not absolute; it must begin with /"));
    }
    // Leave it to the shim to check that the rootfs is a directory, because accessing its file system may block.
    if let Some(dir) = request.rootfs.as_deref().map(Path::new)
        && !dir.is_absolute()
    {
        return invalid(format!("the rootfs {dir:?} is not absolute; it must begin with /"));
    }
    Ok(())
}

/// Returns whether `name` is a valid host name (RFC 1123 section 2.1) of at most 63 bytes, and thus a single word in /etc/hosts.
/// As in Docker, underscores are allowed too.
fn is_hostname(name: &str) -> bool {
    let allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.' | b'_');
    let edges = [name.bytes().next(), name.bytes().last()];
    name.len() <= 63
        && name.bytes().all(allowed)
        && edges.iter().all(|b| b.is_some_and(|b| b.is_ascii_alphanumeric()))
}

fn spec_from(request: api::Run, network_of: Option<ContainerId>, sockets: Option<Sockets>) -> LabSpec {
    let is_empty = request.command.is_empty() && request.settings.entrypoint.is_empty();
    let command = if is_empty { vec!["sh".into()] } else { request.command };
    LabSpec {
        command,
        env: request.env,
        hostname: request.hostname,
        tty: request.tty,
        open_stdin: request.open_stdin,
        auto_remove: request.auto_remove,
        rootfs: request.rootfs,
        workdir: request.workdir,
        labels: request.labels,
        settings: request.settings,
        network_of,
        sockets,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_that_cannot_run_are_refused() {
        let run = |change: fn(&mut api::Run)| {
            let mut request = api::Run::default();
            change(&mut request);
            check(&request).map_err(|e| e.message)
        };
        assert_eq!(run(|_| ()), Ok(()));
        assert!(run(|r| r.env = vec!["=x".into()]).unwrap_err().contains("KEY=VALUE"));
        assert!(run(|r| r.command = vec!["a\0".into()]).is_err());
        assert!(run(|r| r.workdir = Some("tmp".into())).is_err());
        assert!(run(|r| r.rootfs = Some("dir".into())).unwrap_err().contains("not absolute"));
        for bad in ["", "-a", "a-", "a,b", "a b", &"x".repeat(64)] {
            assert!(!is_hostname(bad), "{bad}");
        }
        assert!(is_hostname("web-1.lab") && is_hostname("my_host"));
    }
}
