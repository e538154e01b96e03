//! The data from a remote peer that the container has not acknowledged yet.
//!
//! The data normally stays in the host socket's receive queue. That queue is too small for a long path to the container, because
//! the kernel sizes it for the path to the remote peer. The front of the queue is then moved into memory.

use std::collections::VecDeque;
use std::io::{self, Read};
use std::net::TcpStream;
use std::ops::Range;

use vswitch_sys::tcp;

/// Maximum number of unacknowledged bytes in the socket, on kernels without a peek offset. Those kernels copy all of these bytes
/// again on every read.
const IN_SOCKET_BYTES_MAX: usize = 128 << 10;

/// Size of a chunk of memory. Nothing is moved while less data is in flight, so short requests need no memory.
const CHUNK_BYTES: usize = 16 << 10;

/// The queue consists of the data in memory, followed by the data in the socket.
pub(super) struct ReceiveQueue {
    chunks: VecDeque<Box<[u8]>>,
    /// Position of the data in the concatenated chunks.
    in_memory: Range<usize>,
    /// Whether the kernel supports peeking at an offset into the socket's receive queue ([`tcp::can_peek_from`]).
    can_peek_from: bool,
    /// The socket's current peek offset. `None` if no offset has been set, in which case every peek starts at 0.
    peeks_from: Option<usize>,
}

impl ReceiveQueue {
    pub(super) fn new(can_peek_from: bool) -> ReceiveQueue {
        ReceiveQueue { chunks: VecDeque::new(), in_memory: 0..0, can_peek_from, peeks_from: None }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.chunks.len() * CHUNK_BYTES
    }

    /// Returns the offset of the socket's first byte in the queue.
    fn socket_offset(&self) -> usize {
        self.in_memory.len()
    }

    /// Returns how many bytes may be unacknowledged.
    pub(super) fn outstanding_max(&self) -> u32 {
        if self.can_peek_from { u32::MAX } else { (self.socket_offset() + IN_SOCKET_BYTES_MAX) as u32 }
    }

    pub(super) fn len(&self, socket: &TcpStream) -> usize {
        self.socket_offset() + tcp::queued(socket).unwrap_or(0)
    }

    /// Copies data at `offset` without removing it. `scratch` receives unwanted bytes on kernels without a peek offset.
    pub(super) fn peek(
        &mut self,
        socket: &TcpStream,
        offset: usize,
        buffer: &mut [u8],
        scratch: &mut [u8],
    ) -> io::Result<usize> {
        let Some(offset) = offset.checked_sub(self.socket_offset()) else {
            let start = self.in_memory.start + offset;
            let mut copied = 0;
            let bytes = buffer.len().min(self.in_memory.end - start);
            while copied < bytes {
                let mut chunk =
                    &self.chunks[(start + copied) / CHUNK_BYTES][(start + copied) % CHUNK_BYTES..];
                copied += chunk.read(&mut buffer[copied..bytes])?;
            }
            return Ok(copied);
        };

        if offset > 0 && !self.can_peek_from {
            return tcp::peek_behind(socket, offset, buffer, scratch);
        }

        if self.peeks_from.unwrap_or(0) != offset {
            tcp::peek_from(socket, offset as u32)?;
            self.peeks_from = Some(offset);
        }

        let copied = socket.peek(buffer)?;
        self.peeks_from = self.peeks_from.map(|at| at + copied);
        Ok(copied)
    }

    /// Moves the data before the offset `end` into memory, and returns the number of bytes allocated, at most `bytes_max`. That data
    /// must have been peeked. All of it is moved, because a few remaining bytes can pin a large buffer and close the socket's window.
    pub(super) fn move_to_memory(&mut self, mut socket: &TcpStream, end: usize, bytes_max: usize) -> usize {
        let before = self.memory_bytes();
        while end >= CHUNK_BYTES && self.socket_offset() < end {
            let at = self.in_memory.end;
            if at == self.memory_bytes() {
                if at - before + CHUNK_BYTES > bytes_max {
                    break;
                }
                self.chunks.push_back(vec![0; CHUNK_BYTES].into());
            }

            let bytes = (end - self.socket_offset()).min(CHUNK_BYTES - at % CHUNK_BYTES);
            // The data is queued, so the read cannot fail.
            let Ok(moved @ 1..) =
                socket.read(&mut self.chunks[at / CHUNK_BYTES][at % CHUNK_BYTES..][..bytes])
            else {
                break;
            };

            self.in_memory.end += moved;
            self.peeks_from = self.peeks_from.map(|at| at.saturating_sub(moved));
        }

        self.memory_bytes() - before
    }

    /// Removes data that was peeked from the front of the queue, and returns the number of bytes of memory that this frees.
    pub(super) fn discard(&mut self, socket: &TcpStream, bytes: usize) -> usize {
        let before = self.memory_bytes();
        let in_memory = bytes.min(self.socket_offset());
        let start = self.in_memory.start + in_memory;
        let end = self.in_memory.end;
        if start == end {
            (self.chunks, self.in_memory) = (VecDeque::new(), 0..0);
        } else {
            self.chunks.drain(..start / CHUNK_BYTES);
            self.in_memory = start % CHUNK_BYTES..end - start + start % CHUNK_BYTES;
        }

        let mut left = bytes - in_memory;
        self.peeks_from = self.peeks_from.map(|at| at.saturating_sub(left));
        // Loop because each call stops at urgent data.
        while left > 0
            && let Ok(removed @ 1..) = tcp::discard(socket, left)
        {
            left -= removed;
        }

        before - self.memory_bytes()
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::{Ipv4Addr, TcpListener};
    use std::thread;

    use super::*;

    #[test]
    fn data_reads_the_same_from_memory_and_from_the_socket() {
        let data: Vec<u8> = (0..2_000_000u32).map(|at| (at % 251) as u8).collect();
        for can_peek_from in [false, tcp::can_peek_from()[0]] {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
            let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let socket = listener.accept().unwrap().0;
            socket.set_nonblocking(true).unwrap();
            let sent = data.clone();
            let sender = thread::spawn(move || client.write_all(&sent).unwrap());
            let mut queue = ReceiveQueue::new(can_peek_from);
            let (mut buffer, mut scratch) = ([0; 7000], [0; 4096]);
            let (mut base, mut end, mut memory) = (0, 0, 0);
            while end < data.len() {
                // Read new data, and then old data, as for a retransmission.
                for at in [end, base + (end - base) / 3] {
                    let copied = queue.peek(&socket, at - base, &mut buffer, &mut scratch).unwrap_or(0);
                    assert!(buffer[..copied] == data[at..at + copied], "at {at}");
                    end = end.max(at + copied);
                }
                memory += queue.move_to_memory(&socket, end - base, usize::MAX);
                if end - base > 500_000 {
                    memory -= queue.discard(&socket, 123_456);
                    base += 123_456;
                }
            }
            assert_eq!((queue.len(&socket), queue.memory_bytes()), (end - base, memory));
            assert_eq!((queue.discard(&socket, end - base), queue.len(&socket)), (memory, 0));
            sender.join().unwrap();
        }
    }
}
