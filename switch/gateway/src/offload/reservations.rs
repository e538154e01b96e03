//! Reservation sockets, which keep other programs on the host from using the addresses and ports of kernel NAT connections.
//!
//! Opening and closing a socket takes as long as all other work that a worker does for a short connection. The socket of a closed
//! connection is therefore reused for the next one. A background thread opens sockets in advance, closes surplus sockets, and
//! cleans up closed outbound connections.
//!
//! The background thread runs mostly when a CPU is idle, so it can fall far behind. The worker then does the work itself.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::Thread;
use std::time::{Duration, Instant};
use std::{io, thread};

use nix::sched::{sched_getaffinity, sched_setaffinity};
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::IpMtu;
use nix::unistd::Pid;
use vswitch_datapath::gateway::tcp::segment::Seq;
use vswitch_fastpath::nat::{Connection, Disabled};
use vswitch_sys::bpf::Program;
use vswitch_sys::tcp::{self, ReservingSocket};
use vswitch_sys::{lock, schedule};

use crate::FlowTuple;

/// Number of reservation sockets that are opened in advance for each combination of IP version and direction (inbound or
/// outbound). A combination gets them only after its first use.
const READY: usize = 64;

/// Capacity of each of the pool's two queues: closed connections that await cleanup, and spare sockets that await reuse.
const WAITING_MAX: usize = 128;

/// Time for which a spare socket is kept for reuse.
const SPARE_FOR: Duration = Duration::from_millis(50);

/// The worker wakes the background thread once this many sockets need opening or this many connections need cleanup.
const BATCH: usize = 32;

/// Scheduler time slice of the background thread. On a busy machine, the thread waits several hundred slices before it runs
/// again, which also delays the exit of a killed process. A short slice keeps that wait short.
const SLICE: Duration = Duration::from_micros(100);

/// The eBPF socket filters for the reservations of outbound and inbound connections.
#[derive(Debug)]
pub(crate) struct Filters {
    pub(crate) of_containers: Program,
    /// Filter for inbound connections. `None` if all inbound connections are proxied.
    pub(crate) of_clients: Option<Program>,
}

/// A socket that reserves the addresses and ports of one connection on the host.
#[derive(Debug)]
pub(crate) struct Reservation {
    pub(crate) socket: ReservingSocket,
    kind: Kind,
    /// Number of packets that had reached the socket as of the last check.
    pub(crate) packets: u32,
}

/// A closed outbound connection whose addresses are still reserved.
struct Ended {
    translation: Disabled,
    reservation: Reservation,
}

/// The socket of a closed connection, kept for reuse.
struct Spare {
    reservation: Reservation,
    since: Instant,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Kind {
    is_ipv4: bool,
    is_published: bool,
}

/// The socket pool that a worker shares with its background thread. Its lock is never held during a system call, and the worker
/// blocks on the lock only when it exits.
#[derive(Default)]
struct Pool {
    /// Sockets opened in advance, for each kind that has been requested.
    ready: Vec<(Kind, Vec<ReservingSocket>)>,
    /// Closed connections waiting for cleanup. Like `spare`, it is ordered oldest first.
    ended: VecDeque<Ended>,
    spare: VecDeque<Spare>,
    /// Time at which the worker last added a socket to the pool. While this is recent, the background thread wakes up
    /// periodically.
    used_at: Option<Instant>,
    has_worker_ended: bool,
}

pub(crate) struct Reservations {
    filters: Filters,
    pool: Arc<Mutex<Pool>>,
    thread: Thread,
}

impl Reservation {
    /// Returns the MTU of the route that the socket found when it made the reservation. This works for both IP versions.
    pub(crate) fn path_mtu(&self) -> Option<u32> {
        getsockopt(self.socket.stream(), IpMtu).ok()?.try_into().ok()
    }

    /// Releases the reserved addresses. Returns the reservation if its socket can be reused.
    fn release(self) -> Option<Reservation> {
        let Reservation { socket, kind, .. } = &self;
        // Inbound sockets can always be reused, because all clients of a port share one local address and socket errors are never
        // read.
        let is_ready = match kind.is_published {
            true => socket.release().is_ok(),
            false => {
                socket.bound().is_none() && socket.release().and_then(|()| socket.forget_errors()).is_ok()
            }
        };
        is_ready.then_some(self)
    }
}

impl Ended {
    /// Removes the translation and releases the reserved addresses. See [`Reservation::release`].
    fn clear(self) -> Option<Reservation> {
        drop(self.translation);
        self.reservation.release()
    }
}

impl Pool {
    fn ready(&mut self, kind: Kind) -> &mut Vec<ReservingSocket> {
        let index = self.ready.iter().position(|(known, _)| *known == kind).unwrap_or_else(|| {
            self.ready.push((kind, Vec::with_capacity(READY)));
            self.ready.len() - 1
        });
        &mut self.ready[index].1
    }

