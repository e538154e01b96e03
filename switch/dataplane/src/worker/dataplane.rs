//! [`Dataplane`], the control plane's handle. It starts the workers, and passes devices, tables and commands to them.

use std::collections::BTreeSet;
use std::io::IoSlice;
use std::net::IpAddr;
use std::num::NonZeroUsize;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError, SyncSender};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use std::{fmt, io};

use arc_swap::{ArcSwap, Cache};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;
use vswitch_datapath::encryption::{KeyTable, Target};
use vswitch_datapath::forward::{DropReason, Fdb, FdbConfig, ForwardConfig, Forwarder, neighbor};
use vswitch_datapath::frame::Datagrams;
use vswitch_datapath::frame::ecn::Ecn;
use vswitch_datapath::gateway::dns::Servers;
use vswitch_datapath::gateway::guest;
use vswitch_datapath::link::LinkSettings;
use vswitch_datapath::tables::Tables;
use vswitch_fastpath::nat::Nat;
use vswitch_gateway::{
    ContainerSocket, Context, Divert, FlowInfo, Gateway, GatewayConfig, HostLink, NameServers, Publication,
    UdpClient,
};
use vswitch_proto::api::PortCounters;
use vswitch_proto::id::{MacAddr, PortId};
use vswitch_proto::wire::encapsulation::Encapsulation;
use vswitch_proto::wire::vnet_hdr;
use vswitch_sys::lock;
use vswitch_sys::netns::NetNs;
use vswitch_sys::ring::SharedFd;
use vswitch_sys::vitals::Vitals;

use super::device::Device;
use super::engine::{Engine, EngineError, EngineKind};
use super::impairments::{Impairments, PortImpairmentStats};
use super::inbound_frames::Inbox;
use super::output::Output;
use super::pipeline::Pipeline;
use super::port_config::{PortConfig, PortImpairments};
use super::port_link::PortLink;
use super::wake::{self, Wake};
use super::worker_loop::{Command, WorkerLoop};
use crate::counters::{Counters, Totals};
use crate::drop_samples::DropSample;
use crate::probe_log::ReceivedProbe;
use crate::underlay::{SOURCE_PORTS, Underlay};
use crate::vm::{self, Capture, VmDevice};
use crate::xdp::XdpLink;

/// Time limit for a worker to execute a command. A command normally takes microseconds, but a busy machine may delay the worker.
/// A worker that exceeds the limit is considered broken.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);

/// Time limit for [`Dataplane::wait_for_queued_frames`]. A container that is still running may never let its queue become empty.
const QUEUED_FRAMES_TIMEOUT: Duration = Duration::from_secs(2);

/// Interval between two checks for queued frames.
const QUEUED_FRAMES_INTERVAL: Duration = Duration::from_millis(1);

pub struct DataplaneConfig {
    pub workers: NonZeroUsize,
    /// The I/O engine to use, or `None` to select the best engine that works on this host.
    pub engine: Option<EngineKind>,
    /// The CPU to pin each worker to. If empty, workers run on any CPU.
    pub pin_cpus: Vec<usize>,
    /// How long a worker busy-polls for more frames before it sleeps.
    pub poll: Duration,
    /// Maximum number of frames read from one port per round.
    pub burst_frames: NonZeroUsize,
    pub forward: ForwardConfig,
    /// Whether to coalesce TCP segments from tunnels. Takes effect only if the underlay uses UDP GRO.
    pub coalesce: bool,
    /// Callback that diverts replies from the fast path to a worker, for connections in which a container connects to a port
    /// published on its own host (hairpin). Required if frames between containers can bypass the workers.
    pub divert: Option<Divert>,
    /// Handle to kernel NAT for external connections. If `None`, all connections are proxied through host sockets.
    pub nat: Option<Nat>,
    /// The link for flows to the host itself. If `None`, they use the loopback interface.
    pub host_link: Option<Arc<HostLink>>,
    pub fdb: Arc<Fdb>,
    /// Called by a worker when a port's device has been removed, at most once per attachment. It must not block. See
    /// [`Dataplane::find_dead`] for missed reports.
    pub on_port_death: Arc<dyn Fn(PortId) + Send + Sync>,
    /// Receives a report if a worker panics or fails permanently.
    pub vitals: Vitals,
}

impl DataplaneConfig {
    pub const BURST_FRAMES: NonZeroUsize = NonZeroUsize::new(64).expect("64 is not 0");
}

/// The default is one unpinned worker that does not busy-poll, with a new forwarding database. Removed devices are only logged.
impl Default for DataplaneConfig {
    fn default() -> DataplaneConfig {
        DataplaneConfig {
            workers: NonZeroUsize::MIN,
            engine: None,
            pin_cpus: Vec::new(),
            poll: Duration::ZERO,
            burst_frames: DataplaneConfig::BURST_FRAMES,
            forward: ForwardConfig::default(),
            coalesce: true,
            divert: None,
            nat: None,
            host_link: None,
            fdb: Arc::new(Fdb::new(FdbConfig::default())),
            on_port_death: Arc::new(|port| tracing::error!(?port, "the interface of a port was removed")),
            vitals: Vitals::default(),
        }
    }
}

