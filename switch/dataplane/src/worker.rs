//! The workers: threads that read frames from ports and tunnels, have [`decide`] choose their way, and write them out.
//!
//! # Theory of operation
//! A port belongs to the worker `port % workers`, which alone reads its device. The worker that reads a frame also writes it
//! to its destination, so frames of one flow, which come from one port, stay in order. Every worker therefore knows the
//! devices of all ports, and reads only its own.
//!
//! ```text
//! engine ── reads ──> port_input (TAPs) ─┐
//!                     tunnel (underlay) ─┴─> delivery: decide, record, execute ──> output: emit, encapsulate
//! ```
//!
//! Frames are read and written by an `engine`, of which there are two, for kernels with and without io_uring. The rest is
//! the same code for both. Every frame leaves by `output`.
//!
//! Ports and receivers of the underlay share a worker's time by the cost of their frames, not by their number (`share`): a
//! port that floods, or whose frames are cut into hundreds of datagrams, is deferred, and counted, while others go on.
//!
//! With epoll, each ready port has a burst of at most [`DataplaneConfig::burst_frames`] frames in turn, and new events are
//! taken between rounds. A port leaves the round when its device is empty: the next frame makes a new event. A frame is written
//! before the next one is read, so one buffer serves a worker. With io_uring, the kernel reads ahead into a bounded number of
//! buffers, and frames are written in batches, in order.
//!
//! A frame is written with the virtio-net header that it came with: the receiving kernel completes checksums and
//! segmentation.
//!
//! Frames for and from other hosts pass the [`Underlay`], which may come, change and go at any time: every worker sends
//! through it, and each reads its share of the receivers, between which the kernel distributes flows. A received batch is
//! forwarded completely before the next round.
//!
//! # Invariants
//! 1. A worker waits only in its poll: devices are non-blocking, tables are loaded without a lock, and replies to the control
//!    side go into channels with room for them.
//! 2. Nothing is allocated per frame.
//! 3. An error of a device or of the underlay costs one frame and is counted, whatever the error is.
//! 4. When [`Dataplane::detach`] returns a device, no worker uses it.
//!
//! # Errors
//! A TAP whose interface was removed is reported once through [`DataplaneConfig::on_port_death`] and no longer read. With
//! io_uring the report can be missing: the kernel wakes the readers of a TAP before it takes the device from them
//! (tun_detach_all, drivers/net/tun.c), and a read in between finds no frame and is not woken again. So the control side calls
//! [`Dataplane::find_dead`] now and then. The device stays attached until the control side detaches it; frames for it are
//! counted as [`DropReason::TapGone`]. A worker cannot detect that the last process of a namespace has ended: its TAPs keep it
//! alive (see [`crate::tap`]).
//!
//! A worker that panics, or whose engine fails beyond repair, is reported to [`DataplaneConfig::vitals`].
//!
//! [`decide`]: vswitch_datapath::forward::decide
//! [`DropReason::TapGone`]: vswitch_datapath::forward::DropReason::TapGone

use std::io::IoSlice;
use std::net::IpAddr;
use std::num::NonZeroUsize;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;
use std::{fmt, io};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;
use vswitch_proto::api::{ImpairmentStats, PortCounters};
use vswitch_proto::command::Impairment;
use vswitch_proto::id::{MacAddr, PortId};
use vswitch_proto::wire::vnet_hdr;

use crate::counters::{Counters, Totals};
use crate::drop_notes::DropNote;
use crate::probe_notes::ProbeNote;
use crate::publish::Publisher;
use crate::tap::{Offloads, Tap};
use crate::underlay::Underlay;
use engine::{Engine, Wake};
use impairments::Impairments;
use output::{Output, PortLink};
use pipeline::Pipeline;
use uplink::{NameServers, PeerWorkers, Uplink};
use vswitch_datapath::forward::ecn::Ecn;
use vswitch_datapath::forward::tables::Tables;
use vswitch_datapath::forward::{Fdb, FdbConfig, ForwardConfig, Forwarder, neighbor};
use vswitch_datapath::frame::Datagrams;
use vswitch_datapath::gateway::dns::Servers;
use vswitch_datapath::link::LinkSettings;
use vswitch_fastpath::nat::Nat;
use vswitch_sys::netns::NetNs;
use vswitch_sys::vitals::Vitals;
use worker_loop::{Command, WorkerLoop};

