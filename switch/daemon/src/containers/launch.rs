//! Creates, starts and kills the processes of the containers that vswitchd runs, through their shims.
//!
//! Each step has a timeout, because a container's root file system may be unresponsive.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::thread::available_parallelism;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::timeout;
use vswitch_proto::api::{Error, ErrorKind, Exit};
use vswitch_proto::command::{Bind, ContainerKind};
use vswitch_proto::id::ContainerId;
use vswitch_proto::qemu::SOCKETS_IN_CONTAINER;
use vswitch_proto::text::from_bytes;

use super::prerequisites::network_owner;
use super::supervisor::{devices_variable, with_current_paths};
use crate::config::Config;
use crate::control::Control;
use crate::host::name_servers::read_hosts;
use crate::host::resolv_conf;
use crate::host::systemd::{self, Scope};
use crate::host::vm;
use crate::shared::error;
use vswitch_runtime::files;
use vswitch_runtime::{Launch, LaunchError, Shim, ShimError, cgroup, stop_settings};
use vswitch_state::Container;
use vswitch_state::names::{self, hosts_file};

/// Timeout for creating a container's namespaces and mounts. This takes milliseconds unless the root file system is slow.
const LAUNCH_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for starting a container's command. This takes milliseconds unless the root file system is slow.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Limits the number of containers being created at once to half the number of CPUs. The kernel divides CPU time among process
/// sessions, and each new container has two sessions. Creating many at once would therefore starve other processes.
static CREATIONS: LazyLock<Semaphore> = LazyLock::new(|| {
    Semaphore::new(available_parallelism().map_or(1, |processors| processors.get().div_ceil(2)))
});

/// Maximum time to wait for the `CREATIONS` semaphore, which limits concurrent container creation. After this time, the container
/// is created anyway, since the other creations may be stuck on unresponsive file systems.
const CREATION_WAIT: Duration = Duration::from_millis(500);

/// Timeout for a killed process to exit.
const END_TIMEOUT: Duration = Duration::from_secs(5);

/// Exit code of a killed process: 128 + `SIGKILL`.
pub const KILLED: i32 = 137;

/// Exit code of a container whose process could not be created.
pub const NOT_LAUNCHED: i32 = 128;

/// Creates a container's namespaces and its init process, which waits until the command is started. `watch` receives the shim.
pub async fn launch(control: &Control, id: &ContainerId, watch: impl FnOnce(Shim)) -> Result<(), Error> {
    let seen = control.snapshot();
    let container = seen.local.container(id).expect("the command that creates it was applied");
    let ContainerKind::Lab(spec) = &container.kind else { return Ok(()) };

    let mut launch = Launch {
        id: *id,
        dir: control.daemon.container_dir(id),
        files: control.daemon.container_dir(id),
        spec: spec.clone(),
        hostname: container.hostname(),
        host_network: seen.local.is_on_host_network(container),
        hidden: vec![control.daemon.config.data_dir.clone()],
        network_of: None,
        cgroup: None,
    };
    if let Some(owner) = spec.network_of {
        share_network(control, &mut launch, &owner)?;
    }

    let hosts = hosts_file(seen.view(), id);
    let hosts = names::with_host_address(seen.view(), container, &hosts, &control.daemon.host_addresses());
    let way = resolv_conf::way(seen.view(), container);

    let copy = container.clone();
    let prepared = control.daemon.blocking(move |daemon| {
        let config = &daemon.config;
        let (hosts, resolv_conf) = if launch.host_network {
            let hosts = names::after_host_file(&read_hosts(config), &hosts, &copy);
            (hosts, resolv_conf::on_host_network(daemon, &copy))
        } else {
            (hosts, resolv_conf::generate(daemon, &copy, way))
        };

        launch.spec.env.extend(devices_variable(daemon, daemon.snapshot().view(), &copy));
        launch.spec = with_current_paths(launch.spec);
        add_socket_volume(config, &mut launch)?;
        prepare(config, launch, &hosts, &resolv_conf, copy.restarts > 0)
    });
    let launch = prepared.await.map_err(|reason| error(ErrorKind::Failed, reason))?;

    let permit = timeout(CREATION_WAIT, CREATIONS.acquire()).await;
    let launched = timeout(LAUNCH_TIMEOUT, vswitch_runtime::create(&launch));
    let shim = launched.await.map_err(|_| no_answer("the container was not created", LAUNCH_TIMEOUT))?;
    let shim = shim.map_err(|e| not_launched(&e))?;

    let scope = scope_of(container, &launch, &shim);
    watch(shim);
    systemd::start_scope(&control.daemon.config, &scope).await;
    drop(permit);
    Ok(())
}

/// Returns the warning with which a container was launched, as long as its shim is running.
pub fn launch_warning(control: &Control, id: &ContainerId) -> Option<String> {
    control.daemon.shim(id)?.warning()
}

/// Gives a container that runs a virtual machine the directory of its sockets as a volume.
fn add_socket_volume(config: &Config, launch: &mut Launch) -> Result<(), String> {
    let Some(sockets) = launch.spec.sockets else { return Ok(()) };
    let directory = vm::prepare_directory(config, &launch.id, sockets);
    let directory = directory.map_err(|e| format!("cannot create the directory for the sockets: {e}"))?;
    launch.spec.settings.binds.push(Bind {
        source: from_bytes(directory.as_os_str().as_encoded_bytes()),
        target: SOCKETS_IN_CONTAINER.into(),
        read_only: !sockets.connect,
        create_source: false,
    });
    Ok(())
}

