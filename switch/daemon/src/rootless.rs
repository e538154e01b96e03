//! Rootless mode: starting the daemon as an unprivileged user.
//!
//! Creating interfaces requires privileges over their network namespaces. An unprivileged user has those privileges inside a user
//! namespace (user_namespaces(7)), so the daemon creates one, along with a mount namespace, before it starts any threads. It
//! stays in the host's network namespace, so its sockets are host sockets.
//!
//! The user's ID becomes 0 inside. The subordinate IDs in `/etc/subuid` and `/etc/subgid` are mapped with newuidmap(1) and
//! newgidmap(1). Only a process outside the namespace may call those, and [`map_ids`] is that process.
//!
//! Rootless Docker has its own namespaces, created by RootlessKit. As its plugin, the daemon enters those instead, except for the
//! network namespace, so outbound traffic bypasses RootlessKit's network. The DNS servers in Docker's `/etc/resolv.conf` exist
//! only in that network, so the host's file is read instead ([`UserEngine::read_host_file`]).

use std::env;
use std::ffi::OsStr;
use std::fs;
use std::io::{ErrorKind, IsTerminal, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use clap::ValueEnum;
use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};
use nix::unistd::{Uid, User, getegid, geteuid, getgid, getuid};
use vswitch_sys::features::is_in_user_namespace;
use vswitch_sys::netns::{NetNs, NetNsError};
use vswitch_sys::text;

/// First command-line argument of the helper process that maps IDs.
pub const MAP_IDS: &str = "map-ids";

/// Lowest subordinate ID to suggest for a user (`SUB_UID_MIN` in login.defs(5)).
const FIRST_ID: u32 = 100_000;
/// Number of subordinate IDs to suggest for a user (`SUB_UID_COUNT` in login.defs(5)).
const IDS: u32 = 65_536;

/// The device whose permissions determine who can create interfaces.
const TUN: &str = "/dev/net/tun";

/// Environment variable that rootless Podman sets for its own processes, including `podman unshare`.
const PODMAN_USER: &str = "_CONTAINERS_ROOTLESS_UID";

/// Start of the environment entry in which RootlessKit passes its state directory to Docker.
const STATE_DIRECTORY: &[u8] = b"ROOTLESSKIT_STATE_DIR=";

/// Maximum time to wait for rootless Docker to start.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between checks of whether rootless Docker has started.
const ENGINE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Whether the daemon creates a user namespace.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum Rootless {
    /// Create a user namespace unless started as root.
    #[default]
    Auto,
    On,
    Off,
    /// Enter the namespaces of the user's rootless Docker Engine.
    Docker,
}

/// A rootless Docker Engine whose user and mount namespaces the daemon has entered.
#[derive(Debug)]
pub struct UserEngine {
    /// The network namespace in which Docker expects the interfaces of new endpoints.
    pub network: Arc<NetNs>,
    /// The message for the user if the daemon cannot create interfaces there.
    pub fault: Option<String>,
    root: OwnedFd,
}

impl PartialEq for UserEngine {
    fn eq(&self, other: &UserEngine) -> bool {
        self.network == other.network
    }
}

impl Eq for UserEngine {}

impl UserEngine {
    /// Reads a file from the host's file system. Symbolic links are resolved on the host too.
    pub fn read_host_file(&self, path: &str) -> std::io::Result<Vec<u8>> {
        let how =
            OpenHow::new().flags(OFlag::O_RDONLY | OFlag::O_CLOEXEC).resolve(ResolveFlag::RESOLVE_IN_ROOT);
        let file = openat2(&self.root, path, how)?;
        let mut bytes = Vec::new();
        fs::File::from(file).read_to_end(&mut bytes)?;
        Ok(bytes)
    }
}

/// Default paths for a rootless daemon. A path is `None` if the environment does not define it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UserPaths {
    pub data_dir: Option<PathBuf>,
    pub socket: Option<PathBuf>,
    /// The configuration file, which need not exist.
    pub config: Option<PathBuf>,
    /// Socket of the user's Docker Engine, if the daemon is its plugin.
    pub docker_host: Option<PathBuf>,
}

