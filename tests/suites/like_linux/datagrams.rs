//! Runs a flow of datagrams or raw frames.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;
use std::thread;
use std::time::Duration;

use libc::{IPPROTO_IP, IPPROTO_IPV6};
use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg};
use rustix::net::bind;

use super::end::End;
use super::record::{Arrival, Header, Payload, Record};
use super::scenario::{Flow, Message, Protocol};
use super::site::Site;
use super::socket;

const IPV4_GROUP: Ipv4Addr = Ipv4Addr::new(239, 1, 2, 3);
const IPV6_GROUP: Ipv6Addr = Ipv6Addr::new(0xff15, 0, 0, 0, 0, 0, 0, 0x123);

/// One end of a flow.
struct Peer {
    /// The socket, whose methods also work for protocols other than UDP.
    socket: UdpSocket,
    /// The header that the program itself must put before each payload.
    header: Vec<u8>,
    /// Whether each received message starts with an IPv4 header.
    receives_ipv4_header: bool,
}

pub fn run(site: &Site, flow: &Flow, record: &mut Record) -> io::Result<()> {
    let client = Peer::open(&site.client, &site.server, flow);
    let server = Peer::open(&site.server, &site.client, flow);
    connect(site, flow, &client.socket, &server.socket, record)?;

    let mut buffer = vec![0; 1 << 17];
    for (number, burst) in flow.bursts.iter().enumerate() {
        let (sender, receiver) = match flow.protocol {
            Protocol::Ping => (&client, &client),
            _ if burst.is_from_server => (&server, &client),
            _ => (&client, &server),
        };

        let mut sent = 0;
        for (index, message) in burst.messages.iter().enumerate() {
            match sender.send(message) {
                Ok(_) => sent += message.datagrams(),
                failed => record.note(&format!("sending message {index} of burst {number}"), failed),
            }
        }

        for received in 0..sent {
            let arrival = receiver.receive(number, &mut buffer).inspect_err(|_| {
                record.outcomes.push(format!("{received} of {sent} datagrams arrive in burst {number}"));
            });
            record.arrivals.push(arrival?);
        }
    }

    // A duplicate from an earlier burst would have appeared in the next one.
    for peer in [client, server] {
        peer.socket.set_nonblocking(true)?;
        record.arrivals.extend(peer.receive(flow.bursts.len(), &mut buffer));
    }
    Ok(())
}

fn connect(
    site: &Site,
    flow: &Flow,
    client: &UdpSocket,
    server: &UdpSocket,
    record: &mut Record,
) -> io::Result<()> {
    let target = SocketAddr::new(site.target(flow.is_ipv6), flow.port);
    let client_address = site.client.address(flow.is_ipv6);
    let server_address = site.server.address(flow.is_ipv6);
    match flow.protocol {
        Protocol::Udp if flow.is_refused => {
            client.connect(target)?;
            client.send(b"request")?;
            client.recv(&mut []).map(drop)
        }
        Protocol::Udp => {
            bind(server, &SocketAddr::new(server_address, flow.port)).unwrap();
            client.connect(target)?;
            let peer = exchange(client, server)?;
            record.note("the client's address", Ok(peer.ip()));
            if flow.is_long_lived && site.offloads_udp {
                keep_busy(client, server)?;
            }
            server.connect(peer)
        }
        Protocol::Multicast => {
            let group = SocketAddr::new(join_group(&site.server, server, flow.is_ipv6), flow.port);
            bind(server, &group).unwrap();
            bind(client, &SocketAddr::new(client_address, 0)).unwrap();
            client.connect(group)
        }
        Protocol::Ping => client.connect(target),
        Protocol::RawIp => {
            client.connect((server_address, 0))?;
            server.connect((client_address, 0))
        }
        Protocol::Ethernet | Protocol::Tcp => Ok(()),
    }
}

/// Sends a request and a reply, and returns the client's address as the server sees it.
fn exchange(client: &UdpSocket, server: &UdpSocket) -> io::Result<SocketAddr> {
    client.send(b"request")?;
    let (_, peer) = server.recv_from(&mut [0; 8])?;
    server.send_to(b"reply", peer)?;
    client.recv(&mut [0; 8])?;
    Ok(peer)
}