/// The running data plane. Dropping it stops the workers and closes the devices.
pub struct Dataplane {
    tables: Arc<ArcSwap<Tables>>,
    keys: Arc<ArcSwap<KeyTable>>,
    counters: Arc<Counters>,
    engine: EngineKind,
    /// Whether a worker had to switch to epoll.
    has_failed: Arc<AtomicBool>,
    why_not_uring: Option<String>,
    workers: Vec<Worker>,
    /// The handle through which the control plane writes frames to ports. Its lock is also held while a port is attached or
    /// detached, so each worker has at most one pending command.
    output: Mutex<Output>,
    tunnels: Mutex<UnderlayState>,
    name_servers: NameServers,
    host_link: Option<Arc<HostLink>>,
}

/// The current underlay of each encapsulation, and counters carried over from previous underlays.
#[derive(Default)]
struct UnderlayState {
    underlays: [Option<Arc<Underlay>>; Encapsulation::ALL.len()],
    /// Number of packets that previous underlays dropped because a receive buffer was full.
    rx_overflows: u64,
}

struct Worker {
    /// Command channel to the worker. Setting it to `None` closes the channel, which stops the worker.
    commands: Option<SyncSender<Command>>,
    wake: Wake,
    inbound_frames: Arc<Inbox>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug, thiserror::Error)]
pub enum AttachError {
    #[error("port {0} is already attached")]
    Attached(PortId),
    #[error("cannot poll the device of port {port}: {source}")]
    Poll { port: PortId, source: io::Error },
    #[error(transparent)]
    Worker(#[from] WorkerError),
}

#[derive(Debug, thiserror::Error)]
pub enum SetLinkError {
    #[error("cannot configure the device of port {port}: {source}")]
    Device { port: PortId, source: io::Error },
    #[error(transparent)]
    Worker(#[from] WorkerError),
}

#[derive(Debug, thiserror::Error)]
pub enum DetachError {
    /// A worker could not release the device's descriptor, so the device stays in use until the daemon exits.
    #[error("a worker cannot release the device of port {port}: {source}")]
    Held { port: PortId, source: io::Error },
    #[error(transparent)]
    Worker(#[from] WorkerError),
}

#[derive(Debug, thiserror::Error)]
pub enum PublishError {
    #[error("cannot poll the published sockets of switch port {port}: {source}")]
    Poll { port: PortId, source: io::Error },
    #[error(transparent)]
    Worker(#[from] WorkerError),
}

#[derive(Debug, thiserror::Error)]
pub enum SetUnderlayError {
    #[error("cannot poll the underlay sockets: {0}")]
    Poll(io::Error),
    #[error(transparent)]
    Worker(#[from] WorkerError),
}

/// A worker failure. Recovery requires a restart of the daemon.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WorkerError {
    #[error("data plane worker {0} has exited; restart vswitchd")]
    Ended(usize),
    #[error("data plane worker {0} is not responding; restart vswitchd")]
    Silent(usize),
}

impl Dataplane {
    /// Starts the workers, with no ports and empty tables.
    pub fn start(config: DataplaneConfig) -> Result<Dataplane, EngineError> {
        if let Some(kind) = config.engine {
            return Dataplane::start_with(&config, kind);
        }

        let why = match Dataplane::start_with(&config, EngineKind::Uring) {
            Ok(dataplane) => return Ok(dataplane),
            Err(why) => why,
        };

        tracing::info!("using the epoll I/O engine: {why}");
        let mut dataplane = Dataplane::start_with(&config, EngineKind::Epoll)?;
        dataplane.why_not_uring = Some(why.to_string());
        Ok(dataplane)
    }

    fn start_with(config: &DataplaneConfig, kind: EngineKind) -> Result<Dataplane, EngineError> {
        let mut engines = Vec::new();
        for _ in 0..config.workers.get() {
            let wake = wake::new_wake()?;
            let engine = Engine::new(kind, config.burst_frames.get(), Arc::clone(&wake))?;
            if config.engine.is_none() && engine.waits_as_iowait() {
                return Err(EngineError::CountsAsIowait);
            }
            engines.push((engine, wake));
        }

        Dataplane::with_engines(config, kind, engines)
    }

