//! The two directions of a stream connection, in the format of QEMU's `-netdev stream`. A stream has no offloads.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use nix::errno::Errno;
use nix::sys::epoll::{Epoll, EpollEvent, EpollFlags};
use nix::sys::socket::{MsgFlags, send};
use vswitch_datapath::budget::Readiness;
use vswitch_datapath::frame::FRAME_BYTES_MAX;
use vswitch_proto::wire::vnet_hdr::{F_NEEDS_CSUM, GSO_NONE, HEADER_BYTES};
use vswitch_sys::vhost;

use super::close_reason::CloseReason;
use super::{Burst, SendError, readable};

const LENGTH_BYTES: usize = 4;

/// Minimum length of an Ethernet frame without its checksum. Emulated NICs may discard shorter frames.
const FRAME_BYTES_MIN: usize = 60;

/// Size of the buffer for each direction. It holds at least two frames of any length.
const BUFFER_BYTES: usize = 256 << 10;

#[derive(Debug)]
pub struct StreamReader {
    socket: Arc<UnixStream>,
    buffer: Box<[u8]>,
    /// The range of `buffer` that has been received but not yet passed on.
    start: usize,
    end: usize,
    /// File descriptors that the guest has sent. Closing one can block, so that is left to the control thread.
    descriptors: Vec<OwnedFd>,
}

impl StreamReader {
    pub fn new(socket: Arc<UnixStream>) -> StreamReader {
        StreamReader {
            socket,
            buffer: vec![0; BUFFER_BYTES].into(),
            start: 0,
            end: 0,
            descriptors: Vec::new(),
        }
    }

    /// Copies complete frames into `burst`, with at most one system call.
    pub fn receive(&mut self, burst: &mut Burst) -> Result<Readiness, CloseReason> {
        if self.next_frame()?.is_none() {
            if self.start > 0 {
                self.buffer.copy_within(self.start..self.end, 0);
                (self.start, self.end) = (0, self.end - self.start);
            }
            match vhost::receive(&*self.socket, &mut self.buffer[self.end..], &mut self.descriptors) {
                Ok(0) => return Err(CloseReason::HungUp),
                Ok(_) if !self.descriptors.is_empty() => return Err(CloseReason::StreamDescriptors),
                Ok(bytes) => self.end += bytes,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(Readiness::Drained),
                Err(error) => return Err(error.into()),
            }
        }

        while burst.slot().is_some()
            && let Some(frame) = self.next_frame()?
        {
            burst.push_plain(frame);
            self.start += LENGTH_BYTES + frame.len();
        }
        Ok(Readiness::Ready)
    }

    /// Returns the first frame in the buffer, if it is complete.
    fn next_frame(&self) -> Result<Option<&[u8]>, CloseReason> {
        let Some((length, rest)) = self.buffer[self.start..self.end].split_first_chunk() else {
            return Ok(None);
        };
        match u32::from_be_bytes(*length) {
            bytes if bytes as usize > FRAME_BYTES_MAX => Err(CloseReason::FrameLength(bytes)),
            bytes => Ok(rest.get(..bytes as usize)),
        }
    }
}

#[derive(Debug)]
pub struct StreamWriter {
    socket: Arc<UnixStream>,
    /// The bytes that the socket has not accepted yet. A frame is queued either completely or not at all.
    queue: VecDeque<u8>,
    /// Whether the socket was full, so that the port's worker waits for it to become writable.
    is_blocked: bool,
}

impl StreamWriter {
    pub fn new(socket: Arc<UnixStream>) -> StreamWriter {
        StreamWriter { socket, queue: VecDeque::with_capacity(BUFFER_BYTES), is_blocked: false }
    }

    /// Queues a frame, which consists of `start` and `rest`.
    pub fn send(
        &mut self,
        header: &[u8; HEADER_BYTES],
        start: &[u8],
        rest: &[IoSlice<'_>],
        epoll: &Epoll,
    ) -> Result<Result<(), SendError>, CloseReason> {
        if header[0] & F_NEEDS_CSUM != 0 || header[1] != GSO_NONE {
            return Ok(Err(SendError::Offload));
        }

        let bytes = FRAME_BYTES_MIN.max(start.len() + rest.iter().map(|piece| piece.len()).sum::<usize>());
        if self.queue.len() > BUFFER_BYTES / 2 && !self.is_blocked {
            self.flush(epoll)?;
        }
        let end = self.queue.len() + LENGTH_BYTES + bytes;
        if end > BUFFER_BYTES {
            return Ok(Err(SendError::Full));
        }

        self.queue.extend(&(bytes as u32).to_be_bytes());
        self.queue.extend(start);
        rest.iter().for_each(|piece| self.queue.extend(&**piece));
        self.queue.resize(end, 0);
        Ok(Ok(()))
    }

    /// Writes as much of the queue as the socket accepts. If bytes remain, `epoll` reports when the socket has room again.
    pub fn flush(&mut self, epoll: &Epoll) -> Result<(), CloseReason> {
        let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL;
        while !self.queue.is_empty() {
            match send(self.socket.as_raw_fd(), self.queue.as_slices().0, flags) {
                Ok(bytes) => drop(self.queue.drain(..bytes)),
                Err(Errno::EAGAIN) => break,
                Err(errno) => return Err(errno.into()),
            }
        }

        let is_blocked = !self.queue.is_empty();
        if std::mem::replace(&mut self.is_blocked, is_blocked) != is_blocked {
            let mut events = readable().events();
            events.set(EpollFlags::EPOLLOUT, is_blocked);
            epoll.modify(&*self.socket, &mut EpollEvent::new(events, 0))?;
        }
        Ok(())
    }
}
