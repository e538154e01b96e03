//! The programs at both ends of a UDP flow, and DNS clients.
//!
//! The sender keeps sending numbered requests, and the other end answers each at its source address. If the server is the sender, the
//! client greets it until the server knows its address. Like most such programs, both ignore socket errors.

use std::net::{SocketAddr, UdpSocket};

use super::scenario::{CLIENT, Flow, Kind, SERVER};
use super::site::Site;
use super::traffic::{Outcome, local_address};

/// Number of rounds between the requests of a flow that is not busy. Such a flow is never offloaded.
const SLOW_ROUNDS: u32 = 20;

/// Added to the server's port to get the client's, unless the client sends from a published port.
const CLIENT_PORT_OFFSET: u16 = 2000;

/// The byte that follows a datagram's number. As in DNS, it has its highest bit set in a response.
const GREETING: u8 = 0;
const REQUEST: u8 = 1;
const RESPONSE: u8 = 0x81;

const NO_SUCH_NAME: u8 = 3;

pub struct Exchange {
    flow: Flow,
    sockets: [Option<UdpSocket>; 2],
    /// The address at which the server sees the client.
    client: Option<SocketAddr>,
    rounds: u32,
    /// The number of the last request.
    sent: u16,
    /// The highest number of a request that was answered.
    answered: u16,
    /// The number of the last request before the events were over.
    outdated: u16,
    is_possible: bool,
    /// Whether the server has received a datagram from another port than the client's published one.
    has_wrong_port: bool,
}

impl Exchange {
    pub fn open(site: &Site<'_>, flow: &Flow) -> Exchange {
        let mut exchange = Exchange {
            flow: *flow,
            sockets: [None, None],
            client: None,
            rounds: 0,
            sent: 0,
            answered: 0,
            outdated: 0,
            is_possible: true,
            has_wrong_port: false,
        };
        exchange.proceed(site, flow);
        exchange
    }

    pub fn close(&mut self, end: usize) {
        self.sockets[end] = None;
    }

    /// Disregards the answers so far. The program of a container that has started again opens its socket on the same port as before.
    pub fn proceed(&mut self, site: &Site<'_>, flow: &Flow) {
        self.outdated = self.sent;
        self.rounds = 0;
        self.is_possible = site.can_carry(flow);

        let [client, server] = site.scenario.places(flow);
        let target = site.target(flow);
        let bind = |place, port| {
            let socket =
                site.inside(place, move || UdpSocket::bind((local_address(place, target.is_ipv6()), port)))?;
            let socket = socket.unwrap();
            socket.set_nonblocking(true).unwrap();
            Some(socket)
        };

        if self.sockets[SERVER].is_none() && matches!(flow.kind, Kind::Udp { .. }) {
            self.sockets[SERVER] = bind(server, flow.port);
            self.client = None;
        }
        if self.sockets[CLIENT].is_none() {
            let is_published = flow.is_from_published_port();
            let socket = bind(client, if is_published { flow.port } else { flow.port + CLIENT_PORT_OFFSET });
            self.sockets[CLIENT] = socket.inspect(|socket| socket.connect(target).unwrap());
            self.client = None;
        }
    }

    pub fn is_answered(&self) -> bool {
        self.answered > self.outdated
    }

    pub fn outcome(&self) -> Outcome {
        if self.has_wrong_port {
            return Outcome::WrongPort;
        }
        if !self.is_possible {
            return Outcome::Exited;
        }
        if self.is_answered() { Outcome::Complete } else { Outcome::Waiting }
    }

    pub fn advance(&mut self) {
        if matches!(self.flow.kind, Kind::Udp { is_busy: true, .. })
            || self.rounds.is_multiple_of(SLOW_ROUNDS)
        {
            self.send();
        }
        self.rounds += 1;

        for end in [SERVER, CLIENT] {
            let Some(socket) = &self.sockets[end] else { continue };
            let mut buffer = [0; 512];
            while let Ok((bytes, source)) = socket.recv_from(&mut buffer) {
                // Both ends of such a flow have the same port number.
                self.has_wrong_port |= self.flow.is_from_published_port() && source.port() != self.flow.port;

                let message = &buffer[..bytes];
                match message[2] {
                    GREETING => self.client = Some(source),
                    REQUEST => _ = socket.send_to(&[message[0], message[1], RESPONSE], source),
                    _ if self.is_valid_response(message) => {
                        self.answered = self.answered.max(u16::from_be_bytes([message[0], message[1]]));
                    }
                    _ => {}
                }
            }
        }
    }

    fn send(&mut self) {
        self.sent += 1;
        let [high, low] = self.sent.to_be_bytes();
        let _ = match (&self.sockets, self.client) {
            ([Some(client), _], _) if self.flow.sender == CLIENT => client.send(&self.request()),
            ([Some(client), _], None) => client.send(&[high, low, GREETING]),
            ([_, Some(server)], Some(client)) => server.send_to(&self.request(), client),
            _ => return,
        };
    }

    fn request(&self) -> Vec<u8> {
        let mut message = [&self.sent.to_be_bytes()[..], &[REQUEST]].concat();
        let name = match self.flow.kind {
            // Each external name is new, so that no cache can answer.
            Kind::Dns { is_external: true } => format!("n{}.p{}.example", self.sent, self.flow.port),
            Kind::Dns { is_external: false } => format!("c{}", 1 - self.flow.container),
            _ => return message,
        };

        // The rest of the header, and one question for an IPv4 address.
        message.extend([0, 0, 1, 0, 0, 0, 0, 0, 0]);
        for label in name.split('.') {
            message.push(label.len() as u8);
            message.extend(label.as_bytes());
        }
        message.extend([0, 0, 1, 0, 1]);
        message
    }

    fn is_valid_response(&self, message: &[u8]) -> bool {
        match self.flow.kind {
            Kind::Dns { is_external: true } => message[3] & 0xf == NO_SUCH_NAME,
            // The last byte of the header's answer count.
            Kind::Dns { is_external: false } => message[7] == 1,
            _ => message[2] == RESPONSE,
        }
    }
}
