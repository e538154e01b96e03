//! A DNS server that serves the records that a test adds (RFC 1035, RFC 6891).

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use nix::sys::socket::{Shutdown, shutdown};

use crate::netns::inside;
use crate::outside::Outside;
use crate::wait::DEADLINE;

const A: u16 = 1;
const AAAA: u16 = 28;
const OPT: u16 = 41;

const NO_SUCH_NAME: u8 = 3;

/// Length of a DNS message header in bytes.
const HEADER: usize = 12;

/// Maximum size in bytes of a UDP response to a client without EDNS.
const DATAGRAM: usize = 512;

/// A running DNS server. Dropping it stops it.
pub struct NameServer {
    zone: Arc<Mutex<Zone>>,
    datagrams: UdpSocket,
    listener: TcpListener,
    threads: Vec<JoinHandle<()>>,
}

#[derive(Default)]
struct Zone {
    /// Addresses, indexed by lowercase name.
    names: BTreeMap<String, Vec<IpAddr>>,
    /// TTL of responses in seconds.
    ttl: u32,
    is_silent: bool,
    manners: Option<Manners>,
    is_stopped: bool,
    asked: Vec<Question>,
}

/// Function that selects how the server handles a query for a given name.
pub type Manners = fn(&str) -> Manner;

/// How the server handles a query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Manner {
    /// Responds from the zone after this delay.
    Answer(Duration),
    /// Responds with only this response code.
    Code(u8),
    /// Sends truncated responses over UDP, and full responses only over TCP.
    Truncate,
    Ignore,
}

/// A query that the server received.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Question {
    pub name: String,
    /// Record type: 1 for A, 28 for AAAA.
    pub kind: u16,
    pub is_stream: bool,
    pub has_edns: bool,
    pub from: IpAddr,
}

impl NameServer {
    /// Starts a server on port 53 of one of the external host's addresses.
    pub fn start(outside: &Outside, at: IpAddr) -> NameServer {
        NameServer::start_within(&outside.netns(), at)
    }

    /// Starts a server within a network namespace.
    pub fn start_within(netns: &Path, at: IpAddr) -> NameServer {
        let zone = Arc::new(Mutex::new(Zone { ttl: 300, ..Zone::default() }));
        let bind = || io::Result::Ok((UdpSocket::bind((at, 53))?, TcpListener::bind((at, 53))?));
        let (datagrams, listener) = inside(netns, bind).unwrap_or_else(|e| panic!("port 53 of {at}: {e}"));
        let socket = datagrams.try_clone().expect("there are descriptors left");
        let accepting = listener.try_clone().expect("there are descriptors left");
        let (one, two) = (Arc::clone(&zone), Arc::clone(&zone));
        let threads = vec![
            thread::spawn(move || answer_datagrams(&socket, &one)),
            thread::spawn(move || answer_streams(&accepting, &two)),
        ];
        NameServer { zone, datagrams, listener, threads }
    }

    /// Adds a name, or replaces its addresses. A name with no addresses still exists, so it does not yield NXDOMAIN.
    pub fn add(&self, name: &str, addresses: &[IpAddr]) {
        self.zone().names.insert(name.to_lowercase(), addresses.into());
    }

    /// Removes a name.
    pub fn remove(&self, name: &str) {
        self.zone().names.remove(&name.to_lowercase());
    }

    /// Sets the TTL of responses in seconds.
    pub fn set_ttl(&self, ttl: u32) {
        self.zone().ttl = ttl;
    }

    /// Sets whether the server ignores all queries.
    pub fn set_silent(&self, is_silent: bool) {
        self.zone().is_silent = is_silent;
    }

    /// Sets how the server deals with each name.
    pub fn set_manners(&self, manners: Manners) {
        self.zone().manners = Some(manners);
    }

    /// Returns the queries received so far for a name, including ignored queries.
    pub fn asked(&self, name: &str) -> Vec<Question> {
        self.zone().asked.iter().filter(|question| question.name == name).cloned().collect()
    }

