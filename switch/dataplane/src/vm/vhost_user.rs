//! The control side of a vhost-user connection. It reads requests, applies them to a [`Session`], and starts and stops the rings.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex};

use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, send};
use vswitch_datapath::vhost_user::{FROM_GUEST, RingLayout, Session, SessionError, TO_GUEST};
use vswitch_proto::wire::vhost_user::{HEADER_BYTES, Header, REGIONS_MAX, Region, Request, RingAddresses};
use vswitch_sys::lock;
use vswitch_sys::vhost::{self, GuestMemory, Layout, Notifier, RingError, SharedRegion, Virtqueue};

use super::close_reason::CloseReason;
use super::ring::Ring;
use super::{Channel, Direction, Shared, State, readable, wake};

/// A connection to a front end. Dropping it stops the rings and unmaps the guest's memory.
pub(super) struct Connection<'a> {
    shared: &'a Shared,
    socket: &'a UnixStream,
    session: Session,
    /// The bytes and descriptors of the request that is being received.
    message: Vec<u8>,
    descriptors: Vec<OwnedFd>,
    memory: Option<Arc<GuestMemory>>,
    /// The eventfd through which the guest announces frames. The switch never waits for receive buffers, so it needs no other.
    kick: Option<Notifier>,
    calls: [Option<Arc<Notifier>>; 2],
}

impl<'a> Connection<'a> {
    pub(super) fn new(shared: &'a Shared, socket: &'a UnixStream) -> Connection<'a> {
        let (session, message, descriptors, memory, kick, calls) = Default::default();
        Connection { shared, socket, session, message, descriptors, memory, kick, calls }
    }

    /// Reads from the socket without blocking, and handles a request if that completes one.
    pub(super) fn read(&mut self) -> Result<(), CloseReason> {
        // Read no further than the end of the request, because descriptors belong to the bytes that they arrive with.
        let start = self.message.len();
        let end = HEADER_BYTES + self.header()?.map_or(0, |header| header.body_bytes);
        self.message.resize(end, 0);
        let bytes = match vhost::receive(self.socket, &mut self.message[start..], &mut self.descriptors) {
            Ok(0) => return Err(CloseReason::HungUp),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => 0,
            received => received?,
        };
        self.message.truncate(start + bytes);

        if self.descriptors.len() > REGIONS_MAX {
            return Err(
                SessionError::Descriptors { expected: REGIONS_MAX, found: self.descriptors.len() }.into()
            );
        }

        match self.header()? {
            Some(header) if self.message.len() == HEADER_BYTES + header.body_bytes => self.handle(header),
            _ => Ok(()),
        }
    }

    fn header(&self) -> Result<Option<Header>, CloseReason> {
        Ok(self.message.first_chunk().map(Header::parse).transpose()?)
    }

    /// Follows the steps that [`Session`] lists.
    fn handle(&mut self, header: Header) -> Result<(), CloseReason> {
        let request = Request::parse(&header, &std::mem::take(&mut self.message)[HEADER_BYTES..])?;
        let descriptors = std::mem::take(&mut self.descriptors);

        let affects_rings = Session::affects_rings(&request);
        if affects_rings {
            self.stop_rings();
        }
        let reply = self.session.handle(&request, descriptors.len())?;
        self.keep(request, descriptors)?;
        if affects_rings {
            self.start_rings()?;
        }

        let Some(body) = reply.or(header.needs_reply.then_some([0; 8])) else { return Ok(()) };
        // The kernel queues a message this short either completely or not at all.
        match send(
            self.socket.as_raw_fd(),
            &header.reply(body),
            MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL,
        ) {
            Err(Errno::EAGAIN) => Err(CloseReason::UnreadReplies),
            sent => Ok(sent.map(drop)?),
        }
    }

    /// Keeps those descriptors of a request that the rings need.
    fn keep(&mut self, request: Request, mut descriptors: Vec<OwnedFd>) -> Result<(), CloseReason> {
        let mut notifier =
            || descriptors.pop().map(|fd| Notifier::new(fd).ok_or(CloseReason::NotEventFd)).transpose();
        match request {
            Request::SetVringKick { ring, .. } if ring as usize == FROM_GUEST => self.set_kick(notifier()?)?,
            Request::SetVringCall { ring, .. } if ring as usize <= FROM_GUEST => {
                self.calls[ring as usize] = notifier()?.map(Arc::new);
            }
            Request::SetMemTable(regions) => {
                let share = |(Region { guest_address, bytes, file_offset, .. }, file)| SharedRegion {
                    file,
                    file_offset,
                    guest_address,
                    bytes,
                };
                self.memory = None;
                self.memory =
                    Some(GuestMemory::map(regions.into_iter().zip(descriptors).map(share).collect())?.into());
            }
            _ => {}
        }
        Ok(())
    }

    fn set_kick(&mut self, kick: Option<Notifier>) -> Result<(), Errno> {
        // Closing the descriptor would not remove it from the epoll set, because the guest's process has the same file open.
        if let Some(old) = self.kick.take() {
            self.shared.epoll.delete(&old)?;
        }
        if let Some(new) = &kick {
            self.shared.epoll.add(new, readable())?;
        }
        self.kick = kick;
        Ok(())
    }

    /// Takes the rings away from the workers.
    fn stop_rings(&mut self) {
        fn take<S>(direction: &Mutex<Direction<S>>) -> Option<Ring> {
            match std::mem::replace(&mut lock(direction).channel, Channel::Closed) {
                Channel::Ring(ring) => Some(ring),
                Channel::Closed | Channel::Stream(_) => None,
            }
        }
        for (index, ring) in
            [(FROM_GUEST, take(&self.shared.from_guest)), (TO_GUEST, take(&self.shared.to_guest))]
        {
            if let Some(ring) = ring {
                self.session.set_position(index, ring.stop());
            }
        }
    }

    /// Gives the workers each ring that is configured to run, and updates the status.
    fn start_rings(&self) -> Result<(), CloseReason> {
        let to_guest = self.ring(TO_GUEST)?;
        let from_guest = self.ring(FROM_GUEST)?;
        let state =
            if to_guest.is_some() && from_guest.is_some() { State::Running } else { State::Connected };

        lock(&self.shared.to_guest).channel = to_guest.map_or(Channel::Closed, Channel::Ring);
        if let Some(ring) = from_guest {
            lock(&self.shared.from_guest).channel = Channel::Ring(ring);
            // The guest may have sent frames while kicks were disabled.
            wake(&self.shared.wake_worker);
        }

        let mut status = lock(&self.shared.status);
        status.state = state;
        status.lacks_shared_memory = self.session.lacks_shared_memory();
        status.has_several_queues = self.session.has_several_queues();
        Ok(())
    }

    fn ring(&self, index: usize) -> Result<Option<Ring>, CloseReason> {
        let Some(RingLayout { size, addresses }) = self.session.layout(index)? else { return Ok(None) };
        let RingAddresses { descriptors, used, available } = addresses;
        let features = self.session.features();
        let layout =
            Layout { size, descriptors, available, used, has_event_index: features.has_event_index() };
        let queue = Virtqueue::new(self.memory.clone().ok_or(RingError::Layout)?, layout)?;
        Ring::start(queue, self.calls[index].clone(), features).map(Some)
    }
}

impl Drop for Connection<'_> {
    fn drop(&mut self) {
        self.stop_rings();
        // Removing a member of the epoll set cannot fail.
        let _ = self.set_kick(None);
    }
}
