//! Creating and joining a container's namespaces.
//!
//! A veth interface exposes the ID of its peer's namespace, the fabric. With capabilities in the daemon's user namespace, a container
//! could change the other containers' ports, and under root the host too. A container therefore has a nested user namespace with the
//! same IDs, which owns only the container's own namespaces. Containers that share a network namespace share the user namespace too.
//! [`user_namespace`] lists the exceptions.
//!
//! Such a container could still undo mounts that were made in its user namespace. A short-lived *mount builder* therefore makes them
//! in the daemon's user namespace, and then copies them to the container's. The kernel locks the mounts of such a copy, so that they
//! cannot be unmounted or made writable (mount_namespaces(7)). The init process then enters the copy.
//!
//! The shim stays in the daemon's namespaces, where the next daemon finds them.

use std::ffi::OsStr;
use std::fs::File;
use std::io;

use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::prctl;
use nix::unistd::{Pid, sethostname};
use vswitch_proto::command::LabSpec;

use super::privileges;
use crate::launch::Launch;
use vswitch_sys::features::is_in_user_namespace;
use vswitch_sys::netns::NetNs;
use vswitch_sys::userns::UserNs;
use vswitch_sys::{process, text};

/// The user namespace of a new container.
pub(crate) enum Users {
    Nested(UserNs),
    Daemons,
    /// The container of a root daemon stays in the daemon's user namespace, because creating one failed with this error.
    Unavailable(io::Error),
}

impl Users {
    pub(crate) fn nested(&self) -> Option<&UserNs> {
        match self {
            Users::Nested(users) => Some(users),
            Users::Daemons | Users::Unavailable(_) => None,
        }
    }

    /// Returns a warning if the container cannot configure its network for lack of a user namespace.
    pub(crate) fn warning(&self, spec: &LabSpec) -> Option<String> {
        let Users::Unavailable(error) = self else { return None };
        if spec.sockets.is_some() || !privileges::loses_net_admin(&spec.settings) {
            return None;
        }

        Some(format!(
            "the container has only Docker's default capabilities, because its user namespace cannot be created ({error}); \
             if it must configure its network, use --cap-add NET_ADMIN"
        ))
    }
}

/// Creates or finds the user namespace for a new container.
pub(crate) fn user_namespace(launch: &Launch) -> io::Result<Users> {
    let is_real_root = !is_in_user_namespace();
    if is_real_root && privileges::needs_host_capability(&launch.spec.settings) {
        return Ok(Users::Daemons);
    }
    if let Some(owner) = &launch.network_of {
        return Ok(UserNs::owner_of(owner.open("pid")?)?.map_or(Users::Daemons, Users::Nested));
    }

    // If the daemon controls its host's network, as root in LXC does too, capabilities such as `NET_RAW` must apply to that network.
    if launch.host_network && (is_real_root || NetNs::current().is_ok_and(|host| host.is_in_reach())) {
        return Ok(Users::Daemons);
    }

    match UserNs::create() {
        Err(error) if is_real_root => Ok(Users::Unavailable(error)),
        created => created.map(Users::Nested),
    }
}

/// Forks the first process of a new PID namespace, which `users` owns. Returns `None` in the child.
///
/// If the container shares another's network, the child starts in it, because it may be unable to open that namespace later.
pub(crate) fn fork_init(launch: &Launch, users: Option<&UserNs>) -> io::Result<Option<Pid>> {
    let network = match &launch.network_of {
        Some(owner) => Some(NetNs::from_file(owner.open("net")?)?),
        None => None,
    };

    process::fork_after(|| {
        if let Some(network) = &network {
            enter_network(network)?;
        }
        if let Some(users) = users {
            // Init sees the host's files until it has its mounts. Other containers in this user namespace must not use that.
            if privileges::can_trace_any_process() {
                prctl::set_dumpable(false)?;
            }
            users.enter()?;
        }
        Ok(unshare(CloneFlags::CLONE_NEWPID)?)
    })
}

