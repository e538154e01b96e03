//! Both directions of a virtual machine's stream socket, on a real pair of sockets.
//!
//! The input is a script. Each step begins with a byte whose value modulo 8 selects its kind. The rest of that byte is a count. Each
//! length has two bytes, little-endian, and is multiplied by the count plus 1 where the table says *scaled*.
//!
//! | | step | arguments |
//! | --- | --- | --- |
//! | 0 | the guest queues arbitrary bytes | length, that many bytes or the rest |
//! | 1 | the guest queues the count plus 1 frames | length, a byte whose value modulo 32 is added to it |
//! | 2 | the guest writes a part of its queue | scaled length |
//! | 3 | the switch receives a burst | |
//! | 4 | the switch sends the count plus 1 frames | length, length of the first piece, the header's flags and GSO type |
//! | 5 | the switch flushes | |
//! | 6 | the guest reads | scaled length |
//! | 7 | the guest writes a byte with a file descriptor, if the count is 31 | |

use std::io::{ErrorKind, IoSlice, Read, Write};
use std::net::Shutdown;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags};
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use vswitch_datapath::budget::Readiness;
use vswitch_datapath::frame::FRAME_BYTES_MAX;
use vswitch_dataplane::vm::{Burst, CloseReason, SendError, StreamReader, StreamWriter};
use vswitch_proto::wire::vnet_hdr::HEADER_BYTES;

use super::script::{Script, pattern};

/// Maximum number of bytes that the switch queues for a guest.
const QUEUE_BYTES_MAX: usize = 256 << 10;

/// Number of bytes in one direction after which a script adds no further frames. It is enough to fill the socket and the buffer.
const TRAFFIC_BYTES_MAX: usize = 640 << 10;

const STEPS_MAX: usize = 64;

/// Runs a script. Each side must get exactly the other side's frames, however the stream is divided, and the switch's queue must stay
/// within its limit.
pub fn stream_socket(data: &[u8]) {
    let (guest, switch) = UnixStream::pair().expect("a pair of sockets");
    guest.set_nonblocking(true).expect("it is a socket");
    let switch = Arc::new(switch);
    let mut inbound = FromGuest::new(&guest, Arc::clone(&switch));
    let mut outbound = ToGuest::new(&guest, switch);

    let mut script = Script(data);
    for _ in 0..STEPS_MAX {
        if step(&mut script, &mut inbound, &mut outbound).is_none() {
            break;
        }
    }

    outbound.finish();
    inbound.finish();
}

fn step(script: &mut Script<'_>, inbound: &mut FromGuest<'_>, outbound: &mut ToGuest<'_>) -> Option<()> {
    let first = script.byte()?;
    let times = 1 + usize::from(first / 8);
    match first % 8 {
        0 => {
            let length = script.u16()?.into();
            inbound.stream.extend_from_slice(script.bytes(length));
        }
        1 => {
            let length = usize::from(script.u16()?) + usize::from(script.byte()? % 32);
            (0..times).for_each(|_| inbound.queue_frame(length));
        }
        2 => inbound.write(usize::from(script.u16()?) * times),
        3 => _ = inbound.receive(),
        4 => {
            let length = script.u16()?.into();
            let start_bytes = script.u16()?.into();
            let mut header = [0; HEADER_BYTES];
            header[..2].copy_from_slice(&script.u16()?.to_le_bytes());
            (0..times).for_each(|_| outbound.send(&header, length, start_bytes));
        }
        5 => outbound.flush(),
        6 => outbound.read(usize::from(script.u16()?) * times),
        _ if times == 32 => inbound.write_descriptor(),
        _ => {}
    }
    Some(())
}

fn append_frame(stream: &mut Vec<u8>, frame: &[u8]) {
    stream.extend_from_slice(&(frame.len() as u32).to_be_bytes());
    stream.extend_from_slice(frame);
}

struct FromGuest<'a> {
    guest: &'a UnixStream,
    reader: StreamReader,
    burst: Burst,
    /// All bytes that the guest has queued.
    stream: Vec<u8>,
    /// Number of those bytes that the socket has accepted.
    written: usize,
    /// Number of those bytes that the switch has received as frames.
    received: usize,
    has_sent_descriptor: bool,
    has_hung_up: bool,
    is_closed: bool,
}

