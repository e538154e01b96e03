//! The service manager's side of systemd's file descriptor store, for machines that do not run systemd.
//!
//! It keeps the daemon's real descriptors between two processes. The suite `systemd::handover` tests the units with systemd itself.

use std::fs::{self, Permissions};
use std::io::IoSliceMut;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;

use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};

use crate::Host;

/// Path of the socket for the daemon's notifications (sd_notify(3)).
const SOCKET: &str = "/tmp/notify.sock";

pub struct DescriptorStore {
    socket: UnixDatagram,
    /// The descriptor that the last daemon has stored.
    pub stored: Option<OwnedFd>,
}

impl DescriptorStore {
    pub fn new(host: &Host) -> DescriptorStore {
        let path = host.path(SOCKET);
        let socket = UnixDatagram::bind(&path).expect("the path is unused");
        fs::set_permissions(path, Permissions::from_mode(0o666)).expect("the socket exists");
        DescriptorStore { socket, stored: None }
    }

    /// Returns the environment variables of a daemon that uses the store, each as `NAME=VALUE`.
    pub fn environment() -> [String; 2] {
        [format!("NOTIFY_SOCKET={SOCKET}"), "LISTEN_FDNAMES=handover".into()]
    }

    /// Reads the notifications of a daemon that has exited, and keeps the descriptor that one of them may carry.
    pub fn collect(&mut self) {
        loop {
            let mut text = [0; 256];
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
            let mut control = RecvAncillaryBuffer::new(&mut space);
            let flags = RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC;
            if recvmsg(&self.socket, &mut [IoSliceMut::new(&mut text)], &mut control, flags).is_err() {
                return;
            }

            if let Some(RecvAncillaryMessage::ScmRights(mut descriptors)) = control.drain().next() {
                self.stored = descriptors.next();
            }
        }
    }
}