/// Moves the init process into the container's network, UTS and IPC namespaces.
pub(super) fn create(launch: &Launch) -> io::Result<()> {
    let own = CloneFlags::CLONE_NEWUTS | CloneFlags::CLONE_NEWIPC;
    if launch.host_network || launch.network_of.is_some() {
        unshare(own)?;
    } else {
        unshare(own | CloneFlags::CLONE_NEWNET)?;
        process::loopback_up()?;
    }

    if let Some(domain) = &launch.spec.settings.domainname {
        process::set_domain_name(domain)?;
    }
    Ok(sethostname(OsStr::new(&launch.hostname))?)
}

/// Gives a container in the real root's user namespace its own cgroup namespace, as Docker does. The init process must be in its final
/// cgroup.
///
/// Programs such as `ip vrf exec` mount cgroup2 if they find no such mount. In the host's cgroup namespace, that would reset the
/// host's mount options, such as `nsdelegate`. A container that has the host's cgroups as a volume needs the host's paths instead.
pub(super) fn isolate_cgroups() {
    let mounts = text::read("/proc/self/mountinfo").unwrap_or_default();
    if !is_in_user_namespace() && !mounts.contains(" - cgroup2 ") {
        // The kernel may have no cgroups.
        let _ = unshare(CloneFlags::CLONE_NEWCGROUP);
    }
}

/// Forks a process in the PID and network namespaces of a container. Returns `None` in the child.
///
/// The child starts in the container's network namespace, because the container can read the child's /proc/PID/net at once.
pub(crate) fn fork_exec(init_pid: i32) -> io::Result<Option<Pid>> {
    let pids = open(init_pid, "pid")?;
    let network = NetNs::from_file(open(init_pid, "net")?)?;
    process::fork_after(|| {
        enter_network(&network)?;
        Ok(setns(&pids, CloneFlags::CLONE_NEWPID)?)
    })
}

fn enter_network(network: &NetNs) -> io::Result<()> {
    // A rootless daemon may not enter the host's network namespace, even though it is already there.
    if NetNs::current().is_ok_and(|here| here == *network) {
        return Ok(());
    }
    Ok(setns(network, CloneFlags::CLONE_NEWNET)?)
}

/// Moves the mount builder, a child of [`fork_exec`], into the container's IPC namespace. Returns the container's user namespace.
pub(super) fn join_as_builder(init_pid: i32) -> io::Result<UserNs> {
    setns(open(init_pid, "ipc")?, CloneFlags::CLONE_NEWIPC)?;
    open(init_pid, "pid").and_then(UserNs::owner_of)?.ok_or_else(|| io::ErrorKind::NotFound.into())
}

/// Moves the child of [`fork_exec`] into the container's remaining namespaces. Returns whether those include a user namespace.
pub(super) fn join(init_pid: i32) -> io::Result<bool> {
    // The init process can leave its user namespace, but not its PID namespace.
    let users = UserNs::owner_of(open(init_pid, "pid")?)?;
    if !is_in_user_namespace()
        && let Ok(cgroups) = open(init_pid, "cgroup")
    {
        setns(cgroups, CloneFlags::CLONE_NEWCGROUP)?;
    }
    // Open all namespace files first, because joining the mount namespace replaces /proc.
    for namespace in ["uts", "ipc", "mnt"].map(|kind| open(init_pid, kind)) {
        setns(namespace?, CloneFlags::empty())?;
    }
    // The user namespace comes last, because the container can then trace this process and use its root directory.
    users.map_or(Ok(false), |users| users.enter().map(|()| true))
}

/// Opens a namespace of a process, by its name in /proc/PID/ns.
pub(crate) fn open(pid: i32, kind: &str) -> io::Result<File> {
    File::open(format!("/proc/{pid}/ns/{kind}"))
}