/// Describes the systemd scope of a container whose command has not started yet.
fn scope_of(container: &Container, launch: &Launch, shim: &Shim) -> Scope {
    // A container with resource limits stays in the cgroup that enforces them. Its shim still stops it.
    let init = if launch.cgroup.is_none() { Some(shim.init_pid()) } else { None };
    Scope {
        // Include the PID, since the scope of the previous run may still exist.
        name: format!("vswitch-{}-{}.scope", container.id.short(), shim.pid()),
        description: format!("vswitch container {}", container.name),
        pids: [shim.pid()].into_iter().chain(init).collect(),
        stop_timeout: stop_settings(&launch.spec.settings).1,
    }
}

/// Configures a container to share the network namespace, host name, hosts file and `resolv.conf` of the container `owner`.
fn share_network(control: &Control, launch: &mut Launch, owner: &ContainerId) -> Result<(), Error> {
    let (owner, shim) = network_owner(control, owner)?;
    launch.network_of = Some(shim.network_owner());
    launch.files = control.daemon.container_dir(&owner.id);
    launch.hostname = owner.hostname();
    launch.host_network = control.state().is_on_host_network(&owner);
    let domain = owner.lab().and_then(|spec| spec.settings.domainname.clone());
    launch.spec.settings.domainname = domain;
    Ok(())
}

/// Unregisters a container's shim, if it has one, and kills the container's process.
pub async fn forget_shim(control: &Control, id: &ContainerId) {
    if let Some(shim) = control.daemon.forget_shim(id) {
        let failure = error(ErrorKind::Failed, "the container's process did not exit");
        end_process(&shim, &failure).await;
    }
}

/// Returns the directory beside the API socket that holds the containers' hosts files, unless it could disappear while they run.
/// Old files in /tmp are deleted periodically, and a user's runtime directory is removed at logout unless the user lingers.
fn hosts_directory(socket: &Path) -> Option<PathBuf> {
    if !socket.starts_with("/run") {
        return None;
    }
    if socket.starts_with("/run/user") && !user_lingers() {
        return None;
    }

    let mut directory = socket.as_os_str().to_owned();
    directory.push(".hosts");
    Some(directory.into())
}

fn user_lingers() -> bool {
    std::env::var_os("USER").is_some_and(|user| Path::new("/var/lib/systemd/linger").join(user).is_file())
}

/// Writes the container's files, and creates its cgroup if it has resource limits.
fn prepare(
    config: &Config,
    mut launch: Launch,
    hosts: &str,
    resolv_conf: &str,
    is_restart: bool,
) -> Result<Launch, String> {
    let limits = launch.spec.settings.limits;
    if !limits.is_empty() {
        launch.cgroup = Some(cgroup::create(&launch.id, &limits).map_err(|e| e.to_string())?);
    }

    let write = if is_restart { files::prepare_restart } else { files::prepare };
    let linked = files::link_hosts(&launch.dir, hosts_directory(&config.socket).as_deref());
    let written = linked.and_then(|()| write(&launch, hosts, resolv_conf));
    written.map_err(|e| format!("cannot write {}: {e}", launch.dir.display()))?;
    Ok(launch)
}

/// Instructs the waiting init process to execute the container's command.
pub async fn start_process(shim: &Shim) -> Result<(), Error> {
    match tokio::time::timeout(START_TIMEOUT, shim.start()).await {
        Ok(started) => started.map_err(|failed| not_started(&failed)),
        Err(_) => Err(no_answer("the container's command did not start", START_TIMEOUT)),
    }
}

/// Kills a container's process if it is still running, and waits up to `END_TIMEOUT` for it to exit.
pub async fn end_process(shim: &Shim, failure: &Error) -> Exit {
    let ending = async {
        // This fails if the process has already exited.
        let _ = shim.signal(nix::libc::SIGKILL).await;
        shim.wait().await
    };
    match tokio::time::timeout(END_TIMEOUT, ending).await {
        Ok(exit) => exit,
        Err(_) => Exit { exit_code: KILLED, error: failure.message.clone() },
    }
}

/// Returns the error for a step that timed out, which is usually caused by an unresponsive file system.
fn no_answer(what: &str, timeout: Duration) -> Error {
    let message = format!(
        "{what} within {} seconds: check that the container's root file system is responding",
        timeout.as_secs()
    );
    error(ErrorKind::Failed, message)
}

fn not_launched(failed: &LaunchError) -> Error {
    let kind = match failed {
        LaunchError::NoRoot { .. } => ErrorKind::Invalid,
        _ => ErrorKind::Failed,
    };
    error(kind, failed.to_string())
}

fn not_started(failed: &ShimError) -> Error {
    let exit_code = match failed {
        ShimError::NotStarted(exit) => u8::try_from(exit.exit_code).ok(),
        _ => None,
    };
    Error { exit_code, ..error(ErrorKind::Failed, failed.to_string()) }
}
