//! Passes the sockets of published ports to the next daemon, so that clients wait during a restart (ADR 58).
//!
//! 1. At SIGTERM, the daemon stops its workers and [sends](send) a description and the descriptors to systemd's [`descriptor_store`].
//! 2. The next daemon [receives](receive) them before it does anything that can fail. If it exits, they are closed.
//! 3. Recovery takes each descriptor at the point where it would otherwise open a new one.
//! 4. The rest is closed.
//!
//! Like the standard streams, the inherited descriptors belong to the process, so they are kept in a static variable.

use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::ensure;
use nix::sys::memfd::{MFdFlags, memfd_create};
use serde::{Deserialize, Serialize};
use vswitch_gateway::Listener;
use vswitch_proto::command::{Protocol, PublishMode, PublishedPort};
use vswitch_proto::id::ContainerId;
use vswitch_sys::netns::NetNs;
use vswitch_sys::{descriptor_store, lock};

/// Version of the [`Description`]. Raise it if an older daemon would misuse the descriptors.
const VERSION: u32 = 1;

/// Maximum number of descriptors, including the description. While a user has more descriptors in flight than a program's limit on
/// open files, which is usually 1,024, that program cannot send any (`ETOOMANYREFS` in unix(7)).
const DESCRIPTORS_MAX: usize = 900;

/// Maximum time for which inherited descriptors wait for a container that is slow to recover.
pub const CLAIM_TIMEOUT: Duration = Duration::from_secs(20);

static INHERITED: Mutex<Inherited> = Mutex::new(Inherited::NOTHING);

/// The descriptors of the previous daemon that have not been claimed yet.
struct Inherited {
    received_at: Option<Instant>,
    sockets: Vec<(SocketUse, OwnedFd)>,
}

impl Inherited {
    const NOTHING: Inherited = Inherited { received_at: None, sockets: Vec::new() };
}

/// The JSON content of the first descriptor, a memfd. It lists the other descriptors in order.
#[derive(Serialize, Deserialize)]
struct Description {
    version: u32,
    /// Inode number of the daemon's network namespace, in which the sockets are bound.
    namespace: u64,
    sockets: Vec<SocketUse>,
}

/// The part of a [`Description`] that all versions share.
#[derive(Deserialize)]
struct Versioned {
    version: u32,
}

/// The published port that a socket serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SocketUse {
    /// The container, or `None` for a spare socket of a cluster-wide port.
    pub container: Option<ContainerId>,
    pub protocol: Protocol,
    pub mode: PublishMode,
    pub address: SocketAddr,
}

impl SocketUse {
    pub fn new(container: Option<ContainerId>, port: &PublishedPort) -> SocketUse {
        SocketUse { container, protocol: port.protocol, mode: port.mode, address: port.host() }
    }

    fn is_for(&self, port: &PublishedPort) -> bool {
        *self == SocketUse::new(self.container, port)
    }

    fn listener(&self, socket: OwnedFd) -> Listener {
        match self.protocol {
            Protocol::Tcp => Listener::Tcp(socket.into()),
            Protocol::Udp => Listener::Udp(socket.into()),
        }
    }
}

/// Passes sockets to the next daemon. Those beyond [`DESCRIPTORS_MAX`] are left out.
pub fn send(sockets: &[(SocketUse, BorrowedFd<'_>)]) -> anyhow::Result<()> {
    let namespace = NetNs::current()?.id().inode;
    let mut description = Description { version: VERSION, namespace, sockets: Vec::new() };
    let mut file = File::from(memfd_create(c"vswitch-handover", MFdFlags::MFD_CLOEXEC)?);
    let mut descriptors = Vec::new();
    let room = DESCRIPTORS_MAX - 1;

    for (purpose, socket) in sockets.iter().take(room) {
        description.sockets.push(*purpose);
        descriptors.push(*socket);
    }

    let left_out = sockets.len() - description.sockets.len();
    if left_out > 0 {
        tracing::info!(left_out, "too many descriptors to pass on; the next vswitchd will reopen the rest");
    }
    if descriptors.is_empty() {
        return Ok(());
    }

    file.write_all(&serde_json::to_vec(&description)?)?;
    file.rewind()?;
    descriptors.insert(0, file.as_fd());
    Ok(descriptor_store::store(&descriptors)?)
}

/// Receives the descriptors of the previous daemon, if it left any.
///
/// # Errors
/// Fails if they cannot be used. They are then closed.
pub fn receive() -> anyhow::Result<()> {
    let mut descriptors = descriptor_store::take()?.into_iter();
    let Some(file) = descriptors.next() else { return Ok(()) };
    let mut text = String::new();
    File::from(file).read_to_string(&mut text)?;

    let Versioned { version } = serde_json::from_str(&text)?;
    ensure!(version == VERSION, "their description has version {version}, but this vswitchd needs {VERSION}");
    let description: Description = serde_json::from_str(&text)?;
    ensure!(
        description.namespace == NetNs::current()?.id().inode,
        "they belong to another network namespace"
    );

    let sockets = description.sockets.into_iter().zip(&mut descriptors).collect();
    *lock(&INHERITED) = Inherited { received_at: Some(Instant::now()), sockets };
    Ok(())
}

/// Returns whether this daemon received descriptors less than [`CLAIM_TIMEOUT`] ago.
pub fn is_recent() -> bool {
    lock(&INHERITED).received_at.is_some_and(|at| at.elapsed() < CLAIM_TIMEOUT)
}

/// Takes the socket that the previous daemon had for a container's port.
pub fn take_socket(container: ContainerId, port: &PublishedPort) -> Option<Listener> {
    let wanted = SocketUse::new(Some(container), port);
    let sockets = &mut lock(&INHERITED).sockets;
    let index = sockets.iter().position(|(purpose, _)| *purpose == wanted)?;
    Some(wanted.listener(sockets.remove(index).1))
}

/// Duplicates an unclaimed socket for a port, whichever container it belonged to.
pub fn duplicate_socket(port: &PublishedPort) -> io::Result<Option<Listener>> {
    let inherited = lock(&INHERITED);
    let found = inherited.sockets.iter().find(|(purpose, _)| purpose.is_for(port));
    found.map(|(purpose, socket)| Ok(purpose.listener(socket.try_clone()?))).transpose()
}

/// Returns whether there is an unclaimed socket for a port.
pub fn has_socket(port: &PublishedPort) -> bool {
    lock(&INHERITED).sockets.iter().any(|(purpose, _)| purpose.is_for(port))
}

/// Takes all unclaimed sockets.
pub fn take_sockets() -> Vec<(SocketUse, Listener)> {
    let sockets = std::mem::take(&mut lock(&INHERITED).sockets);
    sockets.into_iter().map(|(purpose, socket)| (purpose, purpose.listener(socket))).collect()
}

/// Closes all unclaimed descriptors.
pub fn close_unclaimed() {
    drop(take_sockets());
}
