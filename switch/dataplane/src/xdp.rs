//! The device of a wire's parent interface that uses AF_XDP.
//!
//! The device has a socket for each receive queue of the interface, and sends through the first. As with a [virtual
//! machine](crate::vm), one worker polls the device while frames arrive, and any thread may queue frames and then flush them.

use std::io::{self, IoSlice};
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::thread;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::epoll::{Epoll, EpollCreateFlags};
use nix::sys::eventfd::{EfdFlags, EventFd};
use vswitch_datapath::budget::Readiness;
use vswitch_fastpath::xdp::{QUEUES_MAX, Redirect};
use vswitch_proto::wire::ethernet;
use vswitch_proto::wire::vnet_hdr::{F_NEEDS_CSUM, GSO_NONE, HEADER_BYTES};
use vswitch_sys::ethtool;
use vswitch_sys::ring::SharedFd;
use vswitch_sys::xdp::{FRAME_BYTES_MAX, XdpSocket};

use crate::vm::{Burst, readable, wake};

/// Number of bytes by which a frame may exceed the MTU: its Ethernet header and two VLAN tags.
const OVERHEAD_BYTES: usize = ethernet::HEADER_BYTES + 8;

const MTU_MAX: usize = FRAME_BYTES_MAX - OVERHEAD_BYTES;

/// Locked memory for each receive queue, and once more for sending, in MiB.
const QUEUE_MEBIBYTES: u32 = 4;

/// How often, and at what interval, a queue is tried while the kernel is still releasing a previous socket and its memory.
const BIND_ATTEMPTS: usize = 100;
const BIND_INTERVAL: Duration = Duration::from_millis(20);

/// The properties of an interface that its device depends on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct XdpLink {
    name: String,
    index: u32,
    mtu: usize,
    queues: u32,
}

/// The reason why an interface cannot use AF_XDP.
#[derive(Debug, Clone, thiserror::Error)]
pub enum XdpError {
    #[error(
        "AF_XDP supports an MTU of at most {MTU_MAX}, but {name} has {mtu}; lower its MTU, or omit vswitch.af-xdp"
    )]
    Mtu { name: String, mtu: usize },
    #[error(
        "AF_XDP supports at most {QUEUES_MAX} receive queues, but {name} has {queues}; reduce them with `ethtool -L {name} combined {QUEUES_MAX}`"
    )]
    Queues { name: String, queues: u32 },
    #[error(
        "the driver of {0} does not support XDP, or not with its current MTU or with LRO; change these, or omit vswitch.af-xdp"
    )]
    Driver(String),
    #[error(
        "{0} already has an XDP program or an AF_XDP socket; stop the program that uses it, or omit vswitch.af-xdp"
    )]
    InUse(String),
    #[error("{0} always removes VLAN tags, which AF_XDP would lose; omit vswitch.af-xdp")]
    StripsTags(String),
    #[error(
        "AF_XDP needs {mebibytes} MiB of locked memory on {name}, which exceeds vswitchd's memlock limit; raise the limit, give \
         vswitchd CAP_IPC_LOCK, or omit vswitch.af-xdp"
    )]
    LockedMemory { name: String, mebibytes: u32 },
    #[error("cannot use AF_XDP on {name}: {reason}; omit vswitch.af-xdp")]
    Failed { name: String, reason: String },
}

impl XdpLink {
    /// Checks an interface in the calling thread's network namespace, without changing it.
    pub fn new(name: &str, index: u32, mtu: u32) -> Result<XdpLink, XdpError> {
        let queues = ethtool::receive_queues(name).map_err(|error| failed(name, error))?;
        let name = name.to_owned();
        let mtu = mtu as usize;
        if mtu > MTU_MAX {
            return Err(XdpError::Mtu { name, mtu });
        }
        if queues > QUEUES_MAX {
            return Err(XdpError::Queues { name, queues });
        }
        Ok(XdpLink { name, index, mtu, queues })
    }

    /// Tries to open all sockets, because neither drivers nor the kernel announce all limits. This may reset the link, but leaves
    /// the interface's settings as they were.
    pub fn probe(&self) -> Result<(), XdpError> {
        let _redirect = self.attach()?;
        self.bind_all()?;
        let was_on = self.keep_tags()?;
        ethtool::set_vlan_stripping(&self.name, was_on).map(drop).map_err(|error| failed(&self.name, error))
    }

    /// Turns off VLAN stripping, and returns whether it was on.
    fn keep_tags(&self) -> Result<bool, XdpError> {
        ethtool::set_vlan_stripping(&self.name, false).map_err(|_| XdpError::StripsTags(self.name.clone()))
    }

    fn attach(&self) -> Result<Redirect, XdpError> {
        Redirect::attach(self.index).map_err(|error| match error.raw_os_error() {
            Some(libc::EOPNOTSUPP | libc::EINVAL | libc::ERANGE) => XdpError::Driver(self.name.clone()),
            Some(libc::EBUSY | libc::EEXIST) => XdpError::InUse(self.name.clone()),
            _ => failed(&self.name, error),
        })
    }

    fn bind_all(&self) -> Result<Vec<XdpSocket>, XdpError> {
        (0..self.queues).map(|queue| self.bind(queue)).collect()
    }

