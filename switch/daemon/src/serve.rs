//! Daemon lifecycle: the startup order of its components, and shutdown on a signal.
//!
//! SIGTERM and SIGINT stop the daemon at any time, even while it waits for something. Containers keep running.

use std::fs::File;
use std::io::{IsTerminal, Write};
use std::num::{NonZeroU32, NonZeroUsize};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

use crate::config::{Config, Engine, Gateway, LogFormat, LogLevel, NO_OFFLOADS, Ports};
use crate::containers::lifecycle::restart_all;
use crate::containers::stop_containers_without_scope;
use crate::control::{Control, ControlEvent, host_addresses, leases};
use crate::diagnostics::responder;
use crate::docker::{self, Docker};
use crate::fabric::{Fabric, RootlessFabric, VethPorts};
use crate::host::{host_link, lost_connections, name_servers, nat_policy, successor};
use crate::networks::overlaps;
use crate::paths::encryption;
use crate::recover::recover;
use crate::shared::{Daemon, disk, waits};
use crate::socket::{self, remove_socket};
use crate::{cluster, events, http, journal};
use vswitch_consensus::Replica;
use vswitch_consensus::problems::Source;
use vswitch_datapath::forward::fdb::{Fdb, FdbConfig};
use vswitch_datapath::forward::{ForwardConfig, StormLimit};
use vswitch_dataplane::worker::{Dataplane, DataplaneConfig, EngineKind};
use vswitch_fastpath::nat::Nat;
use vswitch_gateway::{Divert, HostLink};
use vswitch_state::allocator;
use vswitch_sys::vitals::Vitals;
use vswitch_sys::{limits, schedule, task};

/// Maximum number of events queued for the control loop.
const QUEUE_MAX: usize = 256;

/// Maximum time for handing over leadership and stopping the cluster service at shutdown.
const RETIREMENT: Duration = Duration::from_secs(3);

/// Maximum time between SIGTERM and exit.
const STOP_TIMEOUT: Duration = Duration::from_secs(8);

/// Maximum number of threads for blocking work. A hung container may occupy two.
const BLOCKING_THREADS_MAX: usize = 1024;

const NO_VETH: &str = "containers cannot have veth interfaces on this host (--ports veth)";

/// Runs the daemon until SIGTERM or SIGINT. Containers keep running after it exits.
pub fn run(config: Config) -> anyhow::Result<()> {
    limits::raise_descriptors(None);
    let lock = socket::lock_data_dir(&config.data_dir)?;
    let replica = Replica::open(&config.data_dir.join(disk::JOURNAL))?;

    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .thread_name("vswitch-control")
        .max_blocking_threads(BLOCKING_THREADS_MAX)
        .enable_all()
        .build()
        .context("cannot start the control threads")?;

    let served = runtime.block_on(serve_until_signal(config, replica));
    // The daemon may have failed without a signal, or started another idle thread since the signal.
    schedule::stop_using_idle_time();
    // This disconnects clients that are still following a log or attached to a terminal.
    runtime.shutdown_timeout(Duration::from_secs(1));
    drop(lock);
    served
}

/// Tells the service manager, or the process that waits because of `--detach`, that the daemon is ready.
fn announce_ready(config: &Config) {
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        socket = %config.socket.display(),
        data_dir = %config.data_dir.display(),
        "ready"
    );

    // Without a service manager this has no effect.
    let _ = sd_notify::notify(&[sd_notify::NotifyState::Ready]);
    if config.is_detached {
        if let Err(error) = release_log_pipe(&config.data_dir) {
            tracing::warn!(%error, "cannot move the log to a file, so standard error stays open");
        }
        // The waiting process may have been interrupted.
        let _ = writeln!(std::io::stdout(), "{}", std::process::id());
    }
}