impl<'a> FromGuest<'a> {
    fn new(guest: &'a UnixStream, switch: Arc<UnixStream>) -> FromGuest<'a> {
        FromGuest {
            guest,
            reader: StreamReader::new(switch),
            burst: Burst::default(),
            stream: Vec::new(),
            written: 0,
            received: 0,
            has_sent_descriptor: false,
            has_hung_up: false,
            is_closed: false,
        }
    }

    fn queue_frame(&mut self, length: usize) {
        if self.stream.len() < TRAFFIC_BYTES_MAX {
            let frame = pattern(self.stream.len(), length);
            append_frame(&mut self.stream, &frame);
        }
    }

    fn write(&mut self, bytes_max: usize) {
        let unwritten = &self.stream[self.written..];
        match self.guest.write(&unwritten[..unwritten.len().min(bytes_max)]) {
            Ok(bytes) => self.written += bytes,
            Err(error) => assert_eq!(error.kind(), ErrorKind::WouldBlock),
        }
    }

    fn write_descriptor(&mut self) {
        let null = std::fs::File::open("/dev/null").expect("it exists");
        let rights = [ControlMessage::ScmRights(&[null.as_raw_fd()])];
        let sent =
            sendmsg::<()>(self.guest.as_raw_fd(), &[IoSlice::new(&[0])], &rights, MsgFlags::empty(), None);
        self.has_sent_descriptor |= sent.is_ok();
    }

    /// Returns the length that the guest has announced for the next frame.
    fn next_length(&self) -> Option<usize> {
        let length = self.stream[self.received..self.written].first_chunk()?;
        Some(u32::from_be_bytes(*length) as usize)
    }

    /// Receives one burst and compares it with the stream. Returns whether the reader has more work.
    fn receive(&mut self) -> bool {
        if self.is_closed {
            return false;
        }

        self.burst.clear();
        let result = self.reader.receive(&mut self.burst);
        for raw in self.burst.frames() {
            let (header, frame) = raw.split_at(HEADER_BYTES);
            assert_eq!(header, [0; HEADER_BYTES]);
            assert_eq!(Some(frame.len()), self.next_length());
            assert!(frame.len() <= FRAME_BYTES_MAX);
            assert!(self.stream[self.received + 4..self.written].starts_with(frame), "a frame has changed");
            self.received += 4 + frame.len();
        }

        // A worker stops polling a drained reader, so that must not hold back a frame or an error.
        let unreceived = self.written - self.received;
        let is_incomplete =
            self.next_length().is_none_or(|bytes| bytes <= FRAME_BYTES_MAX && unreceived < 4 + bytes);
        let is_drained = is_incomplete && !self.has_sent_descriptor;
        match &result {
            Ok(Readiness::Ready) => {}
            Ok(Readiness::Drained) => assert!(is_drained && !self.has_hung_up),
            Err(CloseReason::HungUp) => assert!(is_drained && self.has_hung_up),
            Err(CloseReason::StreamDescriptors) => assert!(self.has_sent_descriptor),
            Err(CloseReason::FrameLength(bytes)) => {
                assert_eq!(Some(*bytes as usize), self.next_length());
                assert!(*bytes as usize > FRAME_BYTES_MAX);
            }
            Err(other) => panic!("{other}"),
        }
        self.is_closed = result.is_err();
        matches!(result, Ok(Readiness::Ready))
    }

    /// Writes the rest of the queue, hangs up, and receives until the switch closes the connection.
    fn finish(&mut self) {
        while self.written < self.stream.len() && !self.is_closed {
            self.write(usize::MAX);
            self.receive();
        }

        self.guest.shutdown(Shutdown::Write).expect("it is connected");
        self.has_hung_up = true;
        while self.receive() {}
    }
}

struct ToGuest<'a> {
    guest: &'a UnixStream,
    writer: StreamWriter,
    epoll: Epoll,
    /// The encoding of all frames that the writer has accepted.
    stream: Vec<u8>,
    /// Number of those bytes that the guest has read.
    read: usize,
    /// Number of bytes that the writer was asked to send, including those that it refused.
    offered: usize,
}

impl<'a> ToGuest<'a> {
    fn new(guest: &'a UnixStream, switch: Arc<UnixStream>) -> ToGuest<'a> {
        let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC).expect("an epoll descriptor");
        let readable = EpollEvent::new(EpollFlags::EPOLLIN | EpollFlags::EPOLLET, 0);
        epoll.add(&*switch, readable).expect("it is a socket");
        ToGuest { guest, writer: StreamWriter::new(switch), epoll, stream: Vec::new(), read: 0, offered: 0 }
    }

    /// Returns the number of accepted bytes that have not reached the socket.
    fn queued(&self) -> usize {
        let in_socket = rustix::io::ioctl_fionread(self.guest).expect("it is a socket");
        self.stream.len() - self.read - in_socket as usize
    }

    fn send(&mut self, header: &[u8; HEADER_BYTES], length: usize, start_bytes: usize) {
        if self.offered >= 2 * TRAFFIC_BYTES_MAX {
            return;
        }
        self.offered += length.max(1024);

        let mut frame = pattern(self.stream.len(), length);
        let (start, rest) = frame.split_at(start_bytes.min(length));
        let (middle, end) = rest.split_at(rest.len() / 2);
        let sent = self.writer.send(header, start, &[IoSlice::new(middle), IoSlice::new(end)], &self.epoll);

        frame.resize(length.max(60), 0);
        let has_offload = header[0] & 1 != 0 || header[1] != 0;
        assert_eq!(matches!(sent, Ok(Err(SendError::Offload))), has_offload);
        match sent.expect("the guest is connected") {
            Ok(()) => append_frame(&mut self.stream, &frame),
            Err(SendError::Full) => assert!(self.queued() + 4 + frame.len() > QUEUE_BYTES_MAX),
            Err(error) => assert_eq!(error, SendError::Offload),
        }
        assert!(self.queued() <= QUEUE_BYTES_MAX);
    }

    fn flush(&mut self) {
        self.writer.flush(&self.epoll).expect("the guest is connected");
    }

    fn read(&mut self, bytes_max: usize) {
        let mut bytes = vec![0; bytes_max.min(self.stream.len() - self.read + 1)];
        match self.guest.read(&mut bytes) {
            Ok(length) => {
                assert!(self.stream[self.read..].starts_with(&bytes[..length]), "the stream has changed");
                self.read += length;
            }
            Err(error) => assert_eq!(error.kind(), ErrorKind::WouldBlock),
        }
    }

    /// Reads the rest of the stream. Like a worker, it flushes once, and after that only if epoll asks for it.
    fn finish(&mut self) {
        self.flush();
        self.read(usize::MAX);
        while self.read < self.stream.len() {
            let mut events = [EpollEvent::empty()];
            self.epoll.wait(&mut events, 0_u8).expect("it does not wait");
            assert!(events[0].events().contains(EpollFlags::EPOLLOUT), "the queue is stuck");
            self.flush();
            self.read(usize::MAX);
        }
    }
}