    /// Starts one worker for each engine.
    fn with_engines(
        config: &DataplaneConfig,
        engine: EngineKind,
        engines: Vec<(Engine, Wake)>,
    ) -> Result<Dataplane, EngineError> {
        let count = engines.len();
        let wakes: Vec<Wake> = engines.iter().map(|(_, wake)| Arc::clone(wake)).collect();
        let shared = GatewayConfig {
            name_servers: NameServers::default(),
            fdb: Arc::clone(&config.fdb),
            nat: config.nat.clone(),
            host_link: config.host_link.clone(),
            divert: config.divert.clone(),
            first_tunnel_port: SOURCE_PORTS.start,
        };
        let gateways = Gateway::for_workers(&shared, &wakes)?;

        let gateway_cells = gateways.iter().map(|gateway| Arc::clone(gateway.counters())).collect();
        // The extra set of counters belongs to the control plane.
        let counters = Arc::new(Counters::new(count + 1, gateway_cells));

        let keys = Arc::default();
        let mut dataplane = Dataplane {
            tables: Arc::default(),
            output: Mutex::new(Output::new(count, Arc::clone(&counters), Arc::clone(&keys))),
            keys,
            counters,
            engine,
            why_not_uring: None,
            has_failed: Arc::default(),
            workers: Vec::with_capacity(count),
            tunnels: Mutex::default(),
            name_servers: shared.name_servers,
            host_link: shared.host_link,
        };

        let forwarder = Forwarder::new(Arc::clone(&config.fdb), config.forward);
        for ((engine, wake), gateway) in engines.into_iter().zip(gateways) {
            let worker = dataplane.start_worker(config, engine, wake, gateway, forwarder.clone())?;
            dataplane.workers.push(worker);
        }

        Ok(dataplane)
    }

    fn start_worker(
        &self,
        config: &DataplaneConfig,
        engine: Engine,
        wake: Wake,
        gateway: Gateway,
        forwarder: Forwarder,
    ) -> io::Result<Worker> {
        let index = self.workers.len();
        // A capacity of one is enough, because `output` stays locked until the command completes or times out.
        let (commands, inbox) = mpsc::sync_channel(1);

        let tables = Cache::new(Arc::clone(&self.tables));
        let output = Output::new(index, Arc::clone(&self.counters), Arc::clone(&self.keys));
        let on_port_death = Arc::clone(&config.on_port_death);
        let inbound_frames = Arc::new(Inbox::new(Arc::clone(&wake)));
        let impairments = Impairments::new(config.workers.get(), Arc::clone(&inbound_frames))?;
        gateway.add_timer(impairments.timer())?;

        let pipeline =
            Pipeline::new(output, gateway, impairments, tables, forwarder, config.coalesce, on_port_death);
        let worker_loop = WorkerLoop {
            index,
            workers: config.workers.get(),
            poll: config.poll,
            inbox,
            engine,
            has_failed: Arc::clone(&self.has_failed),
            burst_frames: config.burst_frames.get(),
            wake: Arc::clone(&wake),
            pipeline,
            vitals: config.vitals.clone(),
            is_stopped: false,
        };

        let (started, start) = mpsc::sync_channel(1);
        let builder = thread::Builder::new().name(format!("vswitch-worker-{index}"));
        let vitals = config.vitals.clone();
        let name = format!("data plane worker {index}");
        let spawn = || builder.spawn(move || vitals.run(&name, || worker_loop.run(&started)));
        let thread = match config.pin_cpus.get(index) {
            Some(&cpu) => pinned(cpu, spawn)?,
            None => spawn()?,
        };

        start.recv().unwrap_or_else(|_| Err(io::Error::other("a data plane worker has exited")))?;
        Ok(Worker { commands: Some(commands), wake, inbound_frames, thread: Some(thread) })
    }

    /// Returns the I/O engine in use. Reports epoll if any worker had to fall back to it.
    pub fn engine(&self) -> EngineKind {
        if self.has_failed.load(Ordering::Relaxed) { EngineKind::Epoll } else { self.engine }
    }

    /// Returns the reason why io_uring is not in use, or `None` if it is in use or epoll was explicitly configured.
    pub fn why_not_uring(&self) -> Option<&str> {
        if self.has_failed.load(Ordering::Relaxed) {
            return Some("io_uring failed while in use; see the log for the error");
        }
        self.why_not_uring.as_deref()
    }

    /// Replaces the forwarding tables. Each worker uses the new tables starting with its next burst.
    pub fn publish(&self, tables: Tables) {
        // A node's first frames can arrive before this host knows its tunnel endpoint. When the node gives up that address, their
        // samples would look like frames from a stranger.
        for vtep in self.tables.load().vteps.difference(&tables.vteps) {
            self.counters.drop_samples.forget_unknown_vtep(*vtep);
        }

        self.tables.store(Arc::new(tables));
    }

    /// Returns the most recently published tables.
    pub fn tables(&self) -> Arc<Tables> {
        self.tables.load_full()
    }

    /// Attaches a device to a port. When this returns, frames are read from it and written to it.
    pub fn attach(&self, port: PortId, device: impl Into<Device>) -> Result<(), AttachError> {
        self.attach_with(port, device, PortConfig::default())
    }