impl UserPaths {
    /// Returns the paths according to the XDG Base Directory Specification.
    fn of_user() -> UserPaths {
        let below_home =
            |name: &str, usual: &str| variable(name).or_else(|| Some(variable("HOME")?.join(usual)));
        UserPaths {
            data_dir: below_home("XDG_DATA_HOME", ".local/share").map(|directory| directory.join("vswitch")),
            config: below_home("XDG_CONFIG_HOME", ".config")
                .map(|directory| directory.join("vswitch/vswitchd.toml")),
            // Clients use the same default path.
            socket: variable("XDG_RUNTIME_DIR").map(|directory| directory.join("vswitch/vswitchd.sock")),
            docker_host: None,
        }
    }
}

fn variable(name: &str) -> Option<PathBuf> {
    env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from)
}

impl Rootless {
    fn makes_namespace(self) -> bool {
        match self {
            Rootless::Auto => !geteuid().is_root(),
            Rootless::On | Rootless::Docker => true,
            Rootless::Off => false,
        }
    }

    /// Returns the user's default paths, or `None` if the system-wide paths apply.
    pub fn user_paths(self) -> Option<UserPaths> {
        // Users of Podman start the daemon as root of Podman's user namespace.
        let is_inside = || is_in_user_namespace() && env::var_os(PODMAN_USER).is_some();
        let is_of_user = self.makes_namespace() || (self == Rootless::Auto && is_inside());
        let docker = variable("XDG_RUNTIME_DIR").filter(|_| self == Rootless::Docker);
        let docker_host = docker.map(|directory| directory.join("docker.sock"));
        is_of_user.then(|| UserPaths { docker_host, ..UserPaths::of_user() })
    }

    /// Creates a user namespace if rootless mode requires one, or enters the one in which this daemon's containers already run.
    /// Call this before starting any threads. Returns the Docker Engine whose namespaces were entered, if any.
    pub fn enter(self, data_dir: &Path) -> anyhow::Result<Option<UserEngine>> {
        if !self.makes_namespace() {
            return Ok(None);
        }

        check_tun()?;
        if self == Rootless::Docker {
            return wait_for_engine().map(Some);
        }

        match vswitch_runtime::running_shims(&data_dir.join("containers")).next() {
            Some(shim) => join(shim).context("cannot enter the user namespace of the running containers")?,
            None => make()?,
        }

        unshare_mounts().map_err(refused)?;
        Ok(None)
    }
}

/// Creates the namespaces of a private daemon. An ordinary user keeps their IDs in its user namespace, because
/// programs such as ssh and initdb act on them. Call this before starting any threads.
pub fn enter_private() -> anyhow::Result<()> {
    check_tun()?;
    let uid = geteuid();
    let gid = getegid();
    if uid.is_root() {
        return unshare_mounts()
            .context("cannot create namespaces (in a container, add the capability SYS_ADMIN)");
    }

    unshare(CloneFlags::CLONE_NEWUSER).map_err(refused)?;
    map_one(&format!("{uid} {uid} 1"), &format!("{gid} {gid} 1"))?;
    unshare_mounts().map_err(refused)
}

fn check_tun() -> anyhow::Result<()> {
    let Err(error) = fs::OpenOptions::new().read(true).write(true).open(TUN) else { return Ok(()) };
    let is_there = error.kind() == ErrorKind::PermissionDenied;
    let remedy = if is_there { "chmod 0666 /dev/net/tun" } else { "modprobe tun" };
    bail!("cannot create interfaces because {TUN} cannot be opened (as root, run {remedy}): {error}");
}

/// Creates a mount namespace. Mounts on the host still propagate into it, but the containers' mounts do not propagate out.
fn unshare_mounts() -> nix::Result<()> {
    let none: Option<&str> = None;
    unshare(CloneFlags::CLONE_NEWNS)?;
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none)
}