pub use engine::{EngineError, EngineKind};
pub use output::PortConfig;
pub use uplink::{Divert, FlowInfo, Listener, Publication};

mod delivery;
mod engine;
mod impairments;
mod meter;
mod output;
mod pipeline;
mod port_input;
mod share;
mod tunnel;
mod tunnel_admission;
mod uplink;
mod worker_loop;

/// Time limit for a worker to execute a command. It takes microseconds, unless a busy machine does not run the worker; one
/// that takes longer is broken.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);

pub struct DataplaneConfig {
    pub workers: NonZeroUsize,
    /// `None` for the best one that works on this host.
    pub engine: Option<EngineKind>,
    /// The processor of each worker; empty for workers that run on any.
    pub pin_cpus: Vec<usize>,
    /// Time for which a worker polls for more frames before it sleeps.
    pub poll: Duration,
    /// Largest number of frames from one port in a round.
    pub burst_frames: NonZeroUsize,
    pub forward: ForwardConfig,
    /// Merge TCP segments from tunnels, if the underlay receives several datagrams at once.
    pub coalesce: bool,
    /// Needed where frames between containers of one network may pass without a worker.
    pub divert: Option<Divert>,
    /// Connections to the outside that the kernel translates; `None` if all are sockets.
    pub nat: Option<Nat>,
    pub fdb: Arc<Fdb>,
    /// Called by a worker when the device of a port is gone, at most once per attachment. It must not block. See
    /// [`Dataplane::find_dead`] for missed reports.
    pub on_port_death: Arc<dyn Fn(PortId) + Send + Sync>,
    /// Receives the report of a worker that panics or cannot go on.
    pub vitals: Vitals,
}

impl DataplaneConfig {
    pub const BURST_FRAMES: NonZeroUsize = NonZeroUsize::new(64).expect("64 is not 0");
}

/// One worker that runs on any processor and does not poll, with a forwarding database of its own; dead ports are logged.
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
            fdb: Arc::new(Fdb::new(FdbConfig::default())),
            on_port_death: Arc::new(|port| tracing::error!(?port, "the interface of a port is gone")),
            vitals: Vitals::default(),
        }
    }
}

/// The running data plane. When it is dropped, its workers end and the devices are closed.
pub struct Dataplane {
    publisher: Publisher,
    counters: Arc<Counters>,
    engine: EngineKind,
    /// Whether a worker had to switch to epoll.
    has_failed: Arc<AtomicBool>,
    why_not_uring: Option<String>,
    workers: Vec<Worker>,
    /// The control side's own way to the ports. Locked during an attachment or a detachment, so each worker has one command
    /// at a time.
    output: Mutex<Output>,
    joined: Mutex<Joined>,
    name_servers: NameServers,
}

/// The connection to other hosts.
#[derive(Default)]
struct Joined {
    underlay: Option<Arc<Underlay>>,
    /// Packets lost by previous underlays.
    rx_overflows: u64,
}

struct Worker {
    /// `None` tells the worker to end.
    commands: Option<SyncSender<Command>>,
    wake: Wake,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug, thiserror::Error)]
