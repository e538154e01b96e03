//! Passes the sockets of published ports and the TAPs to the next daemon, so that clients and frames wait during a restart (ADR 58).
//!
//! 1. If its unit asks for it, a stopping daemon [sends](send) a description and the descriptors to systemd's [`descriptor_store`].
//! 2. The next daemon [receives](receive) them before it does anything that can fail. If it exits, they are closed.
//! 3. Recovery takes each descriptor at the point where it would otherwise open a new one.
//! 4. The rest is closed.
//!
//! Like the standard streams, the inherited descriptors belong to the process, so they are kept in a static variable.

use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::ensure;
use nix::sys::memfd::{MFdFlags, memfd_create};
use serde::{Deserialize, Serialize};
use vswitch_gateway::Listener;
use vswitch_proto::command::{Protocol, PublishMode, PublishedPort};
use vswitch_proto::id::ContainerId;
use vswitch_sys::netns::{NetNs, NetNsId};
use vswitch_sys::ring::SharedFd;
use vswitch_sys::{descriptor_store, lock, tun};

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
    taps: Vec<InheritedTap>,
}

impl Inherited {
    const NOTHING: Inherited = Inherited { received_at: None, sockets: Vec::new(), taps: Vec::new() };
}

/// The [descriptors](vswitch_dataplane::tap::Tap::descriptors) of a TAP.
struct InheritedTap {
    descriptors: Vec<SharedFd>,
    /// The namespace and name that the TAP had when it was last located.
    location: Option<(NetNsId, String)>,
}

impl InheritedTap {
    /// Returns the TAP's current namespace and name, or `None` if it was deleted or is in a namespace that this daemon cannot manage.
    fn locate(&self) -> Option<(NetNsId, String)> {
        let first = self.descriptors.first()?;
        let namespace = NetNs::from_file(tun::device_namespace(first).ok()?.into()).ok()?;
        Some((namespace.id(), tun::name(first).ok()?))
    }
}

/// The JSON content of the first descriptor, a memfd. It lists the other descriptors in order.
#[derive(Serialize, Deserialize)]
struct Description {
    version: u32,
    /// Inode number of the daemon's network namespace, in which the sockets are bound.
    namespace: u64,
    sockets: Vec<SocketUse>,
    /// The number of descriptors of each TAP.
    taps: Vec<usize>,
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

/// Passes sockets and then TAPs to the next daemon. Those beyond [`DESCRIPTORS_MAX`] are left out.
pub fn send(sockets: &[(SocketUse, BorrowedFd<'_>)], taps: &[Vec<SharedFd>]) -> anyhow::Result<()> {
    let namespace = NetNs::current()?.id().inode;
    let mut description = Description { version: VERSION, namespace, sockets: Vec::new(), taps: Vec::new() };
    let mut file = File::from(memfd_create(c"vswitch-handover", MFdFlags::MFD_CLOEXEC)?);
    let mut descriptors = Vec::new();
    let room = DESCRIPTORS_MAX - 1;

    for (purpose, socket) in sockets.iter().take(room) {
        description.sockets.push(*purpose);
        descriptors.push(*socket);
    }
    for tap in taps {
        if descriptors.len() + tap.len() <= room {
            description.taps.push(tap.len());
            descriptors.extend(tap.iter().map(AsFd::as_fd));
        }
    }

    let left_out = sockets.len() + taps.iter().map(Vec::len).sum::<usize>() - descriptors.len();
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
    let taps = description.taps.into_iter().map(|count| InheritedTap {
        descriptors: descriptors.by_ref().take(count).map(Arc::new).collect(),
        location: None,
    });
    *lock(&INHERITED) = Inherited { received_at: Some(Instant::now()), sockets, taps: taps.collect() };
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

/// Takes the descriptors of the TAP that now has this name in this namespace. The result is empty if there is no such TAP.
pub fn take_tap(namespace: &NetNs, name: &str) -> Vec<SharedFd> {
    let wanted = Some((namespace.id(), name.to_owned()));
    let taps = &mut lock(&INHERITED).taps;
    let find =
        |taps: &[InheritedTap]| taps.iter().position(|tap| tap.location == wanted && tap.locate() == wanted);

    // A container engine or the user can move, rename or delete a TAP at any time.
    let index = find(taps).or_else(|| {
        for tap in taps.iter_mut() {
            tap.location = tap.locate();
        }
        find(taps)
    });
    index.map(|index| taps.swap_remove(index).descriptors).unwrap_or_default()
}

/// Takes the descriptors of all unclaimed TAPs.
pub fn take_taps() -> Vec<Vec<SharedFd>> {
    std::mem::take(&mut lock(&INHERITED).taps).into_iter().map(|tap| tap.descriptors).collect()
}

/// Closes all unclaimed descriptors. A TAP would keep its network namespace alive.
pub fn close_unclaimed() {
    drop(take_sockets());
    drop(take_taps());
}
