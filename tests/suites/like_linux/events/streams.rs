//! The programs at both ends of a TCP connection.
//!
//! They bring the connection into its [`State`], and stay in it during the events. Afterward, the sender sends a last message and a
//! FIN. The receiver reads to the end, and replies with a message and a FIN unless it has already sent one.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::LazyLock;
use std::time::Duration;

use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, connect, listen, socket_with, sockopt};

use super::scenario::{CLIENT, Flow, SERVER, State};
use super::site::Site;
use super::traffic::{Outcome, local_address};

const REQUEST_BYTES: usize = 100;
const MESSAGE_BYTES: usize = 10_000;

/// Bytes that a busy sender writes in each round.
const BUSY_BYTES: usize = 2000;

/// Bytes that a trickling sender writes in each round.
const TRICKLE_BYTES: usize = 10;

/// Number of rounds after which the receiver delays its ACKs. Linux acknowledges the first segments of a connection at once.
const TRICKLE_ROUNDS: usize = 40;

/// Size of the sockets' buffers, and the limit for one read or write.
const BUFFER_BYTES: usize = 1 << 16;

/// Number of rounds without progress after which a sender counts as blocked.
const BLOCKED_ROUNDS: u32 = 10;

/// The content of a stream repeats with this period, which is a prime.
const PERIOD: usize = 251;

static CONTENT: LazyLock<Vec<u8>> =
    LazyLock::new(|| (0..PERIOD + BUFFER_BYTES).map(|at| (at % PERIOD) as u8).collect());

pub struct Stream {
    state: State,
    sender: usize,
    /// The server's socket, until it has accepted the client.
    listener: Option<TcpListener>,
    ends: [End; 2],
    are_events_over: bool,
    is_retried: bool,
}

#[derive(Default)]
struct End {
    socket: Option<TcpStream>,
    /// Number of bytes that the program wants to have sent, and whether they are its last ones.
    goal: usize,
    is_goal_final: bool,
    is_reading: bool,
    sent: usize,
    received: usize,
    has_sent_fin: bool,
    has_read_fin: bool,
    /// Number of rounds since the last successful write.
    idle_rounds: u32,
    outcome: Option<Outcome>,
}

fn new_socket(address: SocketAddr) -> OwnedFd {
    let family = if address.is_ipv6() { AddressFamily::INET6 } else { AddressFamily::INET };
    let socket =
        socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, None).unwrap();
    sockopt::set_socket_recv_buffer_size(&socket, BUFFER_BYTES).unwrap();
    sockopt::set_socket_send_buffer_size(&socket, BUFFER_BYTES).unwrap();
    socket
}

/// Sends a SYN. The first read reports a failure.
pub fn begin_connection(to: SocketAddr) -> TcpStream {
    let socket = new_socket(to);
    let _ = connect(&socket, &to);
    socket.into()
}

fn open_listener(address: SocketAddr) -> TcpListener {
    let socket = new_socket(address);
    sockopt::set_socket_reuseaddr(&socket, true).unwrap();
    bind(&socket, &address).unwrap();
    listen(&socket, 8).unwrap();
    socket.into()
}

impl Stream {
    pub fn open(site: &Site<'_>, flow: &Flow, state: State) -> Stream {
        let [client, server] = site.scenario.places(flow);
        let address = SocketAddr::new(local_address(server, flow.is_ipv6), flow.port);
        let listener = site.inside(server, || open_listener(address));

        let target = site.target(flow);
        let mut ends = [End::default(), End::default()];
        ends[CLIENT].socket = site.inside(client, || begin_connection(target));

        let sender = &mut ends[flow.sender];
        sender.is_reading = true;
        sender.is_goal_final = state == State::Unread;
        sender.goal = match state {
            State::Blocked => usize::MAX,
            State::Unread => MESSAGE_BYTES,
            _ => 0,
        };

        let receiver = &mut ends[1 - flow.sender];
        receiver.is_reading = !matches!(state, State::Blocked | State::Unread);
        receiver.is_goal_final = state == State::HalfClosed;
        receiver.goal = if matches!(state, State::Waiting | State::HalfClosed) { REQUEST_BYTES } else { 0 };
        Stream { state, sender: flow.sender, listener, ends, are_events_over: false, is_retried: false }
    }

    pub fn is_prepared(&self) -> bool {
        let sender = &self.ends[self.sender];
        let receiver = &self.ends[1 - self.sender];
        if self.listener.is_some() || sender.outcome.is_some() || receiver.outcome.is_some() {
            return false;
        }

        match self.state {
            State::Busy => receiver.received > 0,
            State::Trickling => receiver.received > TRICKLE_ROUNDS * TRICKLE_BYTES,
            State::Idle => true,
            State::Waiting => sender.received == REQUEST_BYTES,
            State::HalfClosed => sender.has_read_fin,
            State::Blocked => sender.sent > 0 && sender.idle_rounds >= BLOCKED_ROUNDS,
            State::Unread => {
                rustix::io::ioctl_fionread(receiver.socket.as_ref().unwrap()) == Ok(MESSAGE_BYTES as u64)
            }
        }
    }