pub enum AttachError {
    #[error("port {0} is attached already")]
    Attached(PortId),
    #[error("the device of port {port} cannot be polled: {source}")]
    Poll { port: PortId, source: io::Error },
    #[error("the device of port {port} cannot be changed: {source}")]
    Offloads { port: PortId, source: io::Error },
    #[error(transparent)]
    Worker(#[from] WorkerError),
}

#[derive(Debug, thiserror::Error)]
pub enum SetLinkError {
    #[error("the device of port {port} cannot be changed: {source}")]
    Device { port: PortId, source: io::Error },
    #[error(transparent)]
    Worker(#[from] WorkerError),
}

#[derive(Debug, thiserror::Error)]
pub enum DetachError {
    /// The descriptor stays open, so the device is in use until the daemon ends.
    #[error("a worker cannot release the device of port {port}: {source}")]
    Held { port: PortId, source: io::Error },
    #[error(transparent)]
    Worker(#[from] WorkerError),
}

#[derive(Debug, thiserror::Error)]
pub enum PublishError {
    #[error("the published ports of port {port} cannot be polled: {source}")]
    Poll { port: PortId, source: io::Error },
    #[error(transparent)]
    Worker(#[from] WorkerError),
}

#[derive(Debug, thiserror::Error)]
pub enum SetUnderlayError {
    #[error("the sockets of the underlay cannot be polled: {0}")]
    Poll(io::Error),
    #[error(transparent)]
    Worker(#[from] WorkerError),
}

/// Failure of a worker. Only a restart of the daemon repairs it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WorkerError {
    #[error("data plane worker {0} has ended; restart vswitchd")]
    Ended(usize),
    #[error("data plane worker {0} does not answer; restart vswitchd")]
    Silent(usize),
}

impl Dataplane {
    /// Starts the workers, with no ports and empty tables.
    pub fn start(config: DataplaneConfig) -> Result<Dataplane, EngineError> {
        match Dataplane::start_with(&config, config.engine) {
            Err(why) if config.engine.is_none() => {
                tracing::info!("frames are moved with epoll: {why}");
                let mut dataplane = Dataplane::start_with(&config, Some(EngineKind::Epoll))?;
                dataplane.why_not_uring = Some(why.to_string());
                Ok(dataplane)
            }
            started => started,
        }
    }

    fn start_with(config: &DataplaneConfig, engine: Option<EngineKind>) -> Result<Dataplane, EngineError> {
        let count = config.workers.get();
        let wakes = (0..count).map(|_| engine::new_wake()).collect::<io::Result<Vec<Wake>>>()?;
        let chosen = engine::choose(engine, config.burst_frames.get(), &wakes)?;
        let engines = chosen.engines.into_iter().zip(wakes).collect();
        let mut dataplane = Dataplane::with_engines(config, chosen.kind, engines)?;
        dataplane.why_not_uring = chosen.why_not;
        Ok(dataplane)
    }

    /// Starts one worker for each engine.
    fn with_engines(
        config: &DataplaneConfig,
        engine: EngineKind,
        engines: Vec<(Engine, Wake)>,
    ) -> Result<Dataplane, EngineError> {
        let count = engines.len();
        // The last cells are the control side's.
        let counters = Arc::new(Counters::new(count + 1));
        let mut dataplane = Dataplane {
            publisher: Publisher::default(),
            output: Mutex::new(Output::new(count, Arc::clone(&counters))),
            counters,
            engine,
            why_not_uring: None,
            has_failed: Arc::default(),
            workers: Vec::with_capacity(count),
            joined: Mutex::default(),
            name_servers: NameServers::default(),
        };
        let wakes: Vec<Wake> = engines.iter().map(|(_, wake)| Arc::clone(wake)).collect();
        let peers = PeerWorkers::connect(&wakes, config.divert.as_ref());
        for ((engine, wake), peers) in engines.into_iter().zip(peers) {
            let worker = dataplane.start_worker(config, engine, wake, peers)?;
            dataplane.workers.push(worker);
        }
        Ok(dataplane)
    }

    fn start_worker(
        &self,
        config: &DataplaneConfig,
        engine: Engine,
        wake: Wake,
        peers: PeerWorkers,
    ) -> io::Result<Worker> {
        let index = self.workers.len();
        // `output` is locked until a command is answered or its worker given up, so one place is enough.
        let (commands, inbox) = mpsc::sync_channel(1);
        let tables = self.publisher.subscribe();
        let output = Output::new(index, Arc::clone(&self.counters));
        let forwarder = Forwarder::new(Arc::clone(&config.fdb), config.forward);
        let on_port_death = Arc::clone(&config.on_port_death);
        let counters = Arc::clone(&self.counters);
        let name_servers = Arc::clone(&self.name_servers);
        let uplink = Uplink::new(peers, counters, name_servers, Arc::clone(&config.fdb), config.nat.clone())?;
        let impairments = Impairments::new(config.workers.get())?;
        uplink.wake_with(impairments.timer())?;
        let pipeline =
            Pipeline::new(output, uplink, impairments, tables, forwarder, config.coalesce, on_port_death);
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
        start.recv().unwrap_or_else(|_| Err(io::Error::other("a data plane worker has ended")))?;
        Ok(Worker { commands: Some(commands), wake, thread: Some(thread) })
    }

