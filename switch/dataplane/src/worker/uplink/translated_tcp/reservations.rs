//! Sockets that reserve the ends of connections in this host. Making and closing one takes as long as all else that a worker does for a
//! short connection. So the socket of a connection that is over serves the next one. A thread makes further ones in advance, closes
//! those that are left, and clears away containers' connections that are over.
//!
//! That thread runs mostly when a processor is idle, so it may be far behind. The worker then does the work itself.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::Thread;
use std::time::{Duration, Instant};
use std::{io, thread};

use nix::sched::{sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;
use vswitch_datapath::gateway::tcp::segment::Seq;
use vswitch_fastpath::nat::{Connection, Disabled};
use vswitch_sys::bpf::Program;
use vswitch_sys::schedule;
use vswitch_sys::tcp::{self, ReservingSocket};

use super::super::FlowTuple;

/// Sockets of each kind that are made in advance, once there is a connection.
const READY: usize = 64;

/// Most connections that wait for the thread, and most sockets that wait for another connection.
const WAITING_MAX: usize = 128;

/// Time for which a socket waits for another connection.
const SPARE_FOR: Duration = Duration::from_millis(50);

/// Number of sockets to make, or connections to clear away, for which the thread is woken.
const BATCH: usize = 32;

/// Time slice of the thread. On a busy machine it waits some hundred times as long, and so does the end of the process.
const SLICE: Duration = Duration::from_micros(100);

/// Filters of sockets for connections that containers have begun, and of those that clients of published ports have.
#[derive(Debug)]
pub(super) struct Filters {
    pub(super) of_containers: Program,
    /// `None` if sockets serve all clients.
    pub(super) of_clients: Option<Program>,
}

/// Keeps a pair of ends in this host.
#[derive(Debug)]
pub(super) struct Reservation {
    pub(super) socket: ReservingSocket,
    kind: Kind,
    /// Number of packets that had come to the socket at the last look.
    pub(super) strays: u32,
}

/// A container's connection that is over, but still has its ends.
struct Ended {
    translation: Disabled,
    reservation: Reservation,
}

/// The socket of a connection that is over.
struct Spare {
    reservation: Reservation,
    since: Instant,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Kind {
    is_ipv4: bool,
    is_published: bool,
}

/// Sockets on their way between a worker and its thread. The lock is not held during a system call, and the worker waits for it
/// only when it ends.
#[derive(Default)]
struct Stock {
    /// Sockets of each kind that was asked for.
    ready: Vec<(Kind, Vec<ReservingSocket>)>,
    /// The oldest one first, as in `spare`.
    ended: VecDeque<Ended>,
    spare: VecDeque<Spare>,
    /// Time at which the worker has last left a socket here. The thread wakes up by itself while that is recent.
    used_at: Option<Instant>,
    has_worker_ended: bool,
}

pub(super) struct Reservations {
    filters: Filters,
    stock: Arc<Mutex<Stock>>,
    thread: Thread,
}

impl Reservation {
    /// Frees its ends. `None` if the socket is of no use for another connection.
    fn release(self) -> Option<Reservation> {
        let Reservation { socket, kind, .. } = &self;
        // Clients of a published port have the same end in this host, and nothing reads their errors.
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
    /// Frees its ends, see [`Reservation::release`].
    fn clear(self) -> Option<Reservation> {
        drop(self.translation);
        self.reservation.release()
    }
}

impl Stock {
    fn ready(&mut self, kind: Kind) -> &mut Vec<ReservingSocket> {
        let index = self.ready.iter().position(|(known, _)| *known == kind).unwrap_or_else(|| {
            self.ready.push((kind, Vec::with_capacity(READY)));
            self.ready.len() - 1
        });
        &mut self.ready[index].1
    }

    /// Keeps a released socket, or returns it for lack of room.
    fn keep(&mut self, reservation: Reservation, now: Instant) -> Option<Reservation> {
        if self.spare.len() == WAITING_MAX {
            return Some(reservation);
        }
        self.spare.push_back(Spare { reservation, since: now });
        None
    }

    /// Whether the worker may leave sockets here without waking the thread.
    fn is_watched(&self, now: Instant) -> bool {
        self.used_at.is_some_and(|at| now < at + SPARE_FOR)
    }

    /// Whether the thread has to wake up by itself.
    fn needs_watching(&self, now: Instant) -> bool {
        !self.spare.is_empty() || !self.ended.is_empty() || self.is_watched(now)
    }

    /// Takes the connection that had these ends in its container.
    fn take_ended(&mut self, tuple: &FlowTuple) -> Option<Ended> {
        let index = self.ended.iter().position(|ended| {
            let Connection { port, container, remote, .. } = *ended.translation.connection();
            (container, Some(remote), port) == (tuple.container, tuple.remote, tuple.port)
        })?;
        self.ended.remove(index)
    }

    /// Takes the last spare socket that fits, whose memory is most likely in the processor's cache.
    fn take_spare(&mut self, kind: Kind, bound: Option<SocketAddr>) -> Option<Reservation> {
        let fits =
            |spare: &Spare| spare.reservation.kind == kind && spare.reservation.socket.bound() == bound;
        let index = self.spare.iter().rposition(fits)?;
        self.spare.remove(index).map(|spare| spare.reservation)
    }

    /// Takes a socket that no connection has needed.
    fn take_unused(&mut self, now: Instant) -> Option<Spare> {
        self.spare.front().filter(|spare| spare.since + SPARE_FOR <= now)?;
        self.spare.pop_front()
    }

    /// A kind of which too few sockets are ready.
    fn lacking(&self) -> Option<Kind> {
        self.ready.iter().find(|(_, sockets)| sockets.len() < READY).map(|(kind, _)| *kind)
    }
}

impl Filters {
    fn make(&self, kind: Kind, is_of_service: bool) -> io::Result<ReservingSocket> {
        let of_clients = self.of_clients.as_ref().filter(|_| kind.is_published);
        ReservingSocket::open(kind.is_ipv4, of_clients.unwrap_or(&self.of_containers), is_of_service)
    }

    fn try_clone(&self) -> io::Result<Filters> {
        let of_clients = self.of_clients.as_ref().map(Program::try_clone).transpose()?;
        Ok(Filters { of_containers: self.of_containers.try_clone()?, of_clients })
    }
}

impl Reservations {
    /// # Errors
    /// When there is no descriptor left, or no thread.
    pub(super) fn open(filters: Filters) -> io::Result<Reservations> {
        let ended = VecDeque::with_capacity(WAITING_MAX);
        let spare = VecDeque::with_capacity(WAITING_MAX);
        let stock = Arc::new(Mutex::new(Stock { ended, spare, ..Stock::default() }));
        let shared = Arc::clone(&stock);
        let own = filters.try_clone()?;
        let builder = thread::Builder::new().name(String::from("vswitch-sockets"));
        let thread = builder.spawn(move || work(&own, &shared))?.thread().clone();
        Ok(Reservations { filters, stock, thread })
    }

    /// Reserves the ends of a container's connection; see [`ReservingSocket::reserve_from_port`].
    ///
    /// # Errors
    /// When they are taken, or a socket cannot be made.
    pub(super) fn reserve_for_container(
        &self,
        port: u16,
        to: SocketAddr,
        first: Seq,
    ) -> io::Result<Reservation> {
        let mut reservation = self.take(Kind { is_ipv4: to.is_ipv4(), is_published: false }, None)?;
        reservation.socket.reserve_from_port(port, to, first.0).map(|()| reservation)
    }

    /// Reserves the ends of a client's connection to a published port.
    ///
    /// # Errors
    /// When they are taken, or a socket cannot be made.
    pub(super) fn reserve_for_client(&self, own: SocketAddr, client: SocketAddr) -> io::Result<Reservation> {
        let mut reservation = self.take(Kind { is_ipv4: client.is_ipv4(), is_published: true }, Some(own))?;
        reservation.socket.reserve(own, client).map(|()| reservation)
    }

    /// Reserves a connection of an earlier process. A service may listen on its port by now, its own one for example.
    ///
    /// # Errors
    /// When its ends are taken, or a socket cannot be made.
    pub(super) fn reserve_again(
        &self,
        own: SocketAddr,
        to: SocketAddr,
        is_published: bool,
    ) -> io::Result<Reservation> {
        let kind = Kind { is_ipv4: to.is_ipv4(), is_published };
        let mut socket = self.filters.make(kind, true)?;
        socket.reserve(own, to).map(|()| Reservation { socket, kind, strays: 0 })
    }

    /// Frees the ends of a connection at once, and keeps its socket for the next one.
    pub(super) fn release(&self, reservation: Reservation) {
        if let Some(released) = reservation.release() {
            // If the stock is locked or full, it is closed here.
            self.leave(released, Stock::keep);
        }
    }

    /// Has the thread free the ends of a container's connection that is over.
    pub(super) fn release_soon(&self, translation: Disabled, reservation: Reservation) {
        let left = self.leave(Ended { translation, reservation }, |stock, ended, _| {
            if stock.ended.len() == WAITING_MAX {
                return Some(ended);
            }
            stock.ended.push_back(ended);
            None
        });
        self.clear(left);
    }

    /// Frees these ends of a container's last connection, if the thread has not begun to.
    pub(super) fn release_now(&self, tuple: &FlowTuple) {
        self.clear(self.stock.try_lock().ok().and_then(|mut stock| stock.take_ended(tuple)));
    }

    fn clear(&self, ended: Option<Ended>) {
        if let Some(released) = ended.and_then(Ended::clear) {
            self.leave(released, Stock::keep);
        }
    }

    /// Leaves something in the stock by `put`. It is returned if that has no room, or the stock is locked.
    fn leave<T>(&self, item: T, put: impl FnOnce(&mut Stock, T, Instant) -> Option<T>) -> Option<T> {
        let Ok(mut stock) = self.stock.try_lock() else { return Some(item) };
        let now = Instant::now();
        let wakes = !stock.is_watched(now) || stock.ended.len() >= BATCH;
        stock.used_at = Some(now);
        let left = put(&mut stock, item, now);
        drop(stock);
        if wakes {
            self.thread.unpark();
        }
        left
    }

    /// Takes a spare socket that is `bound` like this, or else a new one.
    fn take(&self, kind: Kind, bound: Option<SocketAddr>) -> io::Result<Reservation> {
        let spare = self.stock.try_lock().ok().and_then(|mut stock| stock.take_spare(kind, bound));
        if let Some(spare) = spare {
            // What came for its last connection must not count against the next one.
            return Ok(Reservation { strays: tcp::strays(spare.socket.stream())?, ..spare });
        }
        let taken =
            self.stock.try_lock().ok().map(|mut stock| (stock.ready(kind).pop(), stock.ready(kind).len()));
        let (ready, left) = taken.unwrap_or_default();
        if left + BATCH <= READY {
            self.thread.unpark();
        }
        let socket = ready.map_or_else(|| self.filters.make(kind, kind.is_published), Ok)?;
        Ok(Reservation { socket, kind, strays: 0 })
    }
}

impl Drop for Reservations {
    fn drop(&mut self) {
        self.stock.lock().unwrap_or_else(PoisonError::into_inner).has_worker_ended = true;
        self.thread.unpark();
    }
}

/// Makes, frees and closes sockets for a worker, until that ends.
fn work(filters: &Filters, stock: &Mutex<Stock>) {
    // The worker may be pinned to a processor, which this thread begins with. The first thread of the process is not.
    let _ = sched_getaffinity(Pid::this()).and_then(|cpus| sched_setaffinity(Pid::from_raw(0), &cpus));
    // Where these are not allowed, it runs as the worker does.
    let _ = schedule::set_slice(SLICE);
    let _ = schedule::use_idle_time();
    let stock = || stock.lock().unwrap_or_else(PoisonError::into_inner);
    while !stock().has_worker_ended {
        if stock().needs_watching(Instant::now()) {
            thread::park_timeout(SPARE_FOR);
        } else {
            thread::park();
        }
        while take_turn(filters, stock) {}
    }
}

/// Does one piece of each kind of work. Returns whether there was any.
fn take_turn<'a>(filters: &Filters, stock: impl Fn() -> MutexGuard<'a, Stock>) -> bool {
    let ended = stock().ended.pop_front();
    let unused = stock().take_unused(Instant::now());
    let lacking = stock().lacking();
    let has_work = ended.is_some() || unused.is_some();
    if let Some(released) = ended.and_then(Ended::clear) {
        // It is closed without the lock.
        let _left = stock().keep(released, Instant::now());
    }
    // After an error, the worker tries it itself.
    let made = lacking.and_then(|kind| Some((kind, filters.make(kind, kind.is_published).ok()?)));
    made.map(|(kind, socket)| stock().ready(kind).push(socket)).is_some() || has_work
}
