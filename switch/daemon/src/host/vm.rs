//! Creates and removes the socket files of virtual machines.
//!
//! For the API socket `/run/vswitch/vswitchd.sock`, an endpoint's socket is `/run/vswitch/vswitchd.vm/ID/INTERFACE.sock`, where
//! `ID` is the short ID of the virtual machine. The path survives a restart of the daemon and a change of the name. A container
//! that runs a virtual machine has its directory as a volume, so the directory exists until the container is removed.
//!
//! # Other users
//! The daemon may run as root, so it must not follow a path that the owner of a socket controls.
//!
//! - Clients cannot choose paths. The top-level directory must be owned by the daemon and writable only by it.
//! - If the daemon listens, the directory of the virtual machine belongs to the daemon, too. Its owner gets only the sockets.
//! - If the daemon connects, that directory belongs to the owner, who can put anything in it. The daemon creates nothing there,
//!   connects only to a socket of that user, and never descends into a subdirectory.

use std::collections::HashSet;
use std::fs::{self, DirBuilder, Permissions};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, lchown};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

use nix::sys::socket::{self, AddressFamily, Backlog, SockFlag, SockType, UnixAddr};
use nix::sys::stat::{Mode, fchmod};
use nix::unistd::geteuid;
use vswitch_proto::command::{SocketProtocol, Sockets};
use vswitch_proto::id::ContainerId;
use vswitch_proto::qemu::socket_name;

use crate::config::Config;
pub use kept_sockets::KeptSockets;
use vswitch_dataplane::vm::{BACKLOG, Protocol, Socket, VmDevice};
use vswitch_state::State;
use vswitch_state::plan::Attach;
use vswitch_sys::replace::ignore_absent;

mod kept_sockets;

fn top_directory(config: &Config) -> PathBuf {
    // Any other extension is kept, because it may be all that distinguishes the sockets of two daemons.
    let is_usual = config.socket.extension().is_some_and(|extension| extension == "sock");
    let mut path = if is_usual { config.socket.with_extension("") } else { config.socket.clone() };
    path.as_mut_os_string().push(".vm");
    path
}

pub fn socket_path(config: &Config, id: &ContainerId, interface: &str) -> PathBuf {
    top_directory(config).join(id.short()).join(socket_name(interface))
}

/// Returns the top directory, after checking that only the daemon can change it.
fn trusted_top_directory(config: &Config) -> io::Result<PathBuf> {
    let top = top_directory(config);
    let found = fs::symlink_metadata(&top)?;
    if found.is_dir() && found.uid() == geteuid().as_raw() && found.mode() & 0o022 == 0 {
        return Ok(top);
    }
    let message = format!("{} is not a directory that only vswitchd can write to: remove it", top.display());
    Err(io::Error::other(message))
}

/// Creates a directory with exactly this mode, regardless of the umask. An existing file is left alone.
fn create_directory(path: &Path, mode: u32) -> io::Result<()> {
    match DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        created => created.and_then(|()| fs::set_permissions(path, Permissions::from_mode(mode))),
    }
}

/// Creates the directory for a virtual machine's sockets unless it exists, and returns its path.
pub fn prepare_directory(config: &Config, id: &ContainerId, sockets: Sockets) -> io::Result<PathBuf> {
    create_directory(&top_directory(config), 0o755)?;
    let directory = trusted_top_directory(config)?.join(id.short());
    create_directory(&directory, if sockets.connect { 0o700 } else { 0o755 })?;
    if sockets.connect {
        lchown(&directory, Some(sockets.owner), None)?;
    }
    Ok(directory)
}

/// Creates the device of an endpoint. A socket file that an earlier daemon left is replaced.
pub fn open(config: &Config, attach: &Attach, sockets: Sockets) -> io::Result<VmDevice> {
    let path = socket_path(config, &attach.container, &attach.interface);
    let address = UnixAddr::new(&path).map_err(|_| {
        io::Error::other(format!(
            "{} is too long for a socket: give vswitchd a shorter --socket",
            path.display()
        ))
    })?;

    prepare_directory(config, &attach.container, sockets)?;
    let socket = if sockets.connect {
        Socket::Dial { path, owner: Some(sockets.owner) }
    } else {
        ignore_absent(fs::remove_file(&path))?;
        let listener = socket::socket(AddressFamily::Unix, SockType::Stream, SockFlag::SOCK_CLOEXEC, None)?;
        // On Linux, `bind` gives the file the mode of the socket.
        fchmod(&listener, Mode::S_IRUSR | Mode::S_IWUSR)?;
        socket::bind(listener.as_raw_fd(), &address)?;
        lchown(&path, Some(sockets.owner), None)?;
        socket::listen(&listener, Backlog::new(BACKLOG)?)?;
        Socket::Listen(UnixListener::from(listener))
    };

    let protocol = match sockets.protocol {
        SocketProtocol::VhostUser => Protocol::VhostUser,
        SocketProtocol::Stream => Protocol::Stream,
    };
    VmDevice::open(protocol, socket, attach.mac)
}

/// Removes the socket file of an endpoint, if the daemon created it.
pub fn remove_socket(config: &Config, id: &ContainerId, interface: &str, sockets: Sockets) {
    if !sockets.connect && trusted_top_directory(config).is_ok() {
        crate::socket::remove_socket(&socket_path(config, id, interface));
    }
}

/// Removes the directory of a virtual machine with its sockets. Does nothing for other containers.
pub fn remove_directory(config: &Config, id: &ContainerId) {
    if let Ok(top) = trusted_top_directory(config) {
        remove_with_files(&top.join(id.short()));
    }
}

/// Removes the directories of virtual machines whose removal was interrupted by a crash.
pub fn remove_orphans(config: &Config, state: &State) {
    let Ok(entries) = trusted_top_directory(config).and_then(fs::read_dir) else { return };
    // A container that is missing from the store may still have its directory mounted, and a hypervisor may still listen there.
    let on_disk = fs::read_dir(config.data_dir.join("containers")).into_iter().flatten().flatten();
    let on_disk = on_disk.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let known: HashSet<String> =
        state.containers().map(|container| container.id).chain(on_disk).map(|id| id.short()).collect();
    let is_unused = |files: fs::ReadDir| files.flatten().all(|file| crate::socket::is_stale(&file.path()));
    for entry in entries.flatten() {
        if entry.file_name().to_str().is_some_and(|name| !known.contains(name))
            && fs::read_dir(entry.path()).is_ok_and(is_unused)
        {
            remove_with_files(&entry.path());
        }
    }
}

fn remove_with_files(directory: &Path) {
    let removed = fs::read_dir(directory).and_then(|entries| {
        // A subdirectory stays, and then the directory cannot be removed either.
        entries.flatten().for_each(|entry| drop(fs::remove_file(entry.path())));
        fs::remove_dir(directory)
    });
    if let Err(error) = ignore_absent(removed) {
        tracing::warn!(%error, directory = %directory.display(), "cannot remove the socket directory of a virtual machine");
    }
}