/// Enters Docker's namespaces as soon as they exist. The daemon cannot start after Docker instead, because Docker needs the plugin to
/// restart its containers, and reports readiness only after that.
fn wait_for_engine() -> anyhow::Result<UserEngine> {
    let deadline = Instant::now() + ENGINE_TIMEOUT;
    let mut joined = join_engine();
    if joined.is_err() && std::io::stderr().is_terminal() {
        let _ = writeln!(std::io::stderr(), "vswitchd: waiting for rootless Docker to start");
    }
    while joined.is_err() && Instant::now() < deadline {
        std::thread::sleep(ENGINE_POLL_INTERVAL);
        joined = join_engine();
    }
    joined
}

/// Enters the user and mount namespaces of the user's Docker Engine.
fn join_engine() -> anyhow::Result<UserEngine> {
    let file = variable("XDG_RUNTIME_DIR").unwrap_or_default().join("docker.pid");
    let engine = fs::read_to_string(&file).ok().and_then(|text| text.trim().parse().ok());
    let engine: u32 = engine.with_context(|| {
        format!(
            "cannot read Docker's PID from {}: start Docker first, with systemctl --user start docker",
            file.display()
        )
    })?;

    let join = || -> anyhow::Result<UserEngine> {
        let root = fs::File::open("/")?.into();
        let [user, mounts] = ["user", "mnt"].map(|kind| fs::File::open(format!("/proc/{engine}/ns/{kind}")));
        let mounts = mounts?;
        let own = NetNs::of_pid(engine)?;
        let environment = fs::read(format!("/proc/{engine}/environ"))?;

        setns(user?, CloneFlags::CLONE_NEWUSER)?;
        setns(mounts, CloneFlags::CLONE_NEWNS)?;

        let (network, reason) = match detached_namespace(&environment) {
            Ok(Some(detached)) => (detached, None),
            Ok(None) if own.is_in_reach() => (own, None),
            Ok(None) => (own, Some("it does not belong to Docker's user namespace".into())),
            Err(error) => (own, Some(error.to_string())),
        };

        let fault = reason.map(|reason| {
            format!(
                "cannot use the network namespace of rootless Docker ({reason}), so its containers cannot start in vswitch \
                 networks: restart Docker with DOCKERD_ROOTLESS_ROOTLESSKIT_DETACH_NETNS=false, and then restart vswitchd"
            )
        });
        Ok(UserEngine { network: Arc::new(network), fault, root })
    };

    join().with_context(|| format!("cannot enter the namespaces of Docker (pid {engine})"))
}

/// Opens the network namespace of `rootlesskit --detach-netns`, if Docker has one. That is the default since Docker 29.5, where dockerd
/// itself stays in the host's network namespace. The file is mounted only in Docker's mount namespace, so enter that first.
fn detached_namespace(environment: &[u8]) -> Result<Option<NetNs>, NetNsError> {
    let mut entries = environment.split(|byte| *byte == 0);
    let directory = entries.find_map(|entry| entry.strip_prefix(STATE_DIRECTORY));
    let Some(directory) = directory.filter(|directory| !directory.is_empty()) else { return Ok(None) };

    match NetNs::open(&Path::new(OsStr::from_bytes(directory)).join("netns")) {
        Err(NetNsError::Open { source, .. }) if source.kind() == ErrorKind::NotFound => Ok(None),
        opened => opened.map(Some),
    }
}

fn join(process: i32) -> anyhow::Result<()> {
    let namespace = fs::File::open(format!("/proc/{process}/ns/user"))?;
    Ok(setns(namespace, CloneFlags::CLONE_NEWUSER)?)
}

fn make() -> anyhow::Result<()> {
    let uid = getuid();
    let gid = getgid();
    let mut mapper = Command::new("/proc/self/exe")
        .args([MAP_IDS, &std::process::id().to_string()])
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .context("cannot start a process")?;

    if let Err(error) = unshare(CloneFlags::CLONE_NEWUSER) {
        drop(mapper.stdin.take());
        let _ = mapper.wait();
        return Err(refused(error));
    }

    if let Err(reason) = mapped(mapper) {
        let _ =
            writeln!(std::io::stderr(), "vswitchd: user changes in containers are only pretended: {reason}");
        map_one(&format!("0 {uid} 1"), &format!("0 {gid} 1"))?;
    }
    Ok(())
}

