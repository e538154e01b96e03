//! The kinds of flows in the NAT gateway, and the operations common to all of them.

use std::os::fd::{AsFd, BorrowedFd};
use std::time::Instant;

use nix::errno::Errno;
use nix::sys::epoll::{Epoll, EpollEvent, EpollFlags};
use slotmap::Key as _;

use super::translated_tcp::TranslatedFlow;
use super::{After, FlowInfo, FlowKey, FlowTuple, Io, TxContext, echo, names, published_tcp, tcp, udp};

/// A flow in the NAT gateway: a host socket and the state that links it to a container.
pub(super) enum Flow {
    Tcp(Box<tcp::Connection>),
    Translated(Box<TranslatedFlow>),
    Udp(Box<udp::UdpMapping>),
    Echo(Box<echo::EchoMapping>),
    /// A published TCP port.
    Listen(Box<published_tcp::PublishedTcpPort>),
    Lookup(Box<names::Lookup>),
    Stream(Box<names::Stream>),
}

impl Flow {
    pub(super) fn tuple(&self) -> FlowTuple {
        match self {
            Flow::Tcp(flow) => flow.tuple(),
            Flow::Translated(flow) => flow.tuple(),
            Flow::Udp(flow) => flow.tuple(),
            Flow::Echo(flow) => flow.tuple(),
            Flow::Listen(flow) => flow.tuple(),
            Flow::Lookup(flow) => flow.tuple(),
            Flow::Stream(flow) => flow.tuple(),
        }
    }

    /// Whether the flow is a closed TCP connection, which a new connection with the same addresses may replace.
    pub(super) fn is_closed(&self) -> bool {
        match self {
            Flow::Tcp(flow) => flow.is_closed(),
            Flow::Translated(flow) => flow.is_closed(),
            _ => false,
        }
    }

    /// Returns the flow's eviction rank, or `None` if it may not be evicted. The rank consists of whether the connection is still
    /// open and when it was last active. The lowest rank is evicted first.
    pub(super) fn yields(&self, now: Instant) -> Option<(bool, Instant)> {
        match self {
            Flow::Tcp(flow) => flow.yields(now),
            Flow::Translated(flow) => flow.yields(now),
            _ => None,
        }
    }

    /// Registers the flow's sockets with `epoll`.
    pub(super) fn poll(&self, key: FlowKey, epoll: &Epoll) -> nix::Result<()> {
        let add = |socket: BorrowedFd<'_>, events| {
            let mut event = EpollEvent::new(events | EpollFlags::EPOLLET, key.data().as_ffi());
            match epoll.add(socket, event) {
                // The daemon keeps its own descriptor for each published socket. The epoll set can therefore still contain a
                // closed duplicate that had the same descriptor number.
                Err(Errno::EEXIST) => epoll.modify(socket, &mut event),
                added => added,
            }
        };
        let stream = EpollFlags::EPOLLIN | EpollFlags::EPOLLOUT | EpollFlags::EPOLLRDHUP;
        match self {
            Flow::Tcp(flow) => flow.socket().map_or(Ok(()), |socket| add(socket.as_fd(), stream)),
            // The reservation socket receives no data.
            Flow::Translated(_) => Ok(()),
            // Do not poll for EPOLLOUT, which would fire for every datagram sent.
            Flow::Udp(flow) => {
                flow.sockets().iter().try_for_each(|socket| add(socket.as_fd(), EpollFlags::EPOLLIN))
            }
            Flow::Echo(flow) => add(flow.socket().as_fd(), EpollFlags::EPOLLIN),
            Flow::Listen(flow) => add(flow.socket().as_fd(), EpollFlags::EPOLLIN),
            Flow::Lookup(flow) => add(flow.socket().as_fd(), EpollFlags::EPOLLIN),
            Flow::Stream(flow) => add(flow.socket().as_fd(), stream),
        }
    }

    /// Closes the flow's sockets.
    pub(super) fn close(self, io: &mut Io) {
        if let Flow::Translated(flow) = self {
            flow.end(io);
        }
    }

    /// Closes the flow's sockets, possibly after a short delay. The caller must not rely on reusing the flow's addresses
    /// immediately.
    pub(super) fn retire(self, io: &mut Io) {
        match self {
            Flow::Translated(flow) => flow.retire(io),
            other => other.close(io),
        }
    }

    /// Returns the time of last use for UDP and echo mappings, which are evicted in LRU order. Returns `None` for other flows.
    pub(super) fn last_use(&self) -> Option<Instant> {
        match self {
            Flow::Tcp(_) | Flow::Translated(_) | Flow::Listen(_) | Flow::Lookup(_) | Flow::Stream(_) => None,
            Flow::Udp(flow) => flow.last_use(),
            Flow::Echo(flow) => Some(flow.last_use()),
        }
    }

    pub(super) fn info(&self, now: Instant) -> Option<FlowInfo> {
        match self {
            Flow::Tcp(flow) => Some(flow.info(now)),
            Flow::Translated(flow) => Some(flow.info(now)),
            Flow::Udp(flow) => Some(flow.info(now)),
            Flow::Echo(flow) => Some(flow.info(now)),
            Flow::Listen(_) | Flow::Lookup(_) | Flow::Stream(_) => None,
        }
    }

    /// Handles events on the flow's sockets.
    pub(super) fn serve(
        &mut self,
        key: FlowKey,
        events: EpollFlags,
        io: &mut Io,
        tx: &TxContext<'_>,
    ) -> After {
        match self {
            Flow::Tcp(flow) => flow.serve(key, events, io, tx),
            Flow::Translated(flow) => flow.look(key, io, tx),
            Flow::Udp(flow) => flow.serve(key, events, io, tx),
            Flow::Echo(flow) => flow.serve(key, events, io, tx),
            Flow::Listen(flow) => flow.serve(key, io, tx),
            Flow::Lookup(flow) => flow.serve(key, io, tx),
            Flow::Stream(flow) => flow.serve(key, io, tx),
        }
    }

    /// Handles a timer set by [`Io::wake_at`]. The timer may fire earlier than the flow last requested.
    pub(super) fn expire(&mut self, key: FlowKey, io: &mut Io, tx: &TxContext<'_>) -> After {
        match self {
            Flow::Tcp(flow) => flow.expire(key, io, tx),
            Flow::Translated(flow) => flow.look(key, io, tx),
            Flow::Udp(flow) => flow.expire(key, io, tx),
            Flow::Echo(flow) => flow.expire(key, io, tx),
            Flow::Listen(_) => {
                // Connections are accepted only in `serve`, so schedule a call to it.
                io.reschedule(key, EpollFlags::EPOLLIN);
                After::Keep
            }
            Flow::Lookup(flow) => flow.advance(key, io, tx),
            Flow::Stream(flow) => flow.expire(key, io, tx),
        }
    }
}
