//! The processes of lab containers: made, started and ended by way of their shims.
//!
//! A root file system may not answer, so each step has a deadline.

use std::sync::{Arc, LazyLock};
use std::thread::available_parallelism;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::timeout;
use vswitch_proto::api::{Error, ErrorKind, Exit};
use vswitch_proto::command::ContainerKind;
use vswitch_proto::id::ContainerId;

use super::exit::exited;
use super::needs::network_owner;
use crate::control::Control;
use crate::host::blocking;
use crate::host::name_servers::{read_hosts, read_resolv_conf, read_resolv_conf_for_namespace};
use crate::host::systemd::{self, Scope};
use crate::shared::error;
use vswitch_runtime::files::{self, ResolverWay};
use vswitch_runtime::{Launch, LaunchError, Shim, ShimError, cgroup, stop_settings};
use vswitch_state::Container;
use vswitch_state::names::{self, hosts_file};

/// Time for a container's namespaces and mounts, and for the start of its command. They take milliseconds, unless the
/// file system of its root is slow.
const LAUNCH_TIMEOUT: Duration = Duration::from_secs(30);
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Containers that are made at the same time: on half of the processors. The kernel shares these out by session, and each
/// container that is made has two, so many at once would leave little for other processes.
static MAKERS: LazyLock<Semaphore> = LazyLock::new(|| {
    Semaphore::new(available_parallelism().map_or(1, |processors| processors.get().div_ceil(2)))
});

/// Time after which a container is made although others still are: their file systems may not answer.
const MAKER_TIMEOUT: Duration = Duration::from_millis(500);

/// Time for the end of a process that was killed.
const END_TIMEOUT: Duration = Duration::from_secs(5);

/// 128 + SIGKILL.
const KILLED: i32 = 137;

/// Makes the namespaces of a lab container, and the process that waits in them for the start of its command.
pub async fn launch(control: &Control, id: &ContainerId) -> Result<(), Error> {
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
    let way = if launch.host_network || names::is_elsewhere(seen.view(), container) {
        ResolverWay::Host
    } else if names::asks_directly(seen.view(), container) {
        ResolverWay::Given
    } else {
        ResolverWay::Gateway(names::name_server(seen.view(), id))
    };
    let daemon = Arc::clone(&control.daemon);
    let copy = container.clone();
    let prepared = blocking(move || {
        let config = &daemon.config;
        let (hosts, resolv_conf) = if launch.host_network {
            (names::after_host_file(&read_hosts(config), &hosts, &copy), read_resolv_conf(config))
        } else if way == ResolverWay::Host && launch.spec.settings.dns.servers.is_empty() {
            (hosts, read_resolv_conf_for_namespace(config))
        } else {
            (hosts, read_resolv_conf(config))
        };
        prepare(launch, &hosts, &resolv_conf, way)
    });
    let launch = prepared.await.map_err(|reason| error(ErrorKind::Failed, reason))?;
    let maker = timeout(MAKER_TIMEOUT, MAKERS.acquire()).await;
    let launched = timeout(LAUNCH_TIMEOUT, vswitch_runtime::create(&launch));
    let shim = launched.await.map_err(|_| no_answer("it was not made", LAUNCH_TIMEOUT))?;
    let shim = shim.map_err(|e| not_launched(&e))?;
    let scope = scope_of(container, &launch, &shim);
    watch(control, *id, shim);
    systemd::start_scope(&control.daemon.config, &scope).await;
    drop(maker);
    Ok(())
}

/// Describes the systemd scope of a container whose command has not started yet.
fn scope_of(container: &Container, launch: &Launch, shim: &Shim) -> Scope {
    // A container with limits stays in the control group that enforces them. Its shim stops it all the same.
    let init = launch.cgroup.is_none().then(|| shim.init_pid());
    Scope {
        // The scope of the previous run may still exist.
        name: format!("vswitch-{}-{}.scope", container.id.short(), shim.pid()),
        description: format!("vswitch container {}", container.name),
        pids: [shim.pid()].into_iter().chain(init).collect(),
        stop_timeout: stop_settings(&launch.spec.settings).1,
    }
}

/// Gives a container the network namespace, host name and names files of `owner`.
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

/// Remembers a shim, and waits for the end of its process in a task.
pub fn watch(control: &Control, container: ContainerId, shim: Shim) {
    let shim = Arc::new(shim);
    control.daemon.shims().insert(container, Arc::clone(&shim));
    control.daemon.wake();
    let control = control.clone();
    tokio::spawn(async move {
        let exit = shim.wait().await;
        // What happens after the daemon's end is found by the next one.
        exited(&control, container, &shim, exit).await;
    });
}

/// Ends the process behind a container's shim, if there is one, and forgets the shim.
pub async fn forget_shim(control: &Control, id: &ContainerId) {
    if let Some(shim) = control.daemon.forget_shim(id) {
        let failure = error(ErrorKind::Failed, "its process does not end");
        end_process(&shim, &failure).await;
    }
}

/// Writes the container's files and makes its control group, if it has limits.
fn prepare(
    mut launch: Launch,
    hosts: &str,
    host_resolv_conf: &str,
    way: ResolverWay,
) -> Result<Launch, String> {
    let limits = launch.spec.settings.limits;
    if !limits.is_empty() {
        launch.cgroup = Some(cgroup::create(&launch.id, &limits).map_err(|e| e.to_string())?);
    }
    let resolv_conf = files::resolv_conf(host_resolv_conf, way, &launch.spec.settings.dns);
    let written = files::prepare(&launch, hosts, &resolv_conf);
    written.map_err(|e| format!("cannot write {}: {e}", launch.dir.display())).map(|()| launch)
}

/// Makes the waiting process execute the container's command.
pub async fn start_process(shim: &Shim) -> Result<(), Error> {
    match tokio::time::timeout(START_TIMEOUT, shim.start()).await {
        Ok(started) => started.map_err(|failed| not_started(&failed)),
        Err(_) => Err(no_answer("its command did not begin", START_TIMEOUT)),
    }
}

/// Kills a container's process, if it has not ended by itself, and waits for its end, for a while.
pub async fn end_process(shim: &Shim, failure: &Error) -> Exit {
    let ending = async {
        // It may have ended by itself; then there is nothing to kill.
        let _ = shim.signal(nix::libc::SIGKILL).await;
        shim.wait().await
    };
    let left = || Exit { exit_code: KILLED, error: failure.message.clone() };
    tokio::time::timeout(END_TIMEOUT, ending).await.unwrap_or_else(|_| left())
}

/// Error: no answer in time, as a rule because a file system does not answer.
fn no_answer(what: &str, timeout: Duration) -> Error {
    let message =
        format!("{what} within {} seconds: does the file system of its root answer?", timeout.as_secs());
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