    fn zone(&self) -> MutexGuard<'_, Zone> {
        self.zone.lock().expect("no holder panics")
    }
}

impl Drop for NameServer {
    fn drop(&mut self) {
        if let Ok(mut zone) = self.zone.lock() {
            zone.is_stopped = true;
        }
        // Both calls fail on unconnected sockets, but they still wake up the blocked readers.
        let _ = shutdown(self.datagrams.as_raw_fd(), Shutdown::Both);
        let _ = shutdown(self.listener.as_raw_fd(), Shutdown::Both);
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
    }
}

fn answer_datagrams(socket: &UdpSocket, zone: &Mutex<Zone>) {
    let mut query = [0; 2048];
    loop {
        let received = socket.recv_from(&mut query);
        if zone.lock().expect("no holder panics").is_stopped {
            return;
        }
        if let Ok((bytes, from)) = received
            && let Some((delay, answer)) = answer(&query[..bytes], zone, from, false)
        {
            let socket = socket.try_clone().expect("there are descriptors left");
            let send = move || {
                thread::sleep(delay);
                // The client may have closed its socket.
                let _ = socket.send_to(&answer, from);
            };
            if delay.is_zero() { send() } else { drop(thread::spawn(send)) }
        }
    }
}

fn answer_streams(listener: &TcpListener, zone: &Arc<Mutex<Zone>>) {
    while let Ok((stream, from)) = listener.accept() {
        let zone = Arc::clone(zone);
        // The thread exits when the connection closes.
        thread::spawn(move || answer_stream(stream, from, &zone));
    }
}

fn answer_stream(mut stream: TcpStream, from: SocketAddr, zone: &Mutex<Zone>) -> io::Result<()> {
    stream.set_read_timeout(Some(DEADLINE))?;
    loop {
        let mut length = [0; 2];
        stream.read_exact(&mut length)?;
        let mut query = vec![0; u16::from_be_bytes(length).into()];
        stream.read_exact(&mut query)?;
        if let Some((_, answer)) = answer(&query, zone, from, true) {
            stream.write_all(&[&(answer.len() as u16).to_be_bytes(), &answer[..]].concat())?;
        }
    }
}

/// Builds the response to a query and returns it with its delay. Returns `None` if the server is silent or the query is
/// malformed.
fn answer(
    query: &[u8],
    zone: &Mutex<Zone>,
    from: SocketAddr,
    is_stream: bool,
) -> Option<(Duration, Vec<u8>)> {
    let (name, kind, end) = question(query)?;
    let options = query.get(end..end + 11).filter(|record| record[..3] == [0, 0, OPT as u8]);
    let limit = match options {
        _ if is_stream => usize::from(u16::MAX),
        Some(record) => usize::from(u16::from_be_bytes([record[3], record[4]])).max(DATAGRAM),
        None => DATAGRAM,
    };
    let mut zone = zone.lock().expect("no holder panics");
    let has_edns = options.is_some();
    zone.asked.push(Question { name: name.clone(), kind, is_stream, has_edns, from: from.ip() });
    if zone.is_silent {
        return None;
    }
    let bare =
        |flags: [u8; 2]| [&query[..2], &flags, &[0, 1, 0, 0, 0, 0, 0, 0], &query[HEADER..end]].concat();
    let mut delay = Duration::ZERO;
    match zone.manners.map(|manner| manner(&name)) {
        Some(Manner::Ignore) => return None,
        Some(Manner::Code(code)) => return Some((delay, bare([0x81, 0x80 | code]))),
        Some(Manner::Truncate) if !is_stream => return Some((delay, bare([0x83, 0x80]))),
        Some(Manner::Answer(time)) => delay = time,
        Some(Manner::Truncate) | None => {}
    }
    let found = zone.names.get(&name);
    let code = if found.is_none() { NO_SUCH_NAME } else { 0 };
    let mut records = Vec::new();
    for address in found.into_iter().flatten() {
        let (its_kind, data) = match address {
            IpAddr::V4(ip) => (A, ip.octets().to_vec()),
            IpAddr::V6(ip) => (AAAA, ip.octets().to_vec()),
        };
        if its_kind == kind {
            // The record's name is a compression pointer to the question.
            records.push(record(&[0xc0, HEADER as u8], kind, zone.ttl, &data));
        }
    }
    let authority = if records.is_empty() { vec![start_of_authority(zone.ttl)] } else { Vec::new() };
    let additional: Vec<_> =
        options.map(|_| vec![0, 0, OPT as u8, 4, 0xd0, 0, 0, 0, 0, 0, 0]).into_iter().collect();
    let counts = [1, records.len(), authority.len(), additional.len()].map(|n| (n as u16).to_be_bytes());
    let head = [&query[..2], &[0x81, 0x80 | code], counts.as_flattened(), &query[HEADER..end]].concat();
    let whole = [head, records.concat(), authority.concat(), additional.concat()].concat();
    // If the response is too large, send only the question, with the TC bit set.
    Some((delay, if whole.len() <= limit { whole } else { bare([0x83, 0x80]) }))
}