/// Moves the log to a file if standard error is a pipe, because the caller may be waiting for the pipe to close. Some callers, such
/// as Node.js, use a socket in place of a pipe.
fn release_log_pipe(data_dir: &Path) -> std::io::Result<()> {
    let mut stderr = std::io::stderr();
    let kind = File::from(stderr.as_fd().try_clone_to_owned()?).metadata()?.file_type();
    if !(kind.is_fifo() || kind.is_socket()) || journal::is_standard_error() {
        return Ok(());
    }

    let path = data_dir.join("vswitchd.log");
    let log = File::options().append(true).create(true).mode(0o600).open(&path)?;
    // The caller may have closed the pipe.
    let _ = writeln!(stderr, "vswitchd: the log continues in {}", path.display());
    Ok(nix::unistd::dup2_stderr(log)?)
}

/// Sends the log to standard error. Call this once, before [`run`].
pub fn start_log(config: &Config) {
    let level = match config.log_level {
        LogLevel::Error => tracing::Level::ERROR,
        LogLevel::Warn => tracing::Level::WARN,
        LogLevel::Info => tracing::Level::INFO,
        LogLevel::Debug => tracing::Level::DEBUG,
        LogLevel::Trace => tracing::Level::TRACE,
    };

    // netlink_packet_route warns about every attribute of a newer kernel that it does not know.
    let levels =
        Targets::new().with_default(level).with_target("netlink_packet_route", tracing::Level::ERROR);

    // The subscriber would report a failed write with `eprintln!`, which panics on a full disk.
    let lines = tracing_subscriber::fmt::layer().log_internal_errors(false);
    let lines = lines.with_writer(std::io::stderr).with_target(false);
    let log = tracing_subscriber::registry().with(levels);

    match config.log_format {
        LogFormat::Text if journal::is_standard_error() => {
            log.with(lines.with_ansi(false).without_time().with_writer(journal::Lines)).init();
        }
        LogFormat::Text => log.with(lines.with_ansi(std::io::stderr().is_terminal())).init(),
        LogFormat::Json => log.with(lines.json()).init(),
    }
}

/// Serves until SIGTERM or SIGINT arrives. A signal also interrupts startup.
async fn serve_until_signal(config: Config, replica: Replica) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate()).context("cannot wait for SIGTERM")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("cannot wait for SIGINT")?;
    successor::await_request().context("cannot wait for SIGWINCH")?;

    // Check for another daemon on this socket before starting anything that could disturb it.
    socket::refuse_served(&config.socket).await?;

    let (stop, stopping) = watch::channel(false);
    let mut serving = task::spawn(serve(config.clone(), replica, stopping));
    tokio::select! {
        served = &mut serving => return served.context("the control task failed")?,
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }

    schedule::stop_using_idle_time();
    stop_containers_without_scope(&config).await;
    tracing::info!("stopping; containers keep running");
    stop.send_replace(true);

    match tokio::time::timeout(STOP_TIMEOUT, &mut serving).await {
        Ok(served) => served.context("the control task failed")?,
        Err(_) => {
            tracing::warn!("exiting with unfinished work; it will be completed at the next start");
            Ok(())
        }
    }
}