    /// The engine in use; epoll if one worker had to switch to it.
    pub fn engine(&self) -> EngineKind {
        if self.has_failed.load(Ordering::Relaxed) { EngineKind::Epoll } else { self.engine }
    }

    /// The reason why io_uring is not used, unless the configuration excludes it.
    pub fn why_not_uring(&self) -> Option<&str> {
        if self.has_failed.load(Ordering::Relaxed) {
            return Some("io_uring failed while it was in use; the log has the error");
        }
        self.why_not_uring.as_deref()
    }

    /// Replaces the tables. Workers use the new ones from their next burst on.
    pub fn publish(&self, tables: Tables) {
        self.publisher.publish(tables);
    }

    /// The tables that were published last.
    pub fn tables(&self) -> Arc<Tables> {
        self.publisher.tables()
    }

    /// Attaches a device to a port. When this returns, frames are read from it and written to it.
    pub fn attach(&self, port: PortId, tap: Tap) -> Result<(), AttachError> {
        self.attach_with(port, tap, PortConfig::default())
    }

    /// Attaches a device to a port with settings of its own.
    pub fn attach_with(&self, port: PortId, tap: Tap, config: PortConfig) -> Result<(), AttachError> {
        let mut output = self.output.lock().unwrap_or_else(PoisonError::into_inner);
        if output.get(port).is_some() {
            return Err(AttachError::Attached(port));
        }
        let impairment = config.link.impairment;
        tap.set_offloads(offloads(impairment.as_ref()))
            .map_err(|source| AttachError::Offloads { port, source })?;
        let link = Arc::new(PortLink::new(tap, self.counters.add_port(port), config));
        let attached = self.attach_to_workers(port, &link, impairment);
        if attached.is_ok() {
            output.attach(port, link);
        } else {
            for index in self.owner_last(port) {
                // The attachment has failed already; another error adds nothing.
                let _ = self.command(index, |done| Command::Detach { port, done });
            }
            self.counters.remove_port(port);
        }
        attached
    }

    /// The owner is the last: when it reads the first frame, every worker can write the answer.
    fn attach_to_workers(
        &self,
        port: PortId,
        link: &Arc<PortLink>,
        impairment: Option<Impairment>,
    ) -> Result<(), AttachError> {
        for index in self.owner_last(port) {
            let poll = index == self.owner(port);
            let link = Arc::clone(link);
            self.command(index, |done| Command::Attach { port, link, poll, impairment, done })?
                .map_err(|source| AttachError::Poll { port, source })?;
        }
        Ok(())
    }

    /// Takes a port's device back. `None` if the port had none.
    ///
    /// A persistent device stays when the result is dropped; [`Tap::delete`] removes it.
    pub fn detach(&self, port: PortId) -> Result<Option<Tap>, DetachError> {
        let mut output = self.output.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(link) = output.detach(port) else { return Ok(None) };
        self.counters.remove_port(port);
        let mut result = Ok(());
        for index in self.owner_last(port).rev() {
            let done = self.command(index, |done| Command::Detach { port, done });
            let held = |source| DetachError::Held { port, source };
            result = result.and(done.map_err(DetachError::from).and_then(|done| done.map_err(held)));
        }
        result?;
        Ok(Arc::into_inner(link).map(|link| link.tap))
    }