    /// Attaches a device to a port, using the given port settings. A TAP must not have more queues than there are workers.
    pub fn attach_with(
        &self,
        port: PortId,
        device: impl Into<Device>,
        config: PortConfig,
    ) -> Result<(), AttachError> {
        let mut output = lock(&self.output);
        if output.get(port).is_some() {
            return Err(AttachError::Attached(port));
        }

        let device = device.into();
        let owner = if matches!(device, Device::Vm(_) | Device::Xdp(_)) {
            self.least_busy(&output)
        } else {
            self.owner(&output, port)
        };

        let inbox = Arc::clone(&self.workers[owner].inbound_frames);
        let cells = self.counters.add_port(port);
        let link = Arc::new(PortLink::new(device, cells, owner, self.workers.len(), inbox, &config));

        let attached = self.attach_to_workers(port, &link, &config);
        if attached.is_ok() {
            output.attach(port, link);
        } else {
            for index in self.owner_last(owner) {
                // The attach has already failed, so ignore errors during cleanup.
                let _ = self.command(index, move |worker| worker.detach(port));
            }
            self.counters.remove_port(port);
        }
        attached
    }

    /// Attaches a switch port to all workers. The owner goes last, so that every worker can write to the port before its first
    /// frame is read. The port's other queues are read only after that.
    fn attach_to_workers(
        &self,
        port: PortId,
        link: &Arc<PortLink>,
        config: &PortConfig,
    ) -> Result<(), AttachError> {
        for index in self.owner_last(link.worker) {
            let is_owner = index == link.worker;
            let is_default_owner = index == self.default_owner(port);
            let link = Arc::clone(link);
            let impairments = config.impairments.clone();
            let targets = config.targets.clone();

            let attach = move |worker: &mut WorkerLoop| {
                worker.pipeline.output.attach(port, link);
                if is_owner {
                    return worker.own(port, impairments, targets);
                }
                // Close the listeners that this worker got while there was no device. The daemon passes them to the new owner.
                if is_default_owner { worker.publish(port, Vec::new()) } else { Ok(()) }
            };
            self.command(index, attach)?.map_err(|source| AttachError::Poll { port, source })?;
        }

        for queue in link.queues.iter().filter(|queue| queue.worker != link.worker) {
            let started = self.command(queue.worker, move |worker| worker.start_reading(port))?;
            started.map_err(|source| AttachError::Poll { port, source })?;
        }

        Ok(())
    }

    /// Waits a limited time until the workers have forwarded the frames in the TAPs of these ports. Call this before publishing
    /// tables without the ports, because the last frames of a container that has exited end its connections.
    pub fn wait_for_queued_frames(&self, ports: &[PortId]) {
        let deadline = Instant::now() + QUEUED_FRAMES_TIMEOUT;
        // Release the lock between the checks, and keep no link, so that other ports can be attached and detached.
        let has_unread_frames = |port: &PortId| {
            let output = lock(&self.output);
            output.get(*port).is_some_and(|link| link.has_unread_frames())
        };

        // The first pass may end with frames that another worker has just handed off to the port's owner.
        for _ in 0..self.workers.len().min(2) {
            while ports.iter().any(has_unread_frames) && Instant::now() < deadline {
                thread::sleep(QUEUED_FRAMES_INTERVAL);
            }

            // A worker runs a command only after it has handled the frames that it has read. Other calls report a broken worker.
            let _one_command_each = lock(&self.output);
            for index in 0..self.workers.len() {
                let _ = self.command(index, |_| ());
            }
        }
    }

    /// Detaches a port's device and returns it. Returns `None` if the port had no device.
    ///
    /// Dropping the result does not remove a persistent device. Use [`Device::delete`] to remove it.
    pub fn detach(&self, port: PortId) -> Result<Option<Device>, DetachError> {
        let mut output = lock(&self.output);
        let Some(link) = output.detach(port) else { return Ok(None) };
        self.counters.remove_port(port);

        let mut result = Ok(());
        for index in self.owner_last(link.worker).rev() {
            let detached = match self.command(index, move |worker| worker.detach(port)) {
                Ok(released) => released.map_err(|source| DetachError::Held { port, source }),
                Err(error) => Err(DetachError::from(error)),
            };
            result = result.and(detached);
        }
        result?;

        Ok(Arc::into_inner(link).map(|link| link.device))
    }

    /// Replaces the rate limits, link state and impairment of a port. Does nothing if the port has no device.
    pub fn set_link(
        &self,
        port: PortId,
        settings: &LinkSettings,
        impairments: PortImpairments,
    ) -> Result<(), SetLinkError> {
        let links = lock(&self.output);
        let Some(link) = links.get(port) else { return Ok(()) };
        link.set(settings);
        Ok(self.command(link.worker, move |worker| worker.impair(port, impairments))?)
    }

    /// Records whether the kernel splits GSO frames on their way to a port's container, and returns the previous value.
    pub fn set_splits_in_kernel(&self, port: PortId, splits: bool) -> Result<bool, WorkerError> {
        let links = lock(&self.output);
        let did_split =
            links.get(port).is_some_and(|link| link.splits_in_kernel.swap(splits, Ordering::Relaxed));

        // Wait until no worker has a merged frame for the port.
        if did_split && !splits {
            (0..self.workers.len()).try_for_each(|index| self.command(index, |_| ()))?;
        }
        Ok(did_split)
    }

