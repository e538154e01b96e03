//! The buffer for datagrams received from host sockets.

use std::io;

use vswitch_sys::udp::{self, RECEIVED_MAX, Received};

use crate::datagram_socket::DatagramSocket;

/// Size of a slot. It fits the largest datagram, or several datagrams coalesced by GRO.
const SLOT_BYTES: usize = 1 << 16;

/// Maximum payload of a GSO frame that carries several datagrams. The limit suits both IPv4 and IPv6.
const RUN_BYTES_MAX: usize = 65_000;

/// The messages returned by one receive call on a socket.
pub(crate) struct ReceiveBuffer {
    buffer: Box<[u8]>,
    received: [Received; RECEIVED_MAX],
    count: usize,
}

impl ReceiveBuffer {
    pub fn new() -> ReceiveBuffer {
        let buffer = vec![0; RECEIVED_MAX * SLOT_BYTES].into();
        ReceiveBuffer { buffer, received: [Received::NOTHING; RECEIVED_MAX], count: 0 }
    }

    /// Receives messages from a socket, replacing the buffer's contents.
    ///
    /// # Errors
    /// `WouldBlock` if no message is waiting. Any other error was caused by an earlier send, and is returned only once.
    pub fn fill(&mut self, socket: &DatagramSocket) -> io::Result<()> {
        self.count = 0;
        self.count = udp::receive(socket, &mut self.buffer, SLOT_BYTES, &mut self.received)?;
        Ok(())
    }

    /// Number of messages.
    pub fn len(&self) -> usize {
        self.count
    }

    /// Whether the last receive call filled the buffer, so more messages may be waiting.
    pub fn is_full(&self) -> bool {
        self.count == RECEIVED_MAX
    }

    /// Returns a message and its payload.
    pub fn message(&self, index: usize) -> (Received, &[u8]) {
        let message = self.received[index];
        (message, &self.buffer[index * SLOT_BYTES..][..message.bytes])
    }

    /// Returns how many messages, starting at `first`, can be written to a container as one GSO frame. They must have the same
    /// addresses and the same length, except that the last may be shorter.
    pub fn run(&self, first: usize) -> usize {
        let begin = self.received[first];
        if begin.segment_bytes.is_some() || begin.bytes == 0 {
            return 1;
        }

        let mut length = 1;
        let mut bytes = begin.bytes;
        for message in &self.received[first + 1..self.count] {
            bytes += message.bytes;
            let is_alike = Received { bytes: begin.bytes, ..*message } == begin;
            if !is_alike || !(1..=begin.bytes).contains(&message.bytes) || bytes > RUN_BYTES_MAX {
                break;
            }

            length += 1;
            if message.bytes < begin.bytes {
                break;
            }
        }

        length
    }
}