    /// Replaces the settings of a port's link. A port without a device has none.
    pub fn set_link(&self, port: PortId, settings: &LinkSettings) -> Result<(), SetLinkError> {
        let links = self.output.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(link) = links.get(port) else { return Ok(()) };
        link.set(settings);
        let impairment = settings.impairment;
        unless_gone(link.tap.set_offloads(offloads(impairment.as_ref())))
            .map_err(|source| SetLinkError::Device { port, source })?;
        // The command has no error of its own.
        let _ = self.command(self.owner(port), |done| Command::Impair { port, impairment, done })?;
        Ok(())
    }

    /// Sets whether the device of a port has a carrier, if there is one.
    pub fn set_carrier(&self, port: PortId, has_carrier: bool) -> Result<(), SetLinkError> {
        let links = self.output.lock().unwrap_or_else(PoisonError::into_inner);
        let set = links.get(port).map_or(Ok(()), |link| link.tap.set_carrier(has_carrier));
        unless_gone(set).map_err(|source| SetLinkError::Device { port, source })
    }

    /// Counters of an impaired port. `None` for a port without a device.
    pub fn impairment_stats(&self, port: PortId) -> Option<ImpairmentStats> {
        let links = self.output.lock().unwrap_or_else(PoisonError::into_inner);
        Some(links.get(port)?.impaired.values().into())
    }

    /// Replaces the published ports of a container: connections to these sockets are carried to it, from the address of the
    /// client. The port needs a device, and its publications end with that, unless it stands for a container on another host.
    pub fn publish_ports(&self, port: PortId, publications: Vec<Publication>) -> Result<(), PublishError> {
        let _one_command_each = self.output.lock().unwrap_or_else(PoisonError::into_inner);
        self.command(self.owner(port), |done| Command::Publish { port, publications, done })?
            .map_err(|source| PublishError::Poll { port, source })
    }

    /// Replaces the servers that this host asks for names.
    pub fn set_name_servers(&self, servers: impl Into<Servers>) {
        self.name_servers.store(Arc::new(servers.into()));
    }

    /// Replaces the underlay, the connection to other hosts; `None` removes it.
    ///
    /// When this returns, the previous underlay is closed. After an error there is none.
    pub fn set_underlay(&self, underlay: Option<Underlay>) -> Result<(), SetUnderlayError> {
        let _one_command_each = self.output.lock().unwrap_or_else(PoisonError::into_inner);
        let mut joined = self.joined.lock().unwrap_or_else(PoisonError::into_inner);
        let before = std::mem::replace(&mut joined.underlay, underlay.map(Arc::new));
        let set = self.give_underlay(joined.underlay.clone());
        // No worker reads it, so the number is final.
        joined.rx_overflows += before.map_or(0, |before| before.overflows());
        if set.is_err() {
            joined.underlay = None;
            // It has failed already; another error adds nothing.
            let _ = self.give_underlay(None);
        }
        set
    }

    fn give_underlay(&self, underlay: Option<Arc<Underlay>>) -> Result<(), SetUnderlayError> {
        for index in 0..self.workers.len() {
            let underlay = underlay.clone();
            self.command(index, |done| Command::SetUnderlay { underlay, done })?
                .map_err(SetUnderlayError::Poll)?;
        }
        Ok(())
    }

    /// Whether there are tunnels to other hosts.
    pub fn has_underlay(&self) -> bool {
        self.joined.lock().unwrap_or_else(PoisonError::into_inner).underlay.is_some()
    }

    /// The local address that the tunnels' sockets are bound to. `None` without tunnels.
    pub fn underlay_address(&self) -> Option<IpAddr> {
        let joined = self.joined.lock().unwrap_or_else(PoisonError::into_inner);
        joined.underlay.as_ref().map(|underlay| underlay.config().vtep)
    }

    /// Sends a datagram to the tunnel endpoint of another host, as workers do. `None` without tunnels.
    pub fn send_datagram(&self, to: IpAddr, flow: u32, datagram: &[u8]) -> Option<io::Result<()>> {
        // No socket may stay open after `set_underlay`.
        let joined = self.joined.lock().unwrap_or_else(PoisonError::into_inner);
        let slices = [IoSlice::new(datagram)];
        let sent = joined.underlay.as_ref()?.send(to, flow, Ecn::NotEct, &Datagrams::one(&slices));
        Some(sent.error.map_or(Ok(()), Err))
    }

