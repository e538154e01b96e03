//! How the host socket of a proxied connection ends, so that the remote peer never mistakes part of a stream for all of it.
//!
//! 1. From its creation, the socket resets its connection when it is closed ([`begin_stream`]). The kernel does this however the
//!    process ends.
//! 2. Once the socket has accepted everything up to the container's FIN, [`finish_stream`] turns that off and sends a FIN. The
//!    kernel then delivers the rest even if the process ends. No other function closes a connection in an orderly way.
//! 3. If the container is removed in between, a [`Draining`] flow writes the data that the gateway still holds.

use std::io::{self, ErrorKind, Write};
use std::net::{Shutdown, TcpStream};
use std::time::Instant;

use nix::sys::epoll::EpollFlags;
use vswitch_datapath::budget::Cost;
use vswitch_datapath::frame::headers::PROTOCOL_TCP;
use vswitch_datapath::gateway::tcp::CLOSING_MIN;
use vswitch_proto::id::PortId;
use vswitch_sys::tcp;

use super::published::replicas::SPARE_PORT;
use super::{HELD_BYTES_MAX, ProxiedConnection, TcpProxy};
use crate::{After, Flow, FlowKey, FlowTuple, Gateway, Io};

/// The switch port of all [`Draining`] flows, which together have the limits of one container. No real port has this ID.
const DRAINING_PORT: PortId = PortId(SPARE_PORT.0 - 1);

/// Makes the socket of a new connection send a reset when it is closed.
///
/// Never call this for a listening socket. It may outlive the daemon, and every connection that it accepts would inherit the
/// option.
pub(super) fn begin_stream(socket: &TcpStream) {
    // Setting this option cannot fail on a socket.
    let _ = tcp::reset_on_close(socket);
}

/// Ends the stream to the remote peer with a FIN. The socket must have accepted all data up to the container's FIN.
pub(super) fn finish_stream(socket: &TcpStream) {
    // Ignore errors here, because they also trigger a socket event.
    let _ = tcp::deliver_on_close(socket);
    let _ = socket.shutdown(Shutdown::Write);
}

/// The end of a finished stream, which the gateway has acknowledged to the container but not yet written to the socket.
pub(crate) struct Remainder {
    pub(crate) socket: TcpStream,
    data: Vec<u8>,
    written: usize,
}

impl Remainder {
    pub(super) fn new(socket: TcpStream, data: Vec<u8>) -> Remainder {
        Remainder { socket, data, written: 0 }
    }

    fn unwritten(&self) -> &[u8] {
        &self.data[self.written..]
    }

    /// Writes as much as the socket accepts, and returns the number of bytes written.
    fn write(&mut self) -> io::Result<usize> {
        let before = self.written;
        while !self.unwritten().is_empty() {
            match (&self.socket).write(self.unwritten()) {
                Ok(bytes) => self.written += bytes,
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        Ok(self.written - before)
    }
}

/// Leaves the data to the kernel, because the daemon may be exiting. If the data does not fit, the connection is reset.
impl Drop for Remainder {
    fn drop(&mut self) {
        // One enlargement may not suffice, because the overhead of each segment counts against the buffer.
        while !self.unwritten().is_empty() {
            let grown = tcp::grow_send_buffer(&self.socket, self.unwritten().len());
            if !matches!(grown.and_then(|()| self.write()), Ok(1..)) {
                return;
            }
        }

        finish_stream(&self.socket);
    }
}

/// A connection whose container has finished its stream and is gone, while the remote peer is still reading.
pub(crate) struct Draining {
    pub(crate) tuple: FlowTuple,
    pub(crate) remainder: Remainder,
    written_at: Instant,
}

/// Continues to write the stream of a removed container's connection, if the container has finished it.
pub(crate) fn drain(gateway: &mut Gateway, connection: &mut ProxiedConnection) {
    if connection.held.is_empty() || gateway.proxy.held.get(DRAINING_PORT) >= HELD_BYTES_MAX {
        return;
    }
    let Some(remainder) = connection.take_remainder() else { return };
    let Ok(local) = remainder.socket.local_addr() else { return };
    let Ok(peer) = remainder.socket.peer_addr() else { return };

    let now = Instant::now();
    let bytes = remainder.data.len();
    let tuple =
        FlowTuple { port: DRAINING_PORT, protocol: PROTOCOL_TCP, container: local, remote: Some(peer) };
    if let Ok(key) = gateway.add(Flow::Draining(Box::new(Draining { tuple, remainder, written_at: now }))) {
        gateway.proxy.held.add(DRAINING_PORT, bytes);
        gateway.io.scheduler.wake_at(key, now + CLOSING_MIN);
    }
}

impl Draining {
    pub fn unregister(&self, proxy: &mut TcpProxy) {
        proxy.held.subtract(DRAINING_PORT, self.remainder.data.len());
    }

    pub fn serve(&mut self, key: FlowKey, events: EpollFlags, io: &mut Io, now: Instant) -> After {
        // Nobody can read new data from the peer. Closing a socket with unread data resets the connection.
        if events.contains(EpollFlags::EPOLLIN)
            && tcp::queued(&self.remainder.socket).is_ok_and(|bytes| bytes > 0)
        {
            return After::End;
        }

        let Ok(bytes) = self.remainder.write() else { return After::End };
        io.cost += Cost::written(bytes);
        if bytes > 0 {
            self.written_at = now;
        }

        let expires_at = self.written_at + CLOSING_MIN;
        if self.remainder.unwritten().is_empty() || expires_at <= now {
            return After::End;
        }
        io.scheduler.wake_at(key, expires_at);
        After::Keep
    }
}