/// Signals the ID mapping process to start, and waits for it. On failure, returns its error message.
fn mapped(mut mapper: Child) -> Result<(), String> {
    let begun = mapper.stdin.take().map(|mut stdin| stdin.write_all(b"\n"));
    let output = mapper.wait_with_output().map_err(|error| error.to_string())?;
    match (begun, output.status.success()) {
        (Some(Ok(())), true) => Ok(()),
        _ => Err(String::from_utf8_lossy(&output.stderr).trim().to_owned()),
    }
}

/// Maps only the user's own IDs, which needs no helper (user_namespaces(7), "Defining user and group ID mappings").
fn map_one(uid_map: &str, gid_map: &str) -> anyhow::Result<()> {
    let failed = |error: std::io::Error| refused(Errno::from_raw(error.raw_os_error().unwrap_or(0)));

    fs::write("/proc/self/setgroups", "deny").map_err(failed)?;
    for (file, map) in [("/proc/self/uid_map", uid_map), ("/proc/self/gid_map", gid_map)] {
        // A map can be written only once, and the helper may already have written it.
        if fs::read_to_string(file).map_err(failed)?.is_empty() {
            fs::write(file, map).map_err(failed)?;
        }
    }
    Ok(())
}

/// Explains why a user namespace cannot be created or grants no privileges, and how to fix that.
fn refused(error: Errno) -> anyhow::Error {
    let setting = |name: &str| fs::read_to_string(format!("/proc/sys/{name}")).unwrap_or_default();
    let is = |name: &str, value: &str| setting(name).trim() == value;
    let remedy = if is("kernel/apparmor_restrict_unprivileged_userns", "1") {
        "AppArmor blocks it for this executable; use a vswitchd that root installed with make install or, as root, run sysctl \
         kernel.apparmor_restrict_unprivileged_userns=0, which lifts that protection for all programs until the next boot"
    } else if is("kernel/unprivileged_userns_clone", "0") {
        "the kernel forbids it; as root, run sysctl kernel.unprivileged_userns_clone=1, and add the setting to /etc/sysctl.d"
    } else if is("user/max_user_namespaces", "0") {
        "the kernel forbids it; as root, run sysctl user.max_user_namespaces=15000, and add the setting to /etc/sysctl.d"
    } else {
        "run this command as root"
    };
    anyhow::anyhow!("rootless mode needs a user namespace ({error}): {remedy}")
}

/// Maps the calling user's IDs into the user namespace of `process`, once a byte arrives on standard input.
pub fn map_ids(process: &str) -> anyhow::Result<()> {
    // No byte arrives if the process failed to create its user namespace.
    if std::io::stdin().read(&mut [0])? == 0 {
        return Ok(());
    }

    let uid = getuid();
    let name = User::from_uid(uid).ok().flatten().map(|user| user.name).unwrap_or_default();
    let files = ["/etc/subuid", "/etc/subgid"].map(|file| text::read(file).unwrap_or_default());
    let [uids, gids] = [&[][..], &["-g"]].map(|option| listed(option, &name));
    let [uid_file, gid_file] = files.each_ref().map(|text| ranges(text, &name, uid));
    let maps = [uids.unwrap_or(uid_file), gids.unwrap_or(gid_file)];

    if maps.iter().any(Vec::is_empty) {
        let first = files.iter().map(|text| first_free(text)).max().unwrap_or(FIRST_ID);
        let range = format!("{first}-{}", first + IDS - 1);
        bail!(
            "this user has no subordinate IDs; as root, run usermod --add-subuids {range} --add-subgids {range} {name}"
        );
    }

    let own = [uid.as_raw(), getgid().as_raw()];
    let programs = [("newuidmap", "/etc/subuid"), ("newgidmap", "/etc/subgid")];
    for (((program, file), ranges), own) in programs.into_iter().zip(maps).zip(own) {
        let output = Command::new(program).arg(process).args(map(own, &ranges)).output();
        if output.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound) {
            bail!("{program} is missing: install the package uidmap");
        }

        let output = output.with_context(|| format!("cannot run {program}"))?;
        let reason = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{program}: {}", why_not_mapped(reason.trim(), file));
    }
    Ok(())
}