async fn serve(config: Config, replica: Replica, mut stopping: watch::Receiver<bool>) -> anyhow::Result<()> {
    let (events, queue) = mpsc::channel(QUEUE_MAX);
    let (vitals, mut failures) = vitals();

    let fdb = Arc::new(Fdb::new(fdb_config(&config)));
    let fabric = open_fabric(&config)?;
    let rootless = open_rootless_fabric(&config)?;
    let (divert, nat) = fabric.as_ref().ok().map(|fabric| (fabric.divert(), fabric.nat())).unzip();
    let divert = divert.or_else(|| rootless.iter().flatten().map(RootlessFabric::divert).next());

    let link = host_link::open(&config);
    let dataplane = start_dataplane(&config, &fdb, divert, nat, &link, events.clone(), vitals.clone())?;
    let cluster = cluster::start(&config, vitals.clone()).await?;
    let state = Arc::clone(replica.state());
    let daemon = Arc::new(Daemon::new(config, dataplane, fdb, fabric, rootless, state, cluster.clone()));
    daemon.problems.set_error(Source::HostLink, link.err());

    let config = &daemon.config;
    let group = config.socket_group.as_deref().or_else(socket::usual_group);
    let listener = socket::listen(&config.socket, group).await?;

    let metrics = http::metrics::listen(&daemon).await?;
    host_addresses::refresh(&daemon).await;
    host_addresses::await_address(&daemon);
    let mut keepers = start_early_keepers(&daemon, &vitals).await;

    let control = Control::new(replica, Arc::clone(&daemon), events);
    tokio::select! {
        recovered = recover(&control) => recovered?,
        _ = stopping.wait_for(|stop| *stop) => {
            successor::pass_on_early(&daemon);
            remove_socket(&config.socket);
            return Ok(());
        }
    }

    control.open();
    docker::readiness::read_at_startup(&daemon).await;
    // Start answering other nodes' queries only after recovery, because all ports are down until then.
    responder::answer_nodes(&control);
    restart_all(&control);

    let server = tokio::spawn(vitals.clone().watch("the API server", http::serve(listener, control.clone())));
    serve_metrics(&mut keepers, metrics, &control, &vitals);

    let docker = Docker::new(control.clone());
    let plugin = docker::start(docker.clone(), &vitals).await?;
    announce_ready(&control.daemon.config);

    start_keepers(&mut keepers, &control, &vitals);
    let looping = events::run(control.clone(), docker.clone(), queue);
    let looping = tokio::spawn(vitals.clone().watch("the control loop", looping));
    let outcome = tokio::select! {
        // An error means that the signal-handling task has exited.
        _ = stopping.wait_for(|stop| *stop) => Ok(()),
        Some(failure) = failures.recv() => Err(anyhow!("{failure}; containers keep running, start vswitchd again")),
    };

    let _ = sd_notify::notify(&[sd_notify::NotifyState::Stopping]);
    server.abort();
    // The control loop keeps running during this call, because pending requests may depend on it.
    if tokio::time::timeout(STOP_TIMEOUT, control.finish()).await.is_err() {
        tracing::warn!("some requests are unfinished; they will be completed at the next start");
    }

    looping.abort();
    keepers.abort_all();
    allocator::store_missing(&control).await;
    daemon.blocking(crate::host::ports::save_udp_clients).await;

    plugin.stop();
    daemon.blocking(move |_| docker.save_addresses()).await;
    if tokio::time::timeout(RETIREMENT, cluster.shut_down()).await.is_err() {
        tracing::warn!("timed out notifying the other nodes of the shutdown; they will detect it");
    }

    control.host.removals.finish().await;
    daemon.veth_ports().into_iter().for_each(VethPorts::close);
    daemon.blocking(host_link::close).await;
    if outcome.is_ok() {
        daemon.blocking(successor::pass_on).await;
    }
    remove_socket(&config.socket);
    outcome
}

fn fdb_config(config: &Config) -> FdbConfig {
    FdbConfig {
        age: Duration::from_secs(config.fdb_ageing_s.into()),
        capacity: config.fdb_capacity as usize,
        ..FdbConfig::default()
    }
}

async fn start_early_keepers(daemon: &Arc<Daemon>, vitals: &Vitals) -> JoinSet<()> {
    daemon.blocking(name_servers::publish_at_startup).await;

    let mut keepers = JoinSet::new();
    let name_servers = name_servers::follow(Arc::clone(daemon));
    keepers.spawn(vitals.clone().watch("the task that tracks the host's DNS servers", name_servers));
    if let Ok(fabric) = &daemon.fabrics.ebpf {
        let paths = nat_policy::follow(Arc::clone(daemon), fabric.nat());
        keepers.spawn(vitals.clone().watch("the task that tracks this host's egress paths", paths));
    }
    let keys = encryption::keep(Arc::clone(daemon));
    keepers.spawn(vitals.clone().watch("the task that exchanges keys", keys));
    let waits = waits::keep(Arc::clone(daemon));
    keepers.spawn(vitals.clone().watch("the retry task", waits));
    keepers
}