    fn bind(&self, queue: u32) -> Result<XdpSocket, XdpError> {
        let bind = || {
            XdpSocket::bind(self.index, queue, queue == 0).map_err(|error| {
                let name = self.name.clone();
                match error.raw_os_error() {
                    Some(libc::EBUSY) => XdpError::InUse(name),
                    Some(libc::ENOBUFS) => {
                        XdpError::LockedMemory { name, mebibytes: (self.queues + 1) * QUEUE_MEBIBYTES }
                    }
                    _ => failed(&name, error),
                }
            })
        };
        for _ in 1..BIND_ATTEMPTS {
            match bind() {
                Err(XdpError::InUse(_) | XdpError::LockedMemory { .. }) => thread::sleep(BIND_INTERVAL),
                bound => return bound,
            }
        }
        bind()
    }
}

fn failed(name: &str, error: impl Into<io::Error>) -> XdpError {
    XdpError::Failed { name: name.into(), reason: error.into().to_string() }
}

/// The AF_XDP sockets of an interface. They receive all of its frames until the device is dropped.
#[derive(Debug)]
pub struct XdpDevice {
    link: XdpLink,
    _redirect: Redirect,
    sockets: Vec<XdpSocket>,
    /// An epoll descriptor that contains the sockets and `wake_worker`.
    descriptor: SharedFd,
    wake_worker: EventFd,
    /// Whether frames are queued, and a thread is going to flush them.
    is_flush_due: AtomicBool,
    /// Number of bursts so far. Each burst begins with another socket, so that a busy queue cannot starve the others.
    bursts: AtomicUsize,
}

impl XdpDevice {
    /// Takes over an interface. Its VLAN stripping is turned off, and stays off.
    pub fn open(link: &XdpLink) -> Result<XdpDevice, XdpError> {
        link.keep_tags()?;
        let redirect = link.attach()?;
        let sockets = link.bind_all()?;

        let finish = || -> io::Result<XdpDevice> {
            let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
            let wake_worker = EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?;
            epoll.add(&wake_worker, readable())?;
            for (queue, socket) in (0..).zip(&sockets) {
                epoll.add(socket, readable())?;
                redirect.set_socket(queue, socket)?;
            }

            Ok(XdpDevice {
                link: link.clone(),
                _redirect: redirect,
                sockets,
                descriptor: Arc::new(epoll.0),
                wake_worker,
                is_flush_due: false.into(),
                bursts: 0.into(),
            })
        };
        finish().map_err(|error| failed(&link.name, error))
    }

    /// Returns whether the device still serves an interface with these properties. If not, it must be replaced.
    pub(crate) fn serves(&self, link: &XdpLink) -> bool {
        self.link == *link && !self.sockets[0].was_unbound()
    }

    /// Returns the descriptor that becomes readable when the port's worker must call `receive` and `flush`.
    pub(crate) fn descriptor(&self) -> &SharedFd {
        &self.descriptor
    }

    /// Makes the port's worker flush the device.
    pub(crate) fn wake_worker(&self) {
        self.is_flush_due.store(true, SeqCst);
        wake(&self.wake_worker);
    }

    /// Replaces the contents of `burst` with received frames. Returns [`Readiness::Drained`] if there are none.
    pub(crate) fn receive(&self, burst: &mut Burst) -> Readiness {
        burst.clear();
        let (later, first) = self.sockets.split_at(self.bursts.fetch_add(1, Relaxed) % self.sockets.len());
        for socket in first.iter().chain(later) {
            if burst.slot().is_none() {
                break;
            }
            socket.receive(|frame| {
                burst.push_plain(frame);
                burst.slot().is_some()
            });
        }
        Readiness::Drained.or_ready_if(burst.frames().len() > 0)
    }

    /// Queues a frame, and returns the length of its `pieces`. The first piece must begin with the whole virtio-net header.
    pub(crate) fn send(&self, pieces: &[IoSlice<'_>]) -> Result<usize, Errno> {
        let (first, rest) = pieces.split_first().expect("a frame has a header");
        let (header, start) = first.split_at(HEADER_BYTES);
        if header[0] & F_NEEDS_CSUM != 0 || header[1] != GSO_NONE {
            return Err(Errno::EOPNOTSUPP);
        }

        let bytes = start.len() + rest.iter().map(|piece| piece.len()).sum::<usize>();
        // The kernel passes frames of any length to the driver.
        if !(ethernet::HEADER_BYTES..=self.link.mtu + OVERHEAD_BYTES).contains(&bytes) {
            return Err(Errno::EMSGSIZE);
        }

        let sent = self.sockets[0].send(start, rest);
        // The buffers may be full of frames that were queued while the interface was down. Only a flush frees them.
        if sent == Err(Errno::EAGAIN) && self.claim_flush() {
            wake(&self.wake_worker);
        }
        sent.map(|()| HEADER_BYTES + bytes)
    }

    /// Returns true if the caller, which has queued a frame, must flush the device. Otherwise a flush is already due.
    pub(crate) fn claim_flush(&self) -> bool {
        !self.is_flush_due.swap(true, SeqCst)
    }

    /// Sends the queued frames. If the interface is busy, the port's worker tries again in its next round.
    pub(crate) fn flush(&self) {
        if self.is_flush_due.swap(false, SeqCst) && !self.sockets[0].flush() {
            self.wake_worker();
        }
    }
}