    /// Keeps a released socket for reuse. Returns the socket if the pool is full.
    fn keep(&mut self, reservation: Reservation, now: Instant) -> Option<Reservation> {
        if self.spare.len() == WAITING_MAX {
            return Some(reservation);
        }
        self.spare.push_back(Spare { reservation, since: now });
        None
    }

    /// Whether the background thread is already waking up periodically, so the worker need not wake it.
    fn is_watched(&self, now: Instant) -> bool {
        self.used_at.is_some_and(|at| now < at + SPARE_FOR)
    }

    /// Whether the background thread must keep waking up periodically.
    fn needs_watching(&self, now: Instant) -> bool {
        !self.spare.is_empty() || !self.ended.is_empty() || self.is_watched(now)
    }

    /// Removes and returns the closed connection with this flow tuple.
    fn take_ended(&mut self, tuple: &FlowTuple) -> Option<Ended> {
        let index = self.ended.iter().position(|ended| {
            let Connection { port, container, remote, .. } = *ended.translation.connection();
            (container, Some(remote), port) == (tuple.container, tuple.remote, tuple.port)
        })?;
        self.ended.remove(index)
    }

    /// Takes a spare socket of this kind whose local address is `bound`. The most recently used socket is chosen, because its
    /// memory is most likely still in the CPU cache.
    fn take_spare(&mut self, kind: Kind, bound: Option<SocketAddr>) -> Option<Reservation> {
        let fits =
            |spare: &Spare| spare.reservation.kind == kind && spare.reservation.socket.bound() == bound;
        let index = self.spare.iter().rposition(fits)?;
        self.spare.remove(index).map(|spare| spare.reservation)
    }

    /// Takes the oldest spare socket if it has expired.
    fn take_unused(&mut self, now: Instant) -> Option<Spare> {
        self.spare.front().filter(|spare| spare.since + SPARE_FOR <= now)?;
        self.spare.pop_front()
    }

    /// Returns a kind of socket (IP version and direction) of which the pool has fewer than `READY` opened in advance.
    fn kind_to_refill(&self) -> Option<Kind> {
        self.ready.iter().find(|(_, sockets)| sockets.len() < READY).map(|(kind, _)| *kind)
    }
}

impl Filters {
    fn open_socket(&self, kind: Kind, is_of_service: bool) -> io::Result<ReservingSocket> {
        let of_clients = self.of_clients.as_ref().filter(|_| kind.is_published);
        ReservingSocket::open(kind.is_ipv4, of_clients.unwrap_or(&self.of_containers), is_of_service)
    }

    fn try_clone(&self) -> io::Result<Filters> {
        let of_clients = self.of_clients.as_ref().map(Program::try_clone).transpose()?;
        Ok(Filters { of_containers: self.of_containers.try_clone()?, of_clients })
    }
}

impl Reservations {
    /// Creates the socket pool and starts its background thread.
    ///
    /// # Errors
    /// Fails if the process is out of file descriptors or the thread cannot be started.
    pub fn open(filters: Filters) -> io::Result<Reservations> {
        let ended = VecDeque::with_capacity(WAITING_MAX);
        let spare = VecDeque::with_capacity(WAITING_MAX);
        let pool = Arc::new(Mutex::new(Pool { ended, spare, ..Pool::default() }));
        let shared = Arc::clone(&pool);
        let own = filters.try_clone()?;
        let builder = thread::Builder::new().name(String::from("vswitch-sockets"));
        let thread = builder.spawn(move || work(&own, &shared))?.thread().clone();
        Ok(Reservations { filters, pool, thread })
    }

    /// Reserves the addresses of an outbound connection. See [`ReservingSocket::reserve_from_port`].
    ///
    /// # Errors
    /// Fails if the addresses are in use or a socket cannot be opened.
    pub fn reserve_for_container(&self, port: u16, to: SocketAddr, first: Seq) -> io::Result<Reservation> {
        let mut reservation = self.take(Kind { is_ipv4: to.is_ipv4(), is_published: false }, None)?;
        reservation.socket.reserve_from_port(port, to, first.0).map(|()| reservation)
    }

    /// Reserves the addresses of an inbound connection to a published port.
    ///
    /// # Errors
    /// Fails if the addresses are in use or a socket cannot be opened.
    pub fn reserve_for_client(&self, own: SocketAddr, client: SocketAddr) -> io::Result<Reservation> {
        let mut reservation = self.take(Kind { is_ipv4: client.is_ipv4(), is_published: true }, Some(own))?;
        reservation.socket.reserve(own, client).map(|()| reservation)
    }

    /// Reserves the addresses of a connection inherited from a previous daemon process. This works even if a socket already
    /// listens on the local port, such as the listener of the published port, and while the host's uplink is down.
    ///
    /// # Errors
    /// Fails if the addresses are in use or a socket cannot be opened.
    pub fn reserve_again(
        &self,
        own: SocketAddr,
        to: SocketAddr,
        is_published: bool,
    ) -> io::Result<Reservation> {
        let kind = Kind { is_ipv4: to.is_ipv4(), is_published };
        let mut socket = self.filters.open_socket(kind, true)?;
        if socket.reserve(own, to).is_err() {
            socket.reserve_without_route(own, to)?;
        }
        Ok(Reservation { socket, kind, packets: 0 })
    }

