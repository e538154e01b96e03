//! The reasons for which the connection to a guest ends.

use std::io;

use nix::errno::Errno;
use vswitch_datapath::vhost_user::SessionError;
use vswitch_proto::wire::vhost_user::MessageError;
use vswitch_sys::vhost::{MapError, RingError};

/// The reason why a connection was closed or could not be made. Users see its message.
#[derive(Debug, thiserror::Error)]
pub enum CloseReason {
    #[error("the guest closed the connection")]
    HungUp,
    #[error("the link was taken down")]
    LinkDown,
    #[error("the port was removed")]
    Removed,
    #[error("cannot connect to the guest: {0}")]
    Connect(io::Error),
    #[error("the path is not a socket, or the socket does not belong to the VM's owner")]
    ForeignSocket,
    #[error("the connection failed: {0}")]
    Io(io::Error),
    #[error(transparent)]
    Message(#[from] MessageError),
    #[error(transparent)]
    Session(#[from] SessionError),
    #[error(transparent)]
    Memory(#[from] MapError),
    #[error(transparent)]
    Ring(#[from] RingError),
    #[error("a descriptor for notifications is not an eventfd")]
    NotEventFd,
    #[error("the eventfd for interrupts blocks")]
    Blocked,
    #[error("the guest does not read the replies to its vhost-user requests")]
    UnreadReplies,
    #[error("the stream announces a frame of {0} bytes; a vhost-user socket may have been intended")]
    FrameLength(u32),
    #[error("the guest sent file descriptors through a stream; a vhost-user socket may have been intended")]
    StreamDescriptors,
}

impl CloseReason {
    /// Whether the guest sent invalid input.
    pub(super) fn is_violation(&self) -> bool {
        use CloseReason::{Connect, ForeignSocket, HungUp, Io, LinkDown, Removed};
        !matches!(self, HungUp | LinkDown | Removed | Connect(_) | ForeignSocket | Io(_))
    }
}

impl From<Errno> for CloseReason {
    fn from(errno: Errno) -> CloseReason {
        io::Error::from(errno).into()
    }
}

impl From<io::Error> for CloseReason {
    fn from(error: io::Error) -> CloseReason {
        match error.kind() {
            io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset => CloseReason::HungUp,
            _ => CloseReason::Io(error),
        }
    }
}
