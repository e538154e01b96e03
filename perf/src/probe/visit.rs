//! Clients for [`super::serve`]: sequential short connections, idle connections, DNS queries and UDP floods.

use std::io::{ErrorKind, IoSlice, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpStream, UdpSocket};
use std::os::fd::{AsFd, AsRawFd};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{MsgFlags, MultiHeaders, SockaddrIn, sendmmsg};
use serde::{Deserialize, Serialize};

use super::blast::Blasted;
use super::serve;
use crate::stats::quantile;

/// Time after which an attempt counts as failed.
const TIMEOUT: Duration = Duration::from_secs(2);

/// UDP payload size that yields a 64-byte frame.
pub const PAYLOAD_BYTES: usize = 18;

/// Number of UDP packets per system call.
const BATCH: usize = 64;

/// Maximum number of outstanding DNS queries.
const WINDOW: u16 = 16;

/// Time after which a DNS query counts as lost.
const QUERY_TIMEOUT: Duration = Duration::from_millis(200);

/// Number of distinct DNS names to query.
const NAMES: u64 = 100;

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Kind {
    /// Waits until a request gets a response.
    First,
    /// Repeatedly connects, sends a request, receives the response and closes the connection.
    Requests,
    /// Sends requests over one TCP connection, one at a time.
    Answers,
    /// Sends DNS queries over UDP, one at a time.
    DatagramAnswers,
    /// Opens connections and keeps them until stdin is closed.
    Idle,
    Datagrams,
    Names,
    /// Sends DNS queries for names that were never asked before.
    NewNames,
    /// Like `new-names`, but opens a socket for each query, as C libraries do.
    Lookups,
}

#[derive(Debug, Clone, clap::Args)]
pub struct Visit {
    #[arg(value_enum)]
    pub kind: Kind,
    #[arg(long)]
    pub to: Ipv4Addr,
    #[arg(long, default_value_t = 10.0)]
    pub seconds: f64,
    /// Prints the local port, and sends DNS queries without measuring them until a line arrives on stdin.
    #[arg(long)]
    pub warm_up: bool,
    /// Number of idle connections, or of clients that make requests.
    #[arg(long, default_value_t = 1)]
    pub count: usize,
}

/// Operations per second, and the median duration of an operation.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Visited {
    pub per_s: f64,
    pub p50_us: f64,
}

pub fn run(args: &Visit) -> anyhow::Result<()> {
    match args.kind {
        Kind::First => first(args),
        Kind::Requests => super::report(&requests(args)?),
        Kind::Answers => super::report(&answers(args)?),
        Kind::DatagramAnswers => super::report(&names(args, serve::ANSWERS, 1)?),
        Kind::Idle => idle(args),
        Kind::Datagrams => super::report(&datagrams(args.to, Duration::from_secs_f64(args.seconds))?),
        Kind::Names | Kind::NewNames => super::report(&names(args, serve::NAMES, WINDOW)?),
        Kind::Lookups => {
            let server = SocketAddrV4::new(args.to, serve::NAMES);
            super::report(&lookups(server, Duration::from_secs_f64(args.seconds))?)
        }
    }
}

fn first(args: &Visit) -> anyhow::Result<()> {
    let end = Instant::now() + Duration::from_secs_f64(args.seconds);
    loop {
        match request(args.to) {
            Ok(_) => return super::report(&true),
            Err(error) if Instant::now() > end => return Err(error),
            Err(_) => std::thread::sleep(Duration::from_millis(5)),
        }
    }
}

/// Makes one request, and returns the connection.
fn request(to: Ipv4Addr) -> anyhow::Result<TcpStream> {
    let to = SocketAddr::from((to, serve::REQUESTS));
    let mut stream =
        TcpStream::connect_timeout(&to, TIMEOUT).with_context(|| format!("cannot connect to {to}"))?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(b"?")?;
    stream.read_exact(&mut [0]).with_context(|| format!("{to} did not respond"))?;
    Ok(stream)
}

fn requests(args: &Visit) -> anyhow::Result<Visited> {
    let start = Instant::now();
    let client = || repeat(args, || request(args.to).map(drop));
    let trips_us = thread::scope(|scope| {
        let clients: Vec<_> = (0..args.count).map(|_| scope.spawn(client)).collect();
        let ended = clients.into_iter().map(|client| client.join().expect("no client panics"));
        anyhow::Ok(ended.collect::<anyhow::Result<Vec<_>>>()?.concat())
    })?;
    summary(trips_us, start.elapsed())
}

fn answers(args: &Visit) -> anyhow::Result<Visited> {
    let mut stream = request(args.to)?;
    stream.set_nodelay(true)?;
    let start = Instant::now();
    let trips_us = repeat(args, || {
        stream.write_all(b"?")?;
        Ok(stream.read_exact(&mut [0])?)
    })?;
    summary(trips_us, start.elapsed())
}