    pub fn close(&mut self, end: usize) {
        let end = &mut self.ends[end];
        end.socket = None;
        end.has_sent_fin = true;
        if end.outcome != Some(Outcome::Truncated) {
            end.outcome = Some(Outcome::Exited);
        }
    }

    pub fn proceed(&mut self) {
        self.are_events_over = true;
        self.ends[self.sender].finish();
        self.ends[1 - self.sender].is_reading = true;
    }

    pub fn retry_if_failed(&mut self, site: &Site<'_>, flow: &Flow) {
        if !self.outcomes().contains(&Outcome::Error) {
            return;
        }

        self.listener = None;
        *self = Stream::open(site, flow, self.state);
        if flow.is_new {
            self.is_retried = true;
            self.proceed();
        }
    }

    pub fn advance(&mut self) {
        if let Some(Ok((socket, _))) = self.listener.as_ref().map(TcpListener::accept) {
            socket.set_nonblocking(true).unwrap();
            self.ends[SERVER].socket = Some(socket);
            self.listener = None;
        }

        let [client, server] = &mut self.ends;
        // A client that neither reads nor writes would not notice that it was turned away.
        if self.listener.is_some()
            && client.socket.as_ref().is_some_and(|socket| socket.take_error().unwrap().is_some())
        {
            client.outcome = Some(Outcome::Error);
        }

        let (sender, receiver) = if self.sender == CLIENT { (client, server) } else { (server, client) };
        match self.state {
            State::Busy if !self.are_events_over => sender.goal = sender.sent + BUSY_BYTES,
            State::Trickling if !self.are_events_over => sender.goal = sender.sent + TRICKLE_BYTES,
            _ => {}
        }
        if receiver.has_read_fin {
            receiver.finish();
        }
        sender.advance(receiver);
        receiver.advance(sender);
    }

    pub fn outcomes(&self) -> [Outcome; 2] {
        [CLIENT, SERVER].map(|index| {
            let end = &self.ends[index];
            let peer = &self.ends[1 - index];
            match end.outcome {
                Some(Outcome::Complete) if peer.received < end.sent && peer.socket.is_some() => {
                    Outcome::Undelivered
                }
                Some(Outcome::Complete) if self.is_retried => Outcome::Retried,
                outcome => outcome.unwrap_or(Outcome::Waiting),
            }
        })
    }
}

impl End {
    /// Makes the program send its last message.
    fn finish(&mut self) {
        if !self.is_goal_final {
            self.goal = self.sent + MESSAGE_BYTES;
            self.is_goal_final = true;
        }
    }

    fn advance(&mut self, peer: &End) {
        if self.outcome.is_some() {
            return;
        }

        let Some(socket) = self.socket.take() else { return };
        self.outcome = self.transfer(&socket, peer).unwrap_or(Some(Outcome::Error));
        self.socket = Some(socket);
    }

    /// Reads and writes as much as the socket allows. Returns the outcome once there is one.
    fn transfer(&mut self, mut socket: &TcpStream, peer: &End) -> io::Result<Option<Outcome>> {
        while self.is_reading && !self.has_read_fin {
            let mut buffer = [0; BUFFER_BYTES];
            let Some(bytes) = unless_blocked(socket.read(&mut buffer))? else { break };
            assert!(buffer[..bytes] == CONTENT[self.received % PERIOD..][..bytes], "the stream is damaged");
            self.received += bytes;
            self.has_read_fin = bytes == 0;
        }

        if self.has_read_fin && !(peer.has_sent_fin && self.received == peer.sent) {
            return Ok(Some(Outcome::Truncated));
        }
        if self.has_read_fin && peer.outcome == Some(Outcome::Exited) {
            return Ok(Some(Outcome::Complete));
        }

        self.idle_rounds += 1;
        while self.sent < self.goal {
            let data = &CONTENT[self.sent % PERIOD..][..BUFFER_BYTES.min(self.goal - self.sent)];
            let Some(bytes) = unless_blocked(socket.write(data))? else { return Ok(None) };
            self.sent += bytes;
            self.idle_rounds = 0;
        }
        if self.is_goal_final && !self.has_sent_fin {
            socket.shutdown(Shutdown::Write)?;
            self.has_sent_fin = true;
        }

        // The socket loses its peer when the last FIN is acknowledged, or when it is reset.
        if self.has_read_fin && socket.peer_addr().is_err() {
            return socket.take_error()?.map_or(Ok(Some(Outcome::Complete)), Err);
        }
        Ok(None)
    }
}

/// Resets the connections that are still open when the scenario ends, so that no socket outlives it.
impl Drop for End {
    fn drop(&mut self) {
        if let Some(socket) = &self.socket {
            sockopt::set_socket_linger(socket, Some(Duration::ZERO)).unwrap();
        }
    }
}

fn unless_blocked(result: io::Result<usize>) -> io::Result<Option<usize>> {
    match result {
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(None),
        result => result.map(Some),
    }
}
