//! Runs a TCP flow.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::net::sockopt::set_socket_linger;
use rustix::net::{bind, connect, listen};

use super::end::End;
use super::record::{Arrival, Payload, Record};
use super::scenario::Flow;
use super::site::Site;
use super::socket;

pub fn run(site: &Site, flow: &Flow, record: &mut Record) -> io::Result<()> {
    let listener = open(&site.server, flow);
    socket::set(&listener, libc::SOL_SOCKET, libc::SO_REUSEADDR, 1);
    bind(&listener, &SocketAddr::new(site.server.address(flow.is_ipv6), flow.port)).unwrap();
    if !flow.is_refused {
        listen(&listener, 8).unwrap();
    }

    let mut client = TcpStream::from(open(&site.client, flow));
    connect(&client, &SocketAddr::new(site.target(flow.is_ipv6), flow.port))?;
    let (mut server, peer) = TcpListener::from(listener).accept()?;
    record.note("the client's address", Ok(peer.ip()));

    for (number, burst) in flow.bursts.iter().enumerate() {
        let (mut sender, mut receiver) =
            if burst.is_from_server { (&server, &client) } else { (&client, &server) };
        for message in &burst.messages {
            sender.write_all(&message.payload)?;
        }

        let mut data = vec![0; burst.messages.iter().map(|message| message.payload.len()).sum()];
        receiver.read_exact(&mut data)?;
        record.arrivals.push(Arrival { burst: number, payload: Payload(data), ..Arrival::default() });
    }

    if flow.ends_with_reset {
        set_socket_linger(&server, Some(Duration::ZERO)).unwrap();
    } else {
        client.shutdown(Shutdown::Write)?;
        record.note("the server's last read", server.read(&mut [0]));
    }
    drop(server);
    record.note("the client's last read", client.read(&mut [0]));
    Ok(())
}

fn open(end: &End, flow: &Flow) -> OwnedFd {
    let socket = socket::open(end, flow);
    socket::set(&socket, libc::IPPROTO_TCP, libc::TCP_NODELAY, flow.has_nodelay.into());
    if let Some(mss) = flow.mss {
        socket::set(&socket, libc::IPPROTO_TCP, libc::TCP_MAXSEG, mss as i32);
    }
    socket
}
