//! Passes descriptors to the next process of a service, through systemd's file descriptor store (systemd.service(5)).
//!
//! The descriptors are sent into a Unix socket pair, and systemd stores only the reading end. They stay open until they are received
//! or systemd closes that socket.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::{UnixDatagram, UnixStream};
use std::time::Duration;

use rustix::io::Errno;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};

use crate::process::send_message;
use crate::{limits, listeners};

/// Name of the socket in the store. The units in `packaging` use it too.
pub(crate) const NAME: &str = "handover";

/// Maximum number of descriptors in one message (`SCM_MAX_FD` in include/net/scm.h).
const BATCH_MAX: usize = 253;

/// Maximum time to wait for room in the service manager's socket.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns whether a service manager listens to this process. It may still have no store for it.
pub fn is_available() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some()
}

/// Stores duplicates of these descriptors. A service manager without a store closes them.
pub fn store(descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
    // Without FDPOLL=0, systemd would discard the socket, because its peer is closed.
    notify(&format!("FDSTORE=1\nFDNAME={NAME}\nFDPOLL=0\n"), Some(&pack(descriptors)?))
}

/// Returns the descriptors that the previous process stored, in order and close-on-exec, and empties the store. This raises the
/// limit on open descriptors, unless nothing was stored.
pub fn take() -> io::Result<Vec<OwnedFd>> {
    let Some(socket) = listeners::passed(|name| name == NAME)?.pop() else { return Ok(Vec::new()) };
    limits::raise_descriptors(None);

    let descriptors = unpack(&socket);
    notify(&format!("FDSTOREREMOVE=1\nFDNAME={NAME}\n"), None)?;
    descriptors
}

/// Sends a message to the service manager (sd_notify(3)).
fn notify(message: &str, descriptor: Option<&OwnedFd>) -> io::Result<()> {
    let Some(path) = std::env::var_os("NOTIFY_SOCKET") else { return Ok(()) };
    let socket = UnixDatagram::unbound()?;
    socket.set_write_timeout(Some(NOTIFY_TIMEOUT))?;
    socket.connect(path)?;
    send_message(&socket, message.as_bytes(), descriptor)
}

/// Returns a socket from which the descriptors can be received. Each batch is attached to one byte.
pub fn pack(descriptors: &[BorrowedFd<'_>]) -> io::Result<OwnedFd> {
    let (reader, writer) = UnixStream::pair()?;
    for batch in descriptors.chunks(BATCH_MAX) {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(BATCH_MAX))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(batch));
        sendmsg(&writer, &[IoSlice::new(&[0])], &mut control, SendFlags::DONTWAIT)?;
    }
    Ok(reader.into())
}

/// Receives all descriptors from a socket. The socket is emptied even if some do not fit, because it would keep the rest open.
fn unpack(socket: &OwnedFd) -> io::Result<Vec<OwnedFd>> {
    let mut descriptors = Vec::new();
    let mut is_truncated = false;
    loop {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(BATCH_MAX))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let flags = RecvFlags::CMSG_CLOEXEC | RecvFlags::DONTWAIT;
        let received = match recvmsg(socket, &mut [IoSliceMut::new(&mut [0])], &mut control, flags) {
            Err(Errno::AGAIN) => break,
            received => received?,
        };
        if received.bytes == 0 {
            break;
        }

        is_truncated |= received.flags.contains(ReturnFlags::CTRUNC);
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(batch) = message {
                descriptors.extend(batch);
            }
        }
    }

    if is_truncated {
        return Err(io::Error::other(
            "the limit on open files or a security policy does not allow all of them",
        ));
    }
    Ok(descriptors)
}