    /// Writes a frame to the interface of a port, without counting it. `None` if the port has no device.
    pub fn write_uncounted(&self, port: PortId, frame: &[u8]) -> Option<io::Result<()>> {
        let output = self.output.lock().unwrap_or_else(PoisonError::into_inner);
        let written = output.get(port)?.tap.write(&[&[0; vnet_hdr::HEADER_BYTES][..], frame].concat());
        Some(written.map(drop))
    }

    /// The probes of a trial that have arrived here.
    pub fn probes(&self, trial: u64) -> Vec<ProbeNote> {
        self.counters.probes.of(trial)
    }

    /// The network namespace of a port's interface; `None` if the port has no device or the kernel does not report it.
    pub fn locate(&self, port: PortId) -> Option<NetNs> {
        let output = self.output.lock().unwrap_or_else(PoisonError::into_inner);
        output.get(port)?.tap.namespace().ok()
    }

    /// Ports whose device is gone, found by one system call. Never waits: returns none while a port is attached or detached.
    pub fn find_dead(&self) -> Vec<PortId> {
        let Ok(output) = self.output.try_lock() else { return Vec::new() };
        let (ports, mut polled): (Vec<PortId>, Vec<PollFd<'_>>) = output
            .links()
            .map(|(port, link)| (port, PollFd::new(link.tap.as_fd(), PollFlags::empty())))
            .unzip();
        if let Err(error) = poll(&mut polled, PollTimeout::ZERO) {
            tracing::warn!(%error, "interfaces that were deleted are not looked for");
            return Vec::new();
        }
        let is_dead =
            |polled: &PollFd<'_>| polled.revents().is_some_and(|events| events.contains(PollFlags::POLLERR));
        ports.into_iter().zip(&polled).filter(|(_, polled)| is_dead(polled)).map(|(port, _)| port).collect()
    }

    /// Announces to the container behind a port that `mac` has an address now. A port without a device is not an error.
    pub fn announce(&self, port: PortId, ip: IpAddr, mac: MacAddr) {
        // Counters have one writer at a time, and no device is taken back meanwhile.
        let output = self.output.lock().unwrap_or_else(PoisonError::into_inner);
        if output.get(port).is_some() {
            let mut raw = [0; neighbor::REPLY_BYTES_MAX];
            let length = neighbor::announcement(ip, mac, &mut raw);
            output.emit(port, &[IoSlice::new(&raw[..length])]);
        }
    }

    /// The latest drops with larger numbers than `after`.
    pub fn drops_after(&self, after: u64) -> Vec<DropNote> {
        self.counters.notes.after(after)
    }

    /// Has the workers note some drops again. To be called once a second.
    pub fn renew_drop_notes(&self) {
        self.counters.notes.renew();
    }

    /// `None` for a port without a device.
    pub fn port_counters(&self, port: PortId) -> Option<PortCounters> {
        self.counters.port(port)
    }

    pub fn totals(&self) -> Totals {
        let mut totals = self.counters.totals();
        let joined = self.joined.lock().unwrap_or_else(PoisonError::into_inner);
        let present = joined.underlay.as_ref().map_or(0, |underlay| underlay.overflows());
        totals.tunnel.rx_overflows = joined.rx_overflows + present;
        totals
    }

    /// The flows out of the networks and to published ports. Each worker is asked for a few at a time.
    pub fn flows(&self) -> Result<Vec<FlowInfo>, WorkerError> {
        let mut flows = Vec::new();
        for index in 0..self.workers.len() {
            let mut after = None;
            loop {
                let _one_command_each = self.output.lock().unwrap_or_else(PoisonError::into_inner);
                let (page, next) = mpsc::sync_channel(1);
                self.give(index, Command::ListFlows { after, page })?;
                let next = answer_of(index, &next)?;
                flows.extend(next.flows);
                if next.last.is_none() {
                    break;
                }
                after = next.last;
            }
        }
        Ok(flows)
    }

    /// Ends what flows have of a port of this host, so that a container can publish it.
    pub fn release_host_port(&self, port: u16) -> Result<(), WorkerError> {
        for index in 0..self.workers.len() {
            let _one_command_each = self.output.lock().unwrap_or_else(PoisonError::into_inner);
            // The command has no error of its own.
            let _ = self.command(index, |done| Command::ReleaseHostPort { port, done })?;
        }
        Ok(())
    }

    /// Has the workers end connections that the kernel carries and that the present tables do not allow.
    pub fn check_flows(&self) -> Result<(), WorkerError> {
        for index in 0..self.workers.len() {
            let _one_command_each = self.output.lock().unwrap_or_else(PoisonError::into_inner);
            // The command has no error of its own.
            let _ = self.command(index, |done| Command::CheckFlows { done })?;
        }
        Ok(())
    }

    /// Ends the workers and closes the devices. Persistent ones stay.
    pub fn shutdown(self) {}

    fn owner(&self, port: PortId) -> usize {
        port.0 as usize % self.workers.len()
    }

    fn owner_last(&self, port: PortId) -> impl DoubleEndedIterator<Item = usize> + use<> {
        let owner = self.owner(port);
        let count = self.workers.len();
        (1..=count).map(move |i| (owner + i) % count)
    }

    /// Sends a command to a worker and waits for its reply.
    fn command(
        &self,
        index: usize,
        command: impl FnOnce(SyncSender<io::Result<()>>) -> Command,
    ) -> Result<io::Result<()>, WorkerError> {
        let (done, answer) = mpsc::sync_channel(1);
        self.give(index, command(done))?;
        answer_of(index, &answer)
    }

    fn give(&self, index: usize, command: Command) -> Result<(), WorkerError> {
        let worker = &self.workers[index];
        let commands = worker.commands.as_ref().ok_or(WorkerError::Ended(index))?;
        commands.try_send(command).map_err(|e| match e {
            mpsc::TrySendError::Full(_) => WorkerError::Silent(index),
            mpsc::TrySendError::Disconnected(_) => WorkerError::Ended(index),
        })?;
        worker.wake.write(1).map_err(|_| WorkerError::Ended(index))?;
        Ok(())
    }
}

/// Offloads that frames must not have before they are impaired: each is to be a single packet, and a changed one is to be noticed by
/// its checksum.
fn offloads(impairment: Option<&Impairment>) -> Offloads {
    let cuts = impairment.is_some_and(Impairment::needs_packets);
    let no_csum = impairment.is_some_and(|impairment| impairment.corruption_ppm > 0);
    Offloads { no_csum, no_tso: cuts, no_uso: cuts }
}

/// Ignores that a device was removed, which is found and reported elsewhere.
fn unless_gone(changed: io::Result<()>) -> io::Result<()> {
    match changed {
        Err(e) if e.raw_os_error() == Some(libc::EBADFD) => Ok(()),
        changed => changed,
    }
}

/// Waits for a worker's reply.
fn answer_of<T>(index: usize, answer: &Receiver<T>) -> Result<T, WorkerError> {
    answer.recv_timeout(COMMAND_TIMEOUT).map_err(|e| match e {
        RecvTimeoutError::Timeout => WorkerError::Silent(index),
        RecvTimeoutError::Disconnected => WorkerError::Ended(index),
    })
}

/// Starts a thread on one processor, by the affinity that it inherits.
fn pinned<T>(cpu: usize, start: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let this_thread = Pid::from_raw(0);
    let before = sched_getaffinity(this_thread)?;
    let mut only = CpuSet::new();
    only.set(cpu)
        .and_then(|()| sched_setaffinity(this_thread, &only))
        .map_err(|e| io::Error::other(format!("a worker cannot be bound to processor {cpu}: {e}")))?;
    let started = start();
    sched_setaffinity(this_thread, &before)?;
    started
}

impl Drop for Dataplane {
    fn drop(&mut self) {
        for worker in &mut self.workers {
            worker.commands = None;
            if let Err(e) = worker.wake.write(1) {
                tracing::error!("a data plane worker cannot be woken to end: {e}");
            }
        }
        for worker in &mut self.workers {
            // A panic was reported when it happened.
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