/// Parses the only question of a query. Returns its name, its type and the offset of its end.
fn question(query: &[u8]) -> Option<(String, u16, usize)> {
    let (mut at, mut labels) = (HEADER, Vec::new());
    loop {
        let length = usize::from(*query.get(at)?);
        at += 1;
        if length == 0 {
            break;
        }
        labels.push(String::from_utf8_lossy(query.get(at..at + length)?).to_lowercase());
        at += length;
    }
    let kind = query.get(at..at + 4)?;
    Some((labels.join("."), u16::from_be_bytes([kind[0], kind[1]]), at + 4))
}

fn record(name: &[u8], kind: u16, ttl: u32, data: &[u8]) -> Vec<u8> {
    let length = (data.len() as u16).to_be_bytes();
    [name, &kind.to_be_bytes(), &[0, 1], &ttl.to_be_bytes(), &length, data].concat()
}

/// Builds the SOA record that sets the TTL of a negative response (RFC 2308).
fn start_of_authority(ttl: u32) -> Vec<u8> {
    const SOA: u16 = 6;
    let numbers = [1, 3600, 600, 86_400, ttl].map(u32::to_be_bytes);
    record(&[0], SOA, ttl, &[&[0, 0], numbers.as_flattened()].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUERY: &[u8] = b"\x12\x34\x01\0\0\x01\0\0\0\0\0\0\x04Page\x07example\0\0\x01\0\x01";

    fn ask(zone: &Mutex<Zone>, is_stream: bool) -> Vec<u8> {
        answer(QUERY, zone, "192.0.2.1:5".parse().unwrap(), is_stream).unwrap().1
    }

    #[test]
    fn names_are_found_or_not() {
        let zone = Mutex::new(Zone { ttl: 7, ..Zone::default() });
        let missing = ask(&zone, false);
        assert_eq!((&missing[..4], &missing[6..10]), (&[0x12, 0x34, 0x81, 0x83][..], &[0, 0, 0, 1][..]));
        let address = "192.0.2.7".parse().unwrap();
        zone.lock().unwrap().names.insert("page.example".into(), vec![address]);
        let found = ask(&zone, false);
        assert_eq!(found[..8], [0x12, 0x34, 0x81, 0x80, 0, 1, 0, 1]);
        assert_eq!(found[QUERY.len()..], [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 7, 0, 4, 192, 0, 2, 7]);
        zone.lock().unwrap().names.insert("page.example".into(), vec![address; 40]);
        assert_eq!(ask(&zone, false)[2..8], [0x83, 0x80, 0, 1, 0, 0]);
        assert_eq!(ask(&zone, true)[2..8], [0x81, 0x80, 0, 1, 0, 40]);
        assert_eq!(zone.lock().unwrap().asked.len(), 4);
    }
}