/// Calls `act` repeatedly for the configured time, and returns the duration of each call in microseconds.
fn repeat(args: &Visit, mut act: impl FnMut() -> anyhow::Result<()>) -> anyhow::Result<Vec<f64>> {
    let start = Instant::now();
    let duration = Duration::from_secs_f64(args.seconds);
    let mut trips_us = Vec::new();
    while start.elapsed() < duration {
        let began = Instant::now();
        act()?;
        trips_us.push(began.elapsed().as_secs_f64() * 1e6);
    }
    Ok(trips_us)
}

fn summary(mut trips_us: Vec<f64>, elapsed: Duration) -> anyhow::Result<Visited> {
    trips_us.sort_by(f64::total_cmp);
    let p50_us = quantile(&trips_us, 0.5).context("no response was received")?;
    Ok(Visited { per_s: trips_us.len() as f64 / elapsed.as_secs_f64(), p50_us })
}

fn idle(args: &Visit) -> anyhow::Result<()> {
    serve::raise_limit()?;
    let held = (0..args.count).map(|_| request(args.to)).collect::<anyhow::Result<Vec<_>>>()?;
    println!("held {}", held.len());
    std::io::stdout().flush()?;
    std::io::stdin().read_to_end(&mut Vec::new())?;
    Ok(())
}

/// Sends UDP packets in 64-byte frames as fast as possible.
pub fn datagrams(to: Ipv4Addr, duration: Duration) -> anyhow::Result<Blasted> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    let to = SockaddrIn::from(SocketAddrV4::new(to, serve::SINK));
    let mut headers = MultiHeaders::preallocate(BATCH, None);
    let slices = [[IoSlice::new(&[0; PAYLOAD_BYTES])]; BATCH];

    let start = Instant::now();
    let mut offered = 0;
    while start.elapsed() < duration {
        offered += match sendmmsg(
            socket.as_raw_fd(),
            &mut headers,
            &slices,
            [Some(to); BATCH],
            [],
            MsgFlags::empty(),
        ) {
            Ok(results) => results.count() as u64,
            Err(Errno::ENOBUFS) => 1,
            Err(error) => return Err(error).context("cannot send UDP packets"),
        };
    }

    Ok(Blasted { offered, seconds: start.elapsed().as_secs_f64() })
}

/// Measures DNS queries with `window` queries outstanding, at most [`WINDOW`]. A query's ID is the index of its slot.
fn names(args: &Visit, port: u16, window: u16) -> anyhow::Result<Visited> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.connect((args.to, port))?;
    socket.set_read_timeout(Some(QUERY_TIMEOUT))?;

    let start = start_of_sample(args, &socket)?;
    let duration = Duration::from_secs_f64(args.seconds);

    let mut sent = [Instant::now(); WINDOW as usize];
    let is_new = args.kind == Kind::NewNames;
    let mut next = if is_new { first_new_name() } else { 0 };
    let mut ask = |slot: u16, sent: &mut [Instant]| -> anyhow::Result<()> {
        next = if is_new { next + 1 } else { (next + 1) % NAMES };
        sent[usize::from(slot)] = Instant::now();
        socket.send(&query(slot, next)).context("cannot send a DNS query")?;
        Ok(())
    };
    (0..window).try_for_each(|slot| ask(slot, &mut sent))?;

    let mut trips_us = Vec::new();
    let mut response = [0; 512];
    while start.get().is_none_or(|start| start.elapsed() < duration) {
        match socket.recv(&mut response) {
            Ok(bytes) => {
                let slot = response_id(&response[..bytes])?;
                ensure!(slot < window, "received a DNS response with an unknown ID");
                if start.get().is_some() {
                    trips_us.push(sent[usize::from(slot)].elapsed().as_secs_f64() * 1e6);
                }
                ask(slot, &mut sent)?;
            }
            // After a timeout, treat all outstanding queries as lost and send new ones.
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                (0..window).try_for_each(|slot| ask(slot, &mut sent))?;
            }
            Err(error) => bail!("{} does not respond to DNS queries: {error}", args.to),
        }
    }

    summary(trips_us, start.wait().elapsed())
}

/// Returns the time at which the measurement starts. With a warm-up, that time is set later.
fn start_of_sample(args: &Visit, socket: &UdpSocket) -> anyhow::Result<Arc<OnceLock<Instant>>> {
    if !args.warm_up {
        return Ok(Arc::new(OnceLock::from(Instant::now())));
    }

    println!("port {}", socket.local_addr()?.port());
    let start = Arc::new(OnceLock::new());
    let shared = Arc::clone(&start);
    thread::spawn(move || {
        // An error or the end of the input ends the warm-up too.
        drop(std::io::stdin().read_line(&mut String::new()));
        shared.get_or_init(Instant::now);
    });
    Ok(start)
}