/// Starts the background tasks that track the cluster and this host until the daemon exits.
fn start_keepers(keepers: &mut JoinSet<()>, control: &Control, vitals: &Vitals) {
    if let Some(store) = control.daemon.config.cluster_store.clone() {
        cluster::join::join_when_possible(&control.daemon, store);
    }
    if control.daemon.config.follows_host_name {
        let renaming = cluster::follow_host_name(control.daemon.cluster.clone());
        keepers.spawn(vitals.clone().watch("the task that tracks this host's name", renaming));
    }

    let namespaces = Arc::clone(&control.host.namespaces);
    keepers.spawn(lost_connections::reset_all(Arc::clone(&control.daemon), namespaces));
    let moving = cluster::address::follow(control.clone());
    keepers.spawn(vitals.clone().watch("the task that follows this node's address", moving));
    let leases = leases::keep(control.clone());
    keepers.spawn(vitals.clone().watch("the task that maintains address leases", leases));
    let host_addresses = host_addresses::keep(control.clone());
    keepers.spawn(vitals.clone().watch("the task that tracks this host's addresses", host_addresses));
    let nat = crate::diagnostics::doctor::nat::keep(control.clone());
    keepers.spawn(vitals.clone().watch("the task that checks tunnels behind a NAT", nat));
    let peers = crate::paths::peers::keep(Arc::clone(&control.daemon));
    keepers.spawn(vitals.clone().watch("the task that checks the paths to other nodes", peers));
    let lans = crate::endpoints::lan::keep(control.clone());
    keepers.spawn(vitals.clone().watch("the task that keeps networks connected to their LANs", lans));

    if control.daemon.config.dns_proxy {
        let proxies =
            crate::dns::podman::keep(Arc::clone(&control.daemon), Arc::clone(&control.host.namespaces));
        keepers.spawn(vitals.clone().watch("the task that starts DNS proxies for Podman", proxies));
    }

    let routes =
        crate::host::foreign_routes::keep(Arc::clone(&control.daemon), Arc::clone(&control.host.namespaces));
    keepers.spawn(vitals.clone().watch("the task that reads the routes of containers", routes));
    let blocked = crate::host::docker_bridges::report(Arc::clone(&control.daemon));
    keepers.spawn(vitals.clone().watch("the task that reports packets for Docker's bridges", blocked));
    let overlaps = overlaps::keep(control.clone());
    keepers.spawn(vitals.clone().watch("the task that tracks this host's routes", overlaps));
}

/// Starts the TCP metrics server, if `--metrics-listen` is set.
fn serve_metrics(
    keepers: &mut JoinSet<()>,
    listeners: Option<mpsc::Receiver<TcpListener>>,
    control: &Control,
    vitals: &Vitals,
) {
    if let Some(listeners) = listeners {
        let serving = http::metrics::serve(listeners, control.clone());
        keepers.spawn(vitals.clone().watch("the metrics server", serving));
    }
}

/// Creates the monitor for essential threads and tasks, and a channel that reports their failures. The first failure stops the
/// daemon.
fn vitals() -> (Vitals, mpsc::Receiver<String>) {
    let (sender, failures) = mpsc::channel(1);
    let vitals = Vitals::new(move |failure| {
        tracing::error!("{failure}");
        // If the channel is full, an earlier failure is already stopping the daemon.
        let _ = sender.try_send(failure);
    });
    (vitals, failures)
}