/// Exchanges datagrams for three seconds, after which the gateway normally has offloaded the flow. The comparison holds either way.
fn keep_busy(client: &UdpSocket, server: &UdpSocket) -> io::Result<()> {
    for _ in 0..60 {
        thread::sleep(Duration::from_millis(50));
        exchange(client, server)?;
    }
    Ok(())
}

/// Joins a multicast group, and returns its address.
fn join_group(end: &End, socket: &UdpSocket, is_ipv6: bool) -> IpAddr {
    if let IpAddr::V4(address) = end.address(is_ipv6) {
        socket.join_multicast_v4(&IPV4_GROUP, &address).unwrap();
        return IPV4_GROUP.into();
    }

    socket.join_multicast_v6(&IPV6_GROUP, end.interface.ifindex() as u32).unwrap();
    IPV6_GROUP.into()
}

impl Peer {
    fn open(end: &End, other: &End, flow: &Flow) -> Peer {
        let socket = UdpSocket::from(socket::open(end, flow));
        if flow.protocol == Protocol::Ethernet {
            nix::sys::socket::bind(socket.as_raw_fd(), &end.interface).unwrap();
        } else if flow.is_ipv6 {
            socket::set(&socket, IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER, flow.mtu_discovery);
            for option in [
                libc::IPV6_RECVTCLASS,
                libc::IPV6_RECVHOPLIMIT,
                libc::IPV6_RECVHOPOPTS,
                libc::IPV6_RECVDSTOPTS,
            ] {
                socket::set(&socket, IPPROTO_IPV6, option, 1);
            }
        } else {
            socket::set(&socket, IPPROTO_IP, libc::IP_MTU_DISCOVER, flow.mtu_discovery);
            for option in [libc::IP_RECVTOS, libc::IP_RECVTTL, libc::IP_RECVOPTS] {
                socket::set(&socket, IPPROTO_IP, option, 1);
            }
        }

        let header = match flow.protocol {
            Protocol::Ping if flow.is_ipv6 => vec![128, 0, 0, 0, 0, 0, 0, 0],
            Protocol::Ping => vec![8, 0, 0, 0, 0, 0, 0, 0],
            Protocol::Ethernet => {
                let [to, from] = [other, end].map(|end| end.interface.addr().unwrap());
                [&to[..], &from, &socket::ETHERTYPE.to_be_bytes()].concat()
            }
            _ => Vec::new(),
        };
        Peer { socket, header, receives_ipv4_header: flow.protocol == Protocol::RawIp && !flow.is_ipv6 }
    }

    fn send(&self, message: &Message) -> io::Result<usize> {
        let pieces = [IoSlice::new(&self.header), IoSlice::new(&message.payload)];
        let gso = message.segment_bytes.as_ref().map(ControlMessage::UdpGsoSegments);
        Ok(sendmsg::<()>(self.socket.as_raw_fd(), &pieces, gso.as_slice(), MsgFlags::empty(), None)?)
    }

    fn receive(&self, burst: usize, buffer: &mut [u8]) -> io::Result<Arrival> {
        let mut control = vec![0; 256];
        let mut pieces = [IoSliceMut::new(buffer)];
        let message =
            recvmsg::<()>(self.socket.as_raw_fd(), &mut pieces, Some(&mut control), MsgFlags::empty())?;

        let mut header = Header::default();
        for field in message.cmsgs()? {
            match field {
                ControlMessageOwned::Ipv4Tos(class) => header.traffic_class = Some(class),
                ControlMessageOwned::Ipv6TClass(class) => header.traffic_class = Some(class as u8),
                ControlMessageOwned::Ipv4Ttl(hops) | ControlMessageOwned::Ipv6HopLimit(hops) => {
                    header.hop_limit = Some(hops);
                }
                ControlMessageOwned::Unknown(options) => header.options = options.data_bytes,
                other => panic!("the socket did not ask for {other:?}"),
            }
        }

        let end = message.bytes;
        let start =
            if self.receives_ipv4_header { usize::from(buffer[0] & 0x0f) * 4 } else { self.header.len() };
        Ok(Arrival { burst, payload: Payload(buffer[start..end].to_vec()), header })
    }
}