    /// Sets the carrier state of a port's device. Does nothing if the port has no device.
    pub fn set_carrier(&self, port: PortId, has_carrier: bool) -> Result<(), SetLinkError> {
        let links = lock(&self.output);
        let Some(link) = links.get(port) else { return Ok(()) };
        let set = link.device.set_carrier(has_carrier);
        unless_gone(set).map_err(|source| SetLinkError::Device { port, source })
    }

    /// Returns the counters of an impaired port, given the number of frames that its TAP has dropped so far.
    pub fn impairment_stats(&self, port: PortId, tap_drops: u64) -> Option<PortImpairmentStats> {
        let links = lock(&self.output);
        self.command(links.get(port)?.worker, move |worker| {
            worker.pipeline.impairments.stats(port, tap_drops)
        })
        .ok()
    }

    /// See [`Device::tap_interface`].
    pub fn tap_interface(&self, port: PortId) -> Option<(NetNs, String)> {
        lock(&self.output).get(port)?.device.tap_interface()
    }

    /// Replaces the published TCP and UDP ports of the container on the switch port `port`. Connections to the sockets in
    /// `publications` are forwarded to the container, with the client's address as the source.
    ///
    /// For a container on this host, the switch port must have a device, and detaching that device unpublishes the ports. A
    /// container on another host needs no device.
    pub fn publish_ports(&self, port: PortId, publications: Vec<Publication>) -> Result<(), PublishError> {
        let output = lock(&self.output);
        self.command(self.owner(&output, port), move |worker| worker.publish(port, publications))?
            .map_err(|source| PublishError::Poll { port, source })
    }

    /// See [`Gateway::expect_publication`].
    pub fn expect_publication(
        &self,
        port: PortId,
        udp_ports: BTreeSet<u16>,
        until: Instant,
    ) -> Result<(), WorkerError> {
        let output = lock(&self.output);
        self.command(self.owner(&output, port), move |worker| {
            worker.pipeline.gateway.expect_publication(port, udp_ports, until);
        })
    }

    /// Returns the clients of the published UDP ports of the container on the switch port `port`.
    pub fn udp_clients(&self, port: PortId) -> Result<Vec<UdpClient>, WorkerError> {
        let output = lock(&self.output);
        self.command(self.owner(&output, port), move |worker| worker.pipeline.gateway.udp_clients(port))
    }

    /// Adds the [clients](Dataplane::udp_clients) that a previous daemon had. Publish the ports first.
    pub fn restore_udp_clients(&self, port: PortId, clients: Vec<UdpClient>) -> Result<(), WorkerError> {
        let output = lock(&self.output);
        self.command(self.owner(&output, port), move |worker| {
            worker.pipeline.gateway.restore_udp_clients(port, &clients);
        })
    }

    /// See [`Gateway::prompt_lost`]. Does nothing if the port has no device.
    pub fn prompt_lost(
        &self,
        port: PortId,
        sockets: Vec<ContainerSocket>,
    ) -> Result<Vec<ContainerSocket>, WorkerError> {
        let output = lock(&self.output);
        let Some(link) = output.get(port) else { return Ok(Vec::new()) };
        self.command(link.worker, move |worker| {
            let (gateway, cx) = worker.pipeline.gateway(Instant::now());
            gateway.prompt_lost(&cx, port, sockets)
        })
    }

    /// Replaces the upstream DNS servers to which the gateway forwards queries.
    pub fn set_name_servers(&self, servers: impl Into<Servers>) {
        self.name_servers.store(Arc::new(servers.into()));
    }

    pub fn host_link(&self) -> Option<&HostLink> {
        self.host_link.as_deref()
    }

    /// Replaces the VXLAN underlay, which connects this host to other hosts. Pass `None` to remove it.
    ///
    /// When this returns, the previous underlay is closed. After an error, no underlay is set.
    pub fn set_underlay(&self, underlay: Option<Underlay>) -> Result<(), SetUnderlayError> {
        self.set_underlay_of(Encapsulation::Vxlan, underlay)
    }

    /// Like [`Dataplane::set_underlay`], for any encapsulation.
    pub fn set_underlay_of(
        &self,
        encapsulation: Encapsulation,
        underlay: Option<Underlay>,
    ) -> Result<(), SetUnderlayError> {
        let _one_command_each = lock(&self.output);
        let mut tunnels = lock(&self.tunnels);
        let current = &mut tunnels.underlays[encapsulation as usize];
        let before = std::mem::replace(current, underlay.map(Arc::new));

        let set = self.give_underlay(encapsulation, current.clone());
        if set.is_err() {
            *current = None;
            // The call has already failed, so ignore errors during cleanup.
            let _ = self.give_underlay(encapsulation, None);
        }

        // No worker reads the old underlay anymore, so its overflow count is final.
        tunnels.rx_overflows += before.map_or(0, |before| before.overflows());
        set
    }