    /// Releases a connection's addresses immediately, and keeps its socket for reuse.
    pub fn release(&self, reservation: Reservation) {
        if let Some(released) = reservation.release() {
            // If the pool is locked or full, the socket is closed here.
            self.put_in_pool(released, Pool::keep);
        }
    }

    /// Hands a closed outbound connection to the background thread, which releases its addresses.
    pub fn release_soon(&self, translation: Disabled, reservation: Reservation) {
        let left = self.put_in_pool(Ended { translation, reservation }, |pool, ended, _| {
            if pool.ended.len() == WAITING_MAX {
                return Some(ended);
            }
            pool.ended.push_back(ended);
            None
        });
        self.clear(left);
    }

    /// Immediately releases the addresses of a closed connection with this tuple, if it is still waiting for the background
    /// thread.
    pub fn release_now(&self, tuple: &FlowTuple) {
        self.clear(self.pool.try_lock().ok().and_then(|mut pool| pool.take_ended(tuple)));
    }

    fn clear(&self, ended: Option<Ended>) {
        if let Some(released) = ended.and_then(Ended::clear) {
            self.put_in_pool(released, Pool::keep);
        }
    }

    /// Adds an item to the pool by calling `put`. Returns the item if the pool is full or locked.
    fn put_in_pool<T>(&self, item: T, put: impl FnOnce(&mut Pool, T, Instant) -> Option<T>) -> Option<T> {
        let Ok(mut pool) = self.pool.try_lock() else { return Some(item) };
        let now = Instant::now();
        let wakes = !pool.is_watched(now) || pool.ended.len() >= BATCH;
        pool.used_at = Some(now);
        let left = put(&mut pool, item, now);
        drop(pool);
        if wakes {
            self.thread.unpark();
        }
        left
    }

    /// Returns a reservation socket of this kind. It is a spare socket with the local address `bound` if there is one, and an
    /// unused socket otherwise.
    fn take(&self, kind: Kind, bound: Option<SocketAddr>) -> io::Result<Reservation> {
        let spare = self.pool.try_lock().ok().and_then(|mut pool| pool.take_spare(kind, bound));
        if let Some(spare) = spare {
            // Record the socket's packet count, so that packets of the previous connection are not attributed to the next
            // connection.
            return Ok(Reservation { packets: tcp::dropped_packets(spare.socket.stream())?, ..spare });
        }
        let taken =
            self.pool.try_lock().ok().map(|mut pool| (pool.ready(kind).pop(), pool.ready(kind).len()));
        let (ready, left) = taken.unwrap_or_default();
        if left + BATCH <= READY {
            self.thread.unpark();
        }
        let socket = ready.map_or_else(|| self.filters.open_socket(kind, kind.is_published), Ok)?;
        Ok(Reservation { socket, kind, packets: 0 })
    }
}

impl Drop for Reservations {
    fn drop(&mut self) {
        lock(&self.pool).has_worker_ended = true;
        self.thread.unpark();
    }
}

/// Runs the background thread, which opens, releases and closes sockets until its worker exits.
fn work(filters: &Filters, pool: &Mutex<Pool>) {
    // This thread inherits the worker's CPU affinity, which may be a single CPU. Use the main thread's affinity instead.
    let _ = sched_getaffinity(Pid::this()).and_then(|cpus| sched_setaffinity(Pid::from_raw(0), &cpus));
    // If these calls are not permitted, the thread keeps the worker's scheduling settings.
    let _ = schedule::set_slice(SLICE);
    let _ = schedule::use_idle_time();
    let pool = || lock(pool);
    while !pool().has_worker_ended {
        if pool().needs_watching(Instant::now()) {
            thread::park_timeout(SPARE_FOR);
        } else {
            thread::park();
        }
        while work_once(filters, pool) {}
    }
}

/// Performs one step of each kind of background work. Returns whether there was any work.
fn work_once<'a>(filters: &Filters, pool: impl Fn() -> MutexGuard<'a, Pool>) -> bool {
    let ended = pool().ended.pop_front();
    let unused = pool().take_unused(Instant::now());
    let kind_to_refill = pool().kind_to_refill();
    let has_work = ended.is_some() || unused.is_some();
    if let Some(released) = ended.and_then(Ended::clear) {
        // If the pool is full, the socket is closed after the lock is released.
        let _left = pool().keep(released, Instant::now());
    }
    // If this fails, the worker will try to open the socket itself.
    let made =
        kind_to_refill.and_then(|kind| Some((kind, filters.open_socket(kind, kind.is_published).ok()?)));
    made.map(|(kind, socket)| pool().ready(kind).push(socket)).is_some() || has_work
}