/// Explains why newuidmap(1) or newgidmap(1) failed. These programs need `/etc/subuid` or `/etc/subgid` even if the IDs come from
/// a directory service. Up to shadow 4.17, they fail without a message if the file is missing.
fn why_not_mapped(told: &str, file: &str) -> String {
    if told.is_empty() && !Path::new(file).exists() {
        return format!("it needs the file {file}, which may be empty; as root, run touch {file}");
    }
    told.into()
}

/// Returns the first unassigned ID above all ranges in a subuid(5) file.
fn first_free(text: &str) -> u32 {
    let end = |line: &str| {
        let mut numbers = line.split(':').skip(1).map(|field| field.trim().parse::<u32>().ok());
        numbers.next()??.checked_add(numbers.next()??)
    };
    text.lines().filter_map(end).max().unwrap_or(FIRST_ID).max(FIRST_ID)
}

/// Returns a user's subordinate ID ranges from the source that nsswitch.conf(5) selects: files or a directory service. Returns
/// `None` if there are none, or if getsubids(1), which was added in shadow 4.9, is missing.
fn listed(option: &[&str], name: &str) -> Option<Vec<(u32, u32)>> {
    let output = Command::new("getsubids").args(option).arg(name).stdin(Stdio::null()).output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let ranges: Vec<(u32, u32)> = text.lines().filter_map(listed_range).collect();
    (!ranges.is_empty()).then_some(ranges)
}

/// Parses the first ID and the count from a line of the form `0: NAME FIRST NUMBER`. The name may contain spaces.
fn listed_range(line: &str) -> Option<(u32, u32)> {
    let mut words = line.split_whitespace().rev();
    let count = words.next()?.parse().ok()?;
    let first = words.next()?.parse().ok()?;
    Some((first, count))
}

/// Returns a user's subordinate ID ranges in a subuid(5) file, each as its first ID and count.
fn ranges(text: &str, name: &str, uid: Uid) -> Vec<(u32, u32)> {
    let uid = uid.to_string();
    let fields = text.lines().map(|line| line.split(':').collect::<Vec<_>>());
    let range = |fields: Vec<&str>| match fields[..] {
        [user, first, count] if user == name || user == uid => {
            Some((first.parse().ok()?, count.trim().parse().ok()?))
        }
        _ => None,
    };
    fields.filter_map(range).collect()
}

/// Builds the arguments for newuidmap(1). The user's own ID maps to 0, followed by the subordinate IDs.
fn map(own: u32, ranges: &[(u32, u32)]) -> Vec<String> {
    let mut arguments = vec!["0".into(), own.to_string(), "1".into()];
    let mut next = 1_u32;
    for (first, count) in ranges {
        arguments.extend([next, *first, *count].map(|number| number.to_string()));
        next = next.saturating_add(*count);
    }
    arguments
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn further_ids_follow_the_own_one() {
        let text = "root:1:5\nlab:100000:65536\nlabor:7:1\n1000:300000:10\nbroken:x:1\nlab:y:1\n";
        let found = ranges(text, "lab", Uid::from_raw(1000));
        assert_eq!(found, [(100_000, 65_536), (300_000, 10)]);
        let shown = map(1000, &found).join(" ");
        assert_eq!(shown, "0 1000 1 1 100000 65536 65537 300000 10");
        assert_eq!(map(7, &[]), ["0", "7", "1"]);
        assert_eq!(listed_range("0: CORP\\lab user 100000 65536"), Some((100_000, 65_536)));
        assert_eq!(listed_range("Error fetching ranges"), None);
        assert!(why_not_mapped("", "/etc/no-such-file").ends_with("run touch /etc/no-such-file"));
        assert_eq!(why_not_mapped("not allowed", "/etc/no-such-file"), "not allowed");
        assert_eq!((first_free(""), first_free(text)), (100_000, 300_010));
    }
}
