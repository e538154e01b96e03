//! Moves a process of the host into a container's network, as `ip netns exec` does.
//!
//! The process stays in the host's PID namespace, so a container with its own /proc cannot see, signal or trace it. It also keeps
//! the host name, by which X11 clients find their credentials.

use std::io;
use std::path::Path;

use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};
use vswitch_sys::mount::Tree;
use vswitch_sys::netns::NetNs;
use vswitch_sys::userns::UserNs;

use super::{host_resolver, namespaces, user_changes};

const CGROUPS: &str = "/sys/fs/cgroup";
const HOSTS: &str = "/etc/hosts";

/// Moves the calling process, which must have one thread, into the network namespace of the process `pid`. The caller keeps its
/// files, except that /sys shows that network, and `resolv_conf` and `hosts` replace the host's. Failures of those go to `warn`.
pub fn visit_network(
    pid: i32,
    resolv_conf: Option<&Path>,
    hosts: Option<&Path>,
    warn: fn(String),
) -> io::Result<()> {
    let network = NetNs::from_file(namespaces::open(pid, "net")?)?;
    if NetNs::current().is_ok_and(|here| here == network) {
        return Ok(());
    }

    enter(&network, warn)?;
    if let Some(hosts) = hosts
        && let Err(error) = Tree::of(hosts).and_then(|file| file.cover_read_only(Path::new(HOSTS)))
    {
        warn(format!("{HOSTS} lacks the names of the lab's nodes: {error}"));
    }
    if let Some(resolv_conf) = resolv_conf {
        host_resolver::replace(resolv_conf, warn);
    }

    if user_changes::has_single_user() {
        user_changes::pretend();
    }
    Ok(())
}

/// Moves the calling process into a network namespace, and into a new mount namespace whose /sys shows that network.
pub(super) fn enter(network: &NetNs, warn: fn(String)) -> io::Result<()> {
    // Enter the container's user namespace only if necessary. Root must stay outside, where the namespace's owner cannot trace it.
    match setns(network, CloneFlags::CLONE_NEWNET) {
        Err(Errno::EPERM) => {
            UserNs::owner_of(network)?.ok_or(Errno::EPERM)?.enter()?;
            setns(network, CloneFlags::CLONE_NEWNET)?;
        }
        entered => entered?,
    }

    unshare(CloneFlags::CLONE_NEWNS)?;
    // The host's new mounts still appear here, but the mounts below must not appear on the host.
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_SLAVE, None::<&str>)?;

    if let Err(error) = replace_sys() {
        warn(format!("/sys shows the host's network interfaces: {error}"));
    }
    Ok(())
}

/// Mounts the sysfs of the current network namespace, and keeps the cgroups visible.
fn replace_sys() -> io::Result<()> {
    let cgroups = Tree::of_all(Path::new(CGROUPS));
    Tree::new(c"sysfs", false).or_else(|_| Tree::new(c"sysfs", true))?.attach(Path::new("/sys"))?;
    cgroups.map_or(Ok(()), |cgroups| cgroups.attach(Path::new(CGROUPS)))
}