/// A DNS query that has a socket of its own.
struct Lookup {
    socket: UdpSocket,
    began: Instant,
}

impl Lookup {
    fn start(server: SocketAddrV4, name: u64) -> anyhow::Result<Lookup> {
        let began = Instant::now();
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        socket.connect(server)?;
        socket.send(&query(name as u16, name)).context("cannot send a DNS query")?;
        Ok(Lookup { socket, began })
    }

    /// Receives the response, and returns the duration of the lookup in microseconds.
    fn finish(&self) -> anyhow::Result<f64> {
        let mut response = [0; 512];
        let bytes = self.socket.recv(&mut response)?;
        response_id(&response[..bytes])?;
        Ok(self.began.elapsed().as_secs_f64() * 1e6)
    }
}

/// Measures DNS queries for new names, with a new socket for each query and [`WINDOW`] queries outstanding.
fn lookups(server: SocketAddrV4, duration: Duration) -> anyhow::Result<Visited> {
    let start = Instant::now();
    let mut name = first_new_name();
    let mut outstanding = Vec::new();
    let mut trips_us = Vec::new();

    while start.elapsed() < duration {
        while outstanding.len() < usize::from(WINDOW) {
            outstanding.push(Lookup::start(server, name)?);
            name += 1;
        }

        let are_ready = wait_for_responses(&outstanding)?;
        for (lookup, is_ready) in std::mem::take(&mut outstanding).into_iter().zip(are_ready) {
            if is_ready {
                trips_us.push(lookup.finish().with_context(|| format!("a DNS query to {server} failed"))?);
            } else if lookup.began.elapsed() < QUERY_TIMEOUT {
                outstanding.push(lookup);
            }
        }
    }
    summary(trips_us, start.elapsed())
}

/// Waits for at most [`QUERY_TIMEOUT`], and returns for each lookup whether its socket has a response or an error.
fn wait_for_responses(lookups: &[Lookup]) -> anyhow::Result<Vec<bool>> {
    let mut sockets =
        Vec::from_iter(lookups.iter().map(|lookup| PollFd::new(lookup.socket.as_fd(), PollFlags::POLLIN)));
    poll(&mut sockets, PollTimeout::try_from(QUERY_TIMEOUT)?)?;
    Ok(sockets.iter().map(|socket| socket.any() == Some(true)).collect())
}

/// Returns the first of a range of name numbers that no other process uses.
fn first_new_name() -> u64 {
    u64::from(std::process::id()) << 32
}

/// Returns the ID of a DNS response, unless the response reports an error.
fn response_id(response: &[u8]) -> anyhow::Result<u16> {
    ensure!(response.len() > 12 && response[3] & 0xf == 0, "received an invalid DNS response or a DNS error");
    Ok(u16::from_be_bytes([response[0], response[1]]))
}

/// Builds a DNS query for the A records of `nNUMBER.example`.
fn query(id: u16, number: u64) -> Vec<u8> {
    let label = format!("n{number}");
    let name = [&[label.len() as u8], label.as_bytes(), b"\x07example\0"].concat();
    [&id.to_be_bytes()[..], &[1, 0, 0, 1, 0, 0, 0, 0, 0, 0], &name, &[0, 1, 0, 1]].concat()
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn lookups_ask_for_new_names_from_new_sockets_until_the_server_reports_an_error() {
        const QUERIES: usize = 200;
        const SERVFAIL: u8 = 2;
        let server = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        server.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        let address = SocketAddrV4::new(Ipv4Addr::LOCALHOST, server.local_addr().unwrap().port());
        let client = thread::spawn(move || lookups(address, Duration::from_secs(60)));

        let mut names = HashSet::new();
        let mut ports = HashSet::new();
        let mut message = [0; 512];
        for _ in 0..QUERIES {
            let (bytes, from) = server.recv_from(&mut message).unwrap();
            names.insert(message[12..bytes].to_vec());
            ports.insert(from.port());
            server.send_to(&message[..bytes], from).unwrap();
        }
        assert_eq!(names.len(), QUERIES);
        // The kernel picks the ports at random, so a few of them repeat.
        assert!(ports.len() > QUERIES / 2, "{ports:?}");

        server.set_read_timeout(Some(QUERY_TIMEOUT)).unwrap();
        while !client.is_finished() {
            let Ok((bytes, from)) = server.recv_from(&mut message) else { continue };
            message[3] = SERVFAIL;
            server.send_to(&message[..bytes], from).unwrap();
        }
        let error = format!("{:#}", client.join().unwrap().unwrap_err());
        assert!(error.ends_with("a DNS error"), "{error}");
    }
}