/// Opens the kernel fast path (`Fabric`). The inner `Result` holds either the fast path or the reason why it is not used. With
/// `--ports tap`, the fast path is opened only if existing containers still use it.
///
/// # Errors
/// Fails if `--ports veth` is set and not supported on this host.
fn open_fabric(config: &Config) -> anyhow::Result<Result<Fabric, String>> {
    if config.ports == Ports::Tap && !Fabric::exists(&config.data_dir) {
        return Ok(Err("set by --ports".into()));
    }
    if config.ports != Ports::Tap && config.is_of_user {
        return Ok(Err("eBPF programs need root".into()));
    }
    if !config.may_have_veth() && !Fabric::exists(&config.data_dir) {
        return Ok(Err(NO_OFFLOADS.into()));
    }

    match Fabric::open(&config.data_dir, config.gateway == Gateway::Auto) {
        Err(error) if config.ports == Ports::Veth => Err(error).context(NO_VETH),
        Err(error) => {
            tracing::info!("frames between containers are not forwarded in the kernel: {error}");
            Ok(Err(error.to_string()))
        }
        Ok(fabric) => {
            protect_own_ports(config, &fabric)?;
            Ok(Ok(fabric))
        }
    }
}

/// Closes this daemon's ports to containers before it listens on them. The fast path is still forwarding with the settings of the
/// previous daemon, which may have used other ports.
fn protect_own_ports(config: &Config, fabric: &Fabric) -> anyhow::Result<()> {
    let mut ports = vec![config.vxlan_port];
    ports.extend(config.listen.map(|address| address.port()));
    ports.extend(config.metrics_listen.map(|address| address.port()));
    fabric.close_host_ports(&ports).context("cannot close the ports of vswitchd to containers")
}

/// Opens the fast path of a rootless daemon, or returns the reason why that failed. With `--ports tap`, it is opened only if
/// existing containers may still use it.
///
/// # Errors
/// Fails if `--ports veth` is set and not supported on this host.
fn open_rootless_fabric(config: &Config) -> anyhow::Result<Option<Result<RootlessFabric, String>>> {
    if !config.is_of_user {
        return Ok(None);
    }
    match RootlessFabric::open(&config.data_dir, config.may_have_veth()) {
        Err(error) if config.ports == Ports::Veth => Err(error).context(NO_VETH),
        Err(error) => {
            tracing::info!("frames between containers are not forwarded in the kernel: {error}");
            Ok(Some(Err(error.to_string())))
        }
        Ok(fabric) => Ok(fabric.map(Ok)),
    }
}

fn start_dataplane(
    config: &Config,
    fdb: &Arc<Fdb>,
    divert: Option<Divert>,
    nat: Option<Nat>,
    host_link: &Result<Option<Arc<HostLink>>, String>,
    events: mpsc::Sender<ControlEvent>,
    vitals: Vitals,
) -> anyhow::Result<Dataplane> {
    let limit = config.storm_limit.and_then(NonZeroU32::new);
    let storm = limit.map(|limit| StormLimit { frames_per_s: limit, burst: limit });

    let config = DataplaneConfig {
        workers: NonZeroUsize::new(config.workers as usize).context("at least one worker is required")?,
        engine: match config.engine {
            Engine::Auto => None,
            Engine::Epoll => Some(EngineKind::Epoll),
            Engine::Uring => Some(EngineKind::Uring),
        },
        pin_cpus: config.pin_cpus.clone(),
        poll: Duration::from_micros(config.poll_us.into()),
        burst_frames: DataplaneConfig::BURST_FRAMES,
        fdb: Arc::clone(fdb),
        forward: ForwardConfig { storm, gateway: storm },
        coalesce: config.coalesce,
        divert,
        nat,
        host_link: host_link.clone().unwrap_or_default(),
        on_port_death: Arc::new(move |port| {
            // If the queue is full, the control loop is busy. Its next tick checks for dead ports anyway.
            let _ = events.try_send(ControlEvent::PortDied(port));
        }),
        vitals,
    };

    Dataplane::start(config).context("cannot start the workers")
}