    fn give_underlay(
        &self,
        encapsulation: Encapsulation,
        underlay: Option<Arc<Underlay>>,
    ) -> Result<(), SetUnderlayError> {
        for index in 0..self.workers.len() {
            let underlay = underlay.clone();
            self.command(index, move |worker| worker.set_underlay(encapsulation, underlay))?
                .map_err(SetUnderlayError::Poll)?;
        }
        Ok(())
    }

    /// Calls `work` with an underlay, or returns `None` if it is not set. The lock is held meanwhile, so that no old socket is still
    /// open when [`Dataplane::set_underlay`] returns.
    fn with_underlay<T>(&self, encapsulation: Encapsulation, work: impl FnOnce(&Underlay) -> T) -> Option<T> {
        let tunnels = lock(&self.tunnels);
        tunnels.underlays[encapsulation as usize].as_deref().map(work)
    }

    /// Whether there are VXLAN tunnels to other hosts.
    pub fn has_underlay(&self) -> bool {
        self.underlay_address().is_some()
    }

    /// Returns the local address that the VXLAN sockets are bound to, or `None` if there is no underlay.
    pub fn underlay_address(&self) -> Option<IpAddr> {
        self.with_underlay(Encapsulation::Vxlan, |underlay| underlay.config().vtep)
    }

    /// Sends a UDP datagram to another host's VXLAN endpoint, through the same sockets as the workers. Returns `None` if there
    /// is no underlay.
    pub fn send_datagram(&self, to: IpAddr, flow: u32, datagram: &[u8]) -> Option<io::Result<()>> {
        let slices = [IoSlice::new(datagram)];
        let send = |underlay: &Underlay| underlay.send(to, flow, Ecn::NotEct, &Datagrams::one(&slices));
        Some(self.with_underlay(Encapsulation::Vxlan, send)?.error.map_or(Ok(()), Err))
    }

    /// Replaces the keys of encrypted networks.
    pub fn publish_keys(&self, keys: KeyTable) {
        self.keys.store(Arc::new(keys));
    }

    /// Sends an echo packet of the keyring. Errors are ignored, because the keyring treats the packet as lost.
    pub fn send_echo(&self, to: Target, packet: &[u8]) {
        let slices = [IoSlice::new(packet)];
        self.with_underlay(Encapsulation::Encrypted, |underlay| {
            underlay.send_to(to, 0, Ecn::NotEct, &Datagrams::one(&slices))
        });
    }

    /// Returns the reason why no frame can be sent to a tunnel endpoint, or `None` if frames can be sent.
    pub fn tunnel_refusal(&self, encapsulation: Encapsulation, vtep: IpAddr) -> Option<DropReason> {
        let refusal = |_: &Underlay| match encapsulation {
            Encapsulation::Vxlan => None,
            Encapsulation::Encrypted => {
                self.keys.load().route(Instant::now(), vtep).err().map(DropReason::from)
            }
        };
        self.with_underlay(encapsulation, refusal).unwrap_or(Some(DropReason::UnderlayAbsent))
    }

    /// Writes a frame to a port's interface without updating any counter. Returns `None` if the port has no device.
    pub fn write_uncounted(&self, port: PortId, frame: &[u8]) -> Option<io::Result<()>> {
        let output = lock(&self.output);
        let device = &output.get(port)?.device;
        let written = device.send(&[&[0; vnet_hdr::HEADER_BYTES], frame].map(IoSlice::new), None);
        device.wake_worker();
        Some(written.map(drop))
    }

    /// Returns the status of a virtual machine's port, or `None` if the port has another device or none.
    pub fn vm_status(&self, port: PortId) -> Option<vm::Status> {
        self.with_vm(port, VmDevice::status)
    }

    /// Starts capturing the frames of a virtual machine's port. Returns `None` if the port has another device or none.
    pub fn capture_vm(&self, port: PortId) -> Option<io::Result<Capture>> {
        self.with_vm(port, VmDevice::capture)
    }

    fn with_vm<T>(&self, port: PortId, work: impl FnOnce(&VmDevice) -> T) -> Option<T> {
        match &lock(&self.output).get(port)?.device {
            Device::Vm(vm) => Some(work(vm)),
            Device::Tap(_) | Device::Xdp(_) => None,
        }
    }

    /// Returns whether a port has working AF_XDP sockets on this interface.
    pub fn has_xdp(&self, port: PortId, link: &XdpLink) -> bool {
        let output = lock(&self.output);
        output.get(port).is_some_and(|port| matches!(&port.device, Device::Xdp(xdp) if xdp.serves(link)))
    }

    /// Returns the probes that this host has received for the probe run `run`.
    pub fn probes(&self, run: u64) -> Vec<ReceivedProbe> {
        self.counters.probes.of(run)
    }

    /// Returns the tunnel endpoints that have returned a VXLAN echo request with this ID since the last call.
    pub fn take_echo_replies(&self, id: u64) -> Vec<IpAddr> {
        self.counters.probes.take_sources(id)
    }

    pub fn has_device(&self, port: PortId) -> bool {
        lock(&self.output).get(port).is_some()
    }

    /// Returns the network namespace of a port's interface, or `None` if the port has no device or the kernel does not report it.
    pub fn locate(&self, port: PortId) -> Option<NetNs> {
        let output = lock(&self.output);
        output.get(port)?.device.namespace()
    }

    /// Returns the ports whose devices have been removed, using a single system call. Never blocks: the result is empty while a
    /// port is being attached or detached.
    pub fn find_dead(&self) -> Vec<PortId> {
        let Ok(output) = self.output.try_lock() else { return Vec::new() };
        let (ports, mut polled): (Vec<PortId>, Vec<PollFd<'_>>) = output
            .links()
            .map(|(port, link)| {
                (port, PollFd::new(link.device.source(port, 0).1.as_fd(), PollFlags::empty()))
            })
            .unzip();

        if let Err(error) = poll(&mut polled, PollTimeout::ZERO) {
            tracing::warn!(%error, "cannot check for deleted interfaces");
            return Vec::new();
        }

        ports.into_iter().zip(&polled).filter(|(_, polled)| is_dead(polled)).map(|(port, _)| port).collect()
    }

    /// Sends a gratuitous ARP or an unsolicited neighbor advertisement to a port, announcing that `ip` is at `mac`. Does nothing
    /// if the port has no device.
    pub fn announce(&self, port: PortId, ip: IpAddr, mac: MacAddr) {
        let mut raw = [0; neighbor::REPLY_BYTES_MAX];
        let length = neighbor::announcement(ip, mac, &mut raw);
        self.emit(port, &raw[..length]);
    }

    /// Sends the gateway's router advertisement to a virtual machine's port. Does nothing if the guest gets no advertisements.
    pub fn advertise_router(&self, port: PortId) {
        let mut raw = [0; guest::ADVERTISEMENT_BYTES];
        if let Some(length) = guest::advertisement(&self.tables(), port, &mut raw) {
            self.emit(port, &raw[..length]);
        }
    }

    /// Writes a frame, which starts with a virtio-net header, to a port. Does nothing if the port has no device.
    fn emit(&self, port: PortId, raw: &[u8]) {
        // The lock ensures that the counters have a single writer and that the device is not detached during the write.
        let output = lock(&self.output);
        if output.get(port).is_some() {
            output.emit(port, &[IoSlice::new(raw)]);
            output.flush(Device::wake_worker);
        }
    }

    /// Returns the recorded drops with sequence numbers above `after`.
    pub fn drops_after(&self, after: u64) -> Vec<DropSample> {
        self.counters.drop_samples.after(after)
    }

    /// Resets the limit on how many dropped frames each worker records. Call this once per second.
    pub fn renew_drop_samples(&self) {
        self.counters.drop_samples.renew();
    }

    /// Returns the counters of a port, or `None` if the port has no device.
    pub fn port_counters(&self, port: PortId) -> Option<PortCounters> {
        self.counters.port(port)
    }

    pub fn totals(&self) -> Totals {
        let mut totals = self.counters.totals();
        let tunnels = lock(&self.tunnels);
        let present: u64 = tunnels.underlays.iter().flatten().map(|underlay| underlay.overflows()).sum();
        totals.tunnel.rx_overflows = tunnels.rx_overflows + present;
        totals
    }

    /// Lists all gateway flows, both outbound and to published ports. Each worker is queried one page at a time.
    pub fn flows(&self) -> Result<Vec<FlowInfo>, WorkerError> {
        let mut flows = Vec::new();
        for index in 0..self.workers.len() {
            let mut after = None;
            loop {
                let _one_command_each = lock(&self.output);
                let page = self.command(index, move |worker| worker.pipeline.gateway.list(after))?;
                flows.extend(page.flows);
                after = page.last;
                if after.is_none() {
                    break;
                }
            }
        }
        Ok(flows)
    }

    /// Closes the flows that occupy a host port, so that a container can publish that port.
    pub fn release_host_port(&self, port: u16) -> Result<(), WorkerError> {
        self.on_each_gateway(move |gateway, cx| gateway.release_host_port(cx, port))
    }

    /// Asks the workers to close any offloaded connections that the current tables do not allow.
    pub fn check_flows(&self) -> Result<(), WorkerError> {
        self.on_each_gateway(Gateway::check_offloaded)
    }

    /// Makes the workers stop reading from all devices and sockets for good, so that another process can take those over. The workers
    /// still execute commands.
    pub fn stop(&self) -> Result<(), WorkerError> {
        let _one_command_each = lock(&self.output);
        (0..self.workers.len()).try_for_each(|index| self.command(index, WorkerLoop::stop))
    }

    /// Returns the [descriptors](crate::tap::Tap::descriptors) of each persistent TAP.
    pub fn persistent_taps(&self) -> Vec<Vec<SharedFd>> {
        let output = lock(&self.output);
        let taps = output.links().filter_map(|(_, link)| match &link.device {
            Device::Tap(tap) if tap.is_persistent() => Some(tap.descriptors()),
            Device::Tap(_) | Device::Vm(_) | Device::Xdp(_) => None,
        });
        taps.collect()
    }

    /// See [`Gateway::check_host_addresses`].
    pub fn check_host_addresses(&self) -> Result<(), WorkerError> {
        self.on_each_gateway(Gateway::check_host_addresses)
    }

    fn on_each_gateway(
        &self,
        call: impl Fn(&mut Gateway, &Context<'_>) + Copy + Send + 'static,
    ) -> Result<(), WorkerError> {
        (0..self.workers.len()).try_for_each(|index| {
            let _one_command_each = lock(&self.output);
            self.command(index, move |worker| {
                let (gateway, cx) = worker.pipeline.gateway(Instant::now());
                call(gateway, &cx);
            })
        })
    }

    fn owner(&self, output: &Output, port: PortId) -> usize {
        output.get(port).map_or(self.default_owner(port), |link| link.worker)
    }

    fn default_owner(&self, port: PortId) -> usize {
        port.0 as usize % self.workers.len()
    }

    /// Returns the worker with the fewest virtual machines and AF_XDP devices.
    fn least_busy(&self, output: &Output) -> usize {
        (0..self.workers.len()).min_by_key(|&worker| guest_count(output, worker)).unwrap_or(0)
    }

    fn owner_last(&self, owner: usize) -> impl DoubleEndedIterator<Item = usize> + use<> {
        let count = self.workers.len();
        (1..=count).map(move |i| (owner + i) % count)
    }

    /// Runs a function on a worker's thread and waits for its result.
    fn command<T: Send + 'static>(
        &self,
        index: usize,
        command: impl FnOnce(&mut WorkerLoop) -> T + Send + 'static,
    ) -> Result<T, WorkerError> {
        let (done, answer) = mpsc::sync_channel(1);
        // The reply fails only if this function has timed out.
        let command: Command = Box::new(move |worker| _ = done.try_send(command(worker)));

        let worker = &self.workers[index];
        let commands = worker.commands.as_ref().ok_or(WorkerError::Ended(index))?;
        commands.try_send(command).map_err(|e| match e {
            mpsc::TrySendError::Full(_) => WorkerError::Silent(index),
            mpsc::TrySendError::Disconnected(_) => WorkerError::Ended(index),
        })?;
        worker.wake.write(1).map_err(|_| WorkerError::Ended(index))?;

        answer.recv_timeout(COMMAND_TIMEOUT).map_err(|e| match e {
            RecvTimeoutError::Timeout => WorkerError::Silent(index),
            RecvTimeoutError::Disconnected => WorkerError::Ended(index),
        })
    }
}

/// Whether poll(2) has reported that a device was removed.
fn is_dead(polled: &PollFd<'_>) -> bool {
    polled.revents().is_some_and(|events| events.contains(PollFlags::POLLERR))
}

/// Returns the number of virtual machines and AF_XDP devices that a worker owns.
fn guest_count(output: &Output, worker: usize) -> usize {
    let owned = output.links().filter(|(_, link)| link.worker == worker);
    owned.filter(|(_, link)| matches!(link.device, Device::Vm(_) | Device::Xdp(_))).count()
}

/// Ignores the error for a removed device, which is detected and reported elsewhere.
fn unless_gone(changed: io::Result<()>) -> io::Result<()> {
    match changed {
        Err(e) if e.raw_os_error() == Some(libc::EBADFD) => Ok(()),
        changed => changed,
    }
}

/// Starts a thread pinned to one CPU. It temporarily pins the calling thread, whose affinity the new thread inherits.
fn pinned<T>(cpu: usize, start: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let this_thread = Pid::from_raw(0);
    let before = sched_getaffinity(this_thread)?;

    let mut only = CpuSet::new();
    only.set(cpu)
        .and_then(|()| sched_setaffinity(this_thread, &only))
        .map_err(|e| io::Error::other(format!("cannot pin a worker to CPU {cpu}: {e}")))?;

    let started = start();
    sched_setaffinity(this_thread, &before)?;
    started
}

impl Drop for Dataplane {
    fn drop(&mut self) {
        for worker in &mut self.workers {
            worker.commands = None;
            if let Err(e) = worker.wake.write(1) {
                tracing::error!("cannot wake a data plane worker for shutdown: {e}");
            }
        }

        for worker in &mut self.workers {
            // Any panic was already reported when it happened.
            let _ = worker.thread.take().map(JoinHandle::join);
        }
    }
}

impl fmt::Debug for Dataplane {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dataplane").field("workers", &self.workers.len()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
