//! Files in a container's directory.
//!
//! A container that keeps crashing must not wear out an SD card. An automatic restart therefore creates and syncs no files
//! ([`prepare_restart`]), and hosts files, which change whenever a neighbor starts or stops, are kept in memory ([`link_hosts`]).
//!
//! The exit status must not get lost if the disk fills up or turns read-only, or a job that has succeeded would run again. Its
//! space is therefore reserved at the start, and the tmpfs is the last resort.

use std::borrow::Cow;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read};
use std::net::IpAddr;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use nix::unistd::geteuid;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use vswitch_proto::api::Exit;
use vswitch_proto::command::Dns;

use crate::launch::Launch;
use crate::protocol::Status;
use vswitch_sys::lock;
use vswitch_sys::netns::boot_id;
use vswitch_sys::replace::{self, ignore_absent};
pub use vswitch_sys::replace::{LEASE_WAIT_MAX as HOSTS_TIMEOUT, Written};

const PUBLIC: u32 = 0o644;
const PRIVATE: u32 = 0o600;

/// Size of a JSON file that is overwritten in place. A disk writes one sector atomically.
const SECTOR: usize = 512;

/// A blank file that reserves disk space, and becomes `exit.json` when the container exits.
const RESERVED_EXIT: &str = "exit.json.new";

/// Keeps the directory of the hosts files from being removed while a file is added to it.
static HOSTS_DIRECTORY: Mutex<()> = Mutex::new(());

/// Size limit for updating a container's `resolv.conf`, in bytes. A larger file is left unchanged.
const RESOLV_CONF_BYTES_MAX: u64 = 64 << 10;

/// Marker comment on the first line of a container's `resolv.conf`. While it is present, vswitch updates the `nameserver` line
/// below it when the container's networks change.
pub const KEPT: &str = "# The next line follows the container's networks for as long as this one is here.\n";

const NAME_SERVER: &str = "nameserver ";

/// Choice of the DNS server that a container uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResolverWay {
    /// The container uses the host's DNS servers, unless it was configured with its own.
    Host,
    Given,
    /// The container uses a gateway, which forwards queries to the container's configured servers or to the host's servers. The
    /// address is `None` while the container has no network.
    Gateway(Option<IpAddr>),
}

/// Generates a container's `resolv.conf`. Settings that were not requested are copied from `host`, the host's `resolv.conf`.
pub fn resolv_conf(host: &str, way: ResolverWay, requested: &Dns) -> String {
    if way == ResolverWay::Host {
        return with_dns(host, requested);
    }
    // Omit the host's DNS servers, which may be unreachable from the container.
    let is_other = |line: &&str| !line.trim_start().starts_with("nameserver");
    let lines = host.lines().filter(is_other);
    let ResolverWay::Gateway(server) = way else {
        return with_dns(&lines.map(|line| format!("{line}\n")).collect::<String>(), requested);
    };
    let base: String = lines.filter_map(for_gateway).map(|line| format!("{line}\n")).collect();
    let text = with_dns(&base, &Dns { servers: Vec::new(), ..requested.clone() });
    format!("{KEPT}{}{text}", name_server_line(server))
}

/// Removes the `timeout` and `attempts` options from a line of the host's `resolv.conf`. These options apply per server, but the
/// container has to wait while the gateway tries all servers.
fn for_gateway(line: &str) -> Option<Cow<'_, str>> {
    let is_for_server = |word: &str| word.starts_with("timeout:") || word.starts_with("attempts:");
    let mut words = line.split_whitespace();
    if words.next() != Some("options") || !words.clone().any(is_for_server) {
        return Some(line.into());
    }
    let rest: Vec<&str> = words.filter(|word| !is_for_server(word)).collect();
    (!rest.is_empty()).then(|| format!("options {}", rest.join(" ")).into())
}

fn name_server_line(server: Option<IpAddr>) -> String {
    server.map_or_else(String::new, |server| format!("{NAME_SERVER}{server}\n"))
}

/// Replaces the DNS server in a container's `resolv.conf`, unless a user has changed the file. A running container sees the
/// change immediately. Waits up to `time_limit` for processes that have the file open.
pub fn write_name_server(dir: &Path, server: Option<IpAddr>, time_limit: Duration) -> io::Result<()> {
    let bytes = read_resolv_conf(dir)?;
    let is_whole = (bytes.len() as u64) < RESOLV_CONF_BYTES_MAX;
    let Some(rest) = bytes.strip_prefix(KEPT.as_bytes()).filter(|_| is_whole) else { return Ok(()) };
    let first_bytes = match rest.strip_prefix(NAME_SERVER.as_bytes()) {
        Some(_) => rest.iter().position(|byte| *byte == b'\n').map_or(rest.len(), |end| end + 1),
        None => 0,
    };
    let after = [KEPT.as_bytes(), name_server_line(server).as_bytes(), &rest[first_bytes..]].concat();
    if after != bytes {
        replace::in_place(&dir.join("resolv.conf"), &after, time_limit)?;
    }
    Ok(())
}

/// Reads a container's `resolv.conf`. A very large file is truncated.
pub fn read_resolv_conf(dir: &Path) -> io::Result<Vec<u8>> {
    read_up_to(&dir.join("resolv.conf"), RESOLV_CONF_BYTES_MAX)
}

fn read_up_to(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    // The container may have written arbitrary data to the file, and may hold a file lease that would block `open`.
    let file = File::options().read(true).custom_flags(libc::O_NONBLOCK).open(path)?;
    let mut bytes = Vec::new();
    file.take(bytes_max).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Returns a `resolv.conf(5)` in which each requested setting replaces the corresponding setting in `base`, as in Docker.
fn with_dns(base: &str, requested: &Dns) -> String {
    if requested.is_empty() {
        return base.into();
    }

    let of_base = |keyword: &str| -> Vec<String> {
        let words = base.lines().filter_map(|line| line.trim_start().strip_prefix(keyword));
        words.filter(|rest| rest.starts_with([' ', '\t'])).map(|rest| rest.trim().to_owned()).collect()
    };
    let either = |requested: Vec<String>, keyword: &str| {
        if requested.is_empty() { of_base(keyword) } else { requested }
    };
    let joined = |words: &[String]| if words.is_empty() { Vec::new() } else { vec![words.join(" ")] };

    let mut text = String::new();
    let search =
        if requested.search == ["."] { Vec::new() } else { either(joined(&requested.search), "search") };
    let servers = either(requested.servers.iter().map(ToString::to_string).collect(), "nameserver");
    let options = either(joined(&requested.options), "options");

    for (keyword, values) in [("search", search), ("nameserver", servers), ("options", options)] {
        for value in values {
            text.push_str(&format!("{keyword} {value}\n"));
        }
    }

    text
}

/// Creates the container's directory and the files that its shim reads. This is called before each start. It keeps the log and
/// removes the exit status of the previous run.
pub fn prepare(launch: &Launch, hosts: &str, resolv_conf: &str) -> io::Result<()> {
    DirBuilder::new().mode(0o700).recursive(true).create(&launch.dir)?;
    for name in ["exit.json", "shim.json", "shim.sock"] {
        ignore_absent(fs::remove_file(launch.dir.join(name)))?;
    }
    write_launch(launch, hosts, resolv_conf)
}

/// Like [`prepare`], but for an automatic restart. The status files are blanked, so that the shim can reuse them. They are not
/// synced, so a power failure may leave an earlier run's status. That run also ended in a restart, so the result is the same.
pub fn prepare_restart(launch: &Launch, hosts: &str, resolv_conf: &str) -> io::Result<()> {
    let is_reusable = |status: Status| !status.stopped_by_host && status.boot_id == boot_id().ok();
    let blank = |name| overwrite(&launch.dir.join(name), b"");
    if read_status(&launch.dir)?.is_some_and(is_reusable) && blank("exit.json") && blank("shim.json") {
        write_launch(launch, hosts, resolv_conf)?;
        // A socket file cannot be reused, so the shim creates it on the tmpfs.
        let socket = linked_hosts(&launch.dir).map(|hosts| hosts.with_extension("sock"));
        socket.iter().try_for_each(|stale| ignore_absent(fs::remove_file(stale)))?;
        // A long link needs a disk block, which a socket in the container's directory does not.
        let link = launch.dir.join("shim.sock");
        set_link(&link, socket).or_else(|_| set_link(&link, None))
    } else {
        prepare(launch, hosts, resolv_conf)
    }
}

fn write_launch(launch: &Launch, hosts: &str, resolv_conf: &str) -> io::Result<()> {
    let dir = &launch.dir;
    let linked = linked_hosts(dir).map(|path| update(&path, hosts.as_bytes(), PUBLIC));
    // If the tmpfs is full, a regular file replaces the link.
    if !matches!(linked, Some(Ok(()))) {
        remove_linked_hosts(dir)?;
        update(&dir.join("hosts"), hosts.as_bytes(), PUBLIC)?;
    }
    update(&dir.join("hostname"), format!("{}\n", launch.hostname).as_bytes(), PUBLIC)?;
    update(&dir.join("resolv.conf"), resolv_conf.as_bytes(), PUBLIC)?;
    update(&dir.join("config.json"), &serde_json::to_vec(launch)?, PRIVATE)
}

/// Replaces a file, unless it already has this content and mode.
fn update(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let is_ours = |found: fs::Metadata| found.mode() & 0o7777 == mode && found.uid() == geteuid().as_raw();
    let is_current = fs::metadata(path).is_ok_and(is_ours)
        && read_up_to(path, content.len() as u64 + 1).is_ok_and(|found| found == content);
    if is_current { Ok(()) } else { replace::by_rename(path, content, mode) }
}

/// Overwrites a small existing file without syncing it, and pads it with spaces. Returns whether that was possible.
fn overwrite(path: &Path, json: &[u8]) -> bool {
    let Ok(file) = File::options().write(true).open(path) else { return false };
    json.len() <= SECTOR
        && file.metadata().is_ok_and(|found| found.len() <= SECTOR as u64)
        && file.write_all_at(&[json, &[b' '; SECTOR][json.len()..]].concat(), 0).is_ok()
}

/// Like [`overwrite`], but also syncs the file.
fn overwrite_durably(path: &Path, json: &[u8]) -> bool {
    overwrite(path, json) && File::open(path).and_then(|file| file.sync_all()).is_ok()
}

/// Makes the hosts file of the container in `dir` a symbolic link into the directory `shared`, which is created if necessary.
/// Unless that directory is private and on a tmpfs, the container gets a regular file. Call this before [`prepare`].
pub fn link_hosts(dir: &Path, shared: Option<&Path>) -> io::Result<()> {
    DirBuilder::new().mode(0o700).recursive(true).create(dir)?;
    let Some(shared) = shared else { return set_link(&dir.join("hosts"), None) };
    let link = dir.join("hosts");
    let target = std::path::absolute(shared)?.join(dir.file_name().unwrap_or_default());
    let is_in_memory = |path| statfs(path).is_ok_and(|found| found.filesystem_type() == TMPFS_MAGIC);
    let _adding = lock(&HOSTS_DIRECTORY);
    let is_usable = shared.parent().is_some_and(is_in_memory)
        && DirBuilder::new().mode(0o700).recursive(true).create(shared).is_ok()
        && is_private(shared)
        && (target.exists() || File::create(&target).is_ok());
    set_link(&link, is_usable.then_some(target))
}

/// Makes `link` a symbolic link to `target`, or removes it if there is no target.
fn set_link(link: &Path, target: Option<PathBuf>) -> io::Result<()> {
    if target.is_some() && fs::read_link(link).ok() == target {
        return Ok(());
    }
    ignore_absent(fs::remove_file(link))?;
    target.map_or(Ok(()), |target| symlink(target, link))
}

/// Returns the path of the shim's socket. The working directory must be the container's directory.
pub(super) fn socket_path() -> PathBuf {
    fs::read_link("shim.sock").unwrap_or_else(|_| "./shim.sock".into())
}

fn is_private(dir: &Path) -> bool {
    fs::symlink_metadata(dir)
        .is_ok_and(|found| found.uid() == geteuid().as_raw() && found.mode() & 0o077 == 0)
}

/// Returns the file that [`link_hosts`] created. After a reboot, another user may have created its directory.
fn linked_hosts(dir: &Path) -> Option<PathBuf> {
    fs::read_link(dir.join("hosts")).ok().filter(|target| target.parent().is_some_and(is_private))
}

fn remove_linked_hosts(dir: &Path) -> io::Result<()> {
    let Some(target) = linked_hosts(dir) else { return Ok(()) };
    let _removing = lock(&HOSTS_DIRECTORY);
    ignore_absent(fs::remove_file(target.with_extension("sock")))?;
    ignore_absent(fs::remove_file(target.with_extension("exit")))?;
    ignore_absent(fs::remove_file(&target))?;
    // This succeeds only for the last container.
    _ = target.parent().map(fs::remove_dir);
    Ok(())
}

/// Replaces the content of a container's hosts file; see [`replace`]. A running container sees the change immediately. Waits up
/// to `time_limit` for processes that have the file open.
pub fn write_hosts(dir: &Path, content: &str, time_limit: Duration) -> io::Result<Written> {
    if dir.join("hosts").is_symlink() && linked_hosts(dir).is_none() {
        return Err(io::Error::new(
            io::ErrorKind::NotFound,
            "its directory was removed; restart the container",
        ));
    }
    replace::in_place(&dir.join("hosts"), content.as_bytes(), time_limit)
}

/// Marks the directory of a container that is about to be removed, by deleting the configuration that each start writes. Unlike
/// creating a file, this works on a full disk.
pub fn mark_for_removal(dir: &Path) -> io::Result<()> {
    ignore_absent(fs::remove_file(dir.join("config.json")))
}

/// Returns whether [`mark_for_removal`] was called since the container's last start.
pub fn is_marked_for_removal(dir: &Path) -> bool {
    matches!(dir.join("config.json").try_exists(), Ok(false))
}

/// Removes the directory of a container that is not running. A missing directory is not an error.
pub fn remove(dir: &Path) -> io::Result<()> {
    remove_linked_hosts(dir)?;
    ignore_absent(fs::remove_dir_all(dir))
}

/// Reads the configuration that a container was started with.
pub fn read_config(dir: &Path) -> io::Result<Launch> {
    Ok(serde_json::from_slice(&fs::read(dir.join("config.json"))?)?)
}

/// An exit status that is kept on the tmpfs, because `exit.json` could not be written. It names its shim, so that it is never
/// mistaken for the status of a later run.
#[derive(Serialize, Deserialize)]
struct ExitInMemory {
    shim_pid: i32,
    shim_start_ticks: u64,
    exit: Exit,
}

/// Reserves disk space for the exit status, unless [`prepare_restart`] has left a blank `exit.json`.
pub(super) fn reserve_exit(dir: &Path) {
    if !dir.join("exit.json").exists() {
        // The container can run without the reserve.
        let _ = fs::write(dir.join(RESERVED_EXIT), [b' '; SECTOR]);
    }
}

/// Writes `exit.json` for the run that `status` describes. If that fails, the exit status is kept on the tmpfs if possible, and
/// the error is still returned.
pub(super) fn write_exit(dir: &Path, status: &Status, exit: &Exit) -> io::Result<()> {
    let Err(error) = write_exit_to_disk(dir, &serde_json::to_vec(exit)?) else { return Ok(()) };

    if let Some(hosts) = linked_hosts(dir) {
        let Status { shim_pid, shim_start_ticks, .. } = *status;
        let json = serde_json::to_vec(&ExitInMemory { shim_pid, shim_start_ticks, exit: exit.clone() })?;
        // The daemon still gets the status from the shim, if it is running.
        let _ = fs::write(hosts.with_extension("exit"), json);
    }
    Err(error)
}

fn write_exit_to_disk(dir: &Path, json: &[u8]) -> io::Result<()> {
    let path = dir.join("exit.json");
    if overwrite(&path, json) {
        return Ok(());
    }

    let reserved = dir.join(RESERVED_EXIT);
    if overwrite_durably(&reserved, json) {
        return fs::rename(reserved, path);
    }
    replace::by_rename(&path, json, PRIVATE)
}

/// Reads the status that [`write_exit`] has written. Returns `None` if the container has not exited.
///
/// # Errors
/// Fails if the file cannot be read, for example because no file descriptor is available.
pub(super) fn read_exit(dir: &Path) -> io::Result<Option<Exit>> {
    if let Some(exit) = read_json(&dir.join("exit.json"))? {
        return Ok(Some(exit));
    }

    let Some(hosts) = linked_hosts(dir) else { return Ok(None) };
    let Some(kept) = read_json::<ExitInMemory>(&hosts.with_extension("exit"))? else { return Ok(None) };
    let is_of_last_run = read_status(dir)?.is_some_and(|status| {
        status.shim_pid == kept.shim_pid && status.shim_start_ticks == kept.shim_start_ticks
    });
    Ok(is_of_last_run.then_some(kept.exit))
}

pub(super) fn write_status(dir: &Path, status: &Status) -> io::Result<()> {
    let path = dir.join("shim.json");
    let json = serde_json::to_vec(status)?;
    // While a shim runs, `exit.json` exists only after `prepare_restart`. A host shutdown must be recorded durably.
    let may_reuse = dir.join("exit.json").exists() && !status.stopped_by_host;
    if may_reuse && overwrite(&path, &json) {
        return Ok(());
    }

    match replace::by_rename(&path, &json, PRIVATE) {
        // Overwriting needs no free space.
        Err(_) if overwrite_durably(&path, &json) => Ok(()),
        written => written,
    }
}

/// Reads `shim.json`. Returns `None` if no shim has written it.
pub(super) fn read_status(dir: &Path) -> io::Result<Option<Status>> {
    read_json(&dir.join("shim.json"))
}

/// Parses a JSON file. Returns `None` if the file is missing, is blank or has an unexpected format.
fn read_json<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    match fs::read(path) {
        Ok(json) => Ok(serde_json::from_slice(&json).ok()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Creates `shim.err`, which receives the shim's standard error.
pub(super) fn error_file(dir: &Path) -> io::Result<File> {
    let path = dir.join("shim.err");
    // Truncating an empty file would still write its inode.
    let has_content = fs::metadata(&path).is_ok_and(|found| found.len() > 0);
    File::options().create(true).write(true).truncate(has_content).mode(PRIVATE).open(path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{MetadataExt, PermissionsExt};

    use vswitch_proto::command::LabSpec;
    use vswitch_proto::id::ContainerId;

    #[test]
    fn requested_resolver_settings_replace_lines_of_their_kind() {
        let base =
            "# a comment\nsearch host.example\nnameserver 192.0.2.1\nnameserver 192.0.2.2\noptions edns0\n";
        let servers = vec!["198.51.100.1".parse().unwrap(), "2001:db8::1".parse().unwrap()];
        let dns = Dns { servers, ..Dns::default() };
        assert_eq!(with_dns(base, &Dns::default()), base);
        assert_eq!(
            with_dns(base, &dns),
            "search host.example\nnameserver 198.51.100.1\nnameserver 2001:db8::1\noptions edns0\n"
        );
        let words = |list: &[&str]| list.iter().map(|&word| word.to_owned()).collect::<Vec<_>>();
        let dns =
            Dns { search: words(&["a.example", "b.example"]), options: words(&["ndots:1", "rotate"]), ..dns };
        assert_eq!(
            with_dns("# a comment\n", &dns),
            "search a.example b.example\nnameserver 198.51.100.1\nnameserver 2001:db8::1\noptions ndots:1 rotate\n"
        );
        let none = Dns { search: words(&["."]), ..Dns::default() };
        assert_eq!(with_dns(base, &none), "nameserver 192.0.2.1\nnameserver 192.0.2.2\noptions edns0\n");
    }

    #[test]
    fn containers_get_the_resolver_of_their_network() {
        let host = "# a comment\nnameserver 127.0.0.53\nsearch host.example\n";
        let gateway = ResolverWay::Gateway(Some("10.0.0.1".parse().unwrap()));
        let none = Dns::default();
        assert_eq!(resolv_conf(host, ResolverWay::Host, &none), host);
        let kept = resolv_conf(host, gateway, &none);
        // With `ndots:0`, musl would ignore the search domains.
        let rest = "# a comment\nsearch host.example\n";
        assert_eq!(kept, format!("{KEPT}nameserver 10.0.0.1\n{rest}"));
        assert_eq!(resolv_conf(host, ResolverWay::Gateway(None), &none), format!("{KEPT}{rest}"));
        let timed = "options timeout:1 edns0 attempts:1\nsearch a\n options\ttimeout:2\noptions trust-ad\n";
        let kept = resolv_conf(timed, gateway, &none);
        assert_eq!(kept, format!("{KEPT}nameserver 10.0.0.1\noptions edns0\nsearch a\noptions trust-ad\n"));
        assert_eq!(resolv_conf(timed, ResolverWay::Host, &none), timed);
        let given = Dns {
            servers: vec!["192.0.2.53".parse().unwrap()],
            search: vec!["a.example".into()],
            options: vec!["ndots:2".into()],
        };
        let rest = "search a.example\noptions ndots:2\n";
        assert_eq!(resolv_conf(host, gateway, &given), format!("{KEPT}nameserver 10.0.0.1\n{rest}"));
        let direct = "search a.example\nnameserver 192.0.2.53\noptions ndots:2\n";
        assert_eq!(resolv_conf(host, ResolverWay::Given, &given), direct);
    }

    #[test]
    fn the_name_server_changes_unless_the_file_was_changed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("resolv.conf");
        let set = |server: Option<&str>| {
            let server = server.map(|server| server.parse().unwrap());
            write_name_server(dir.path(), server, Duration::ZERO).unwrap();
            fs::read_to_string(&path).unwrap()
        };
        fs::write(&path, format!("{KEPT}nameserver 10.0.0.1\nnameserver 192.0.2.1\nsearch a\n")).unwrap();
        let rest = "nameserver 192.0.2.1\nsearch a\n";
        assert_eq!(set(Some("fd00::1")), format!("{KEPT}nameserver fd00::1\n{rest}"));
        assert_eq!(set(Some("fd00::1")), format!("{KEPT}nameserver fd00::1\n{rest}"));
        fs::write(&path, format!("{KEPT}nameserver 10.0.0.1\nsearch a\n")).unwrap();
        assert_eq!(set(None), format!("{KEPT}search a\n"));
        assert_eq!(set(Some("10.0.0.1")), format!("{KEPT}nameserver 10.0.0.1\nsearch a\n"));
        fs::write(&path, rest).unwrap();
        assert_eq!(set(Some("10.0.0.1")), rest);
        // Comments may have any encoding.
        fs::write(&path, [KEPT.as_bytes(), b"nameserver 10.0.0.1\n# caf\xe9\n"].concat()).unwrap();
        write_name_server(dir.path(), "10.0.0.2".parse().ok(), Duration::ZERO).unwrap();
        let expected = [KEPT.as_bytes(), b"nameserver 10.0.0.2\n# caf\xe9\n"].concat();
        assert_eq!(fs::read(&path).unwrap(), expected);
    }

    fn status_of_shim(shim_pid: i32) -> Status {
        Status {
            shim_pid,
            shim_start_ticks: 1,
            protocol: 0,
            init_pid: shim_pid + 1,
            init_start_ticks: 1,
            boot_id: None,
            started: true,
            stopped_by_host: false,
        }
    }

    #[test]
    fn an_exit_status_in_memory_applies_only_to_its_own_run() {
        let temp = tempfile::tempdir_in("/dev/shm").unwrap();
        let dir = temp.path().join("container");
        let shared = temp.path().join("hosts");
        link_hosts(&dir, Some(&shared)).unwrap();
        write_status(&dir, &status_of_shim(10)).unwrap();
        // A directory in its place keeps the file from being written.
        fs::create_dir(dir.join(RESERVED_EXIT)).unwrap();

        let exit = Exit { exit_code: 3, error: String::new() };
        write_exit(&dir, &status_of_shim(10), &exit).unwrap_err();
        assert_eq!(read_exit(&dir).unwrap(), Some(exit));

        write_status(&dir, &status_of_shim(20)).unwrap();
        assert_eq!(read_exit(&dir).unwrap(), None);
        remove(&dir).unwrap();
        assert!(!shared.exists());
    }

    #[test]
    fn a_second_start_keeps_the_log_and_forgets_the_end() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("containers/x");
        let launch = Launch {
            id: ContainerId([7; 32]),
            dir: dir.clone(),
            spec: LabSpec::default(),
            hostname: "box".into(),
            host_network: false,
            hidden: Vec::new(),
            files: dir.clone(),
            network_of: None,
            cgroup: None,
        };
        prepare(&launch, "127.0.0.1 localhost\n", "").unwrap();
        assert_eq!(read_config(&dir).unwrap(), launch);
        assert_eq!(fs::read_to_string(dir.join("hostname")).unwrap(), "box\n");
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!(
            (mode(&dir), mode(&dir.join("hosts")), mode(&dir.join("config.json"))),
            (0o700, 0o644, 0o600)
        );

        write_exit(&dir, &status_of_shim(10), &Exit { exit_code: 3, error: String::new() }).unwrap();
        assert_eq!(read_exit(&dir).unwrap().map(|exit| exit.exit_code), Some(3));
        fs::write(dir.join("log"), "kept").unwrap();
        prepare(&launch, "", "").unwrap();
        assert_eq!(read_exit(&dir).unwrap(), None);
        assert_eq!(fs::read_to_string(dir.join("log")).unwrap(), "kept");

        let inode = fs::metadata(dir.join("hosts")).unwrap().ino();
        write_hosts(&dir, "10.0.0.1 a\n", HOSTS_TIMEOUT).unwrap();
        assert_eq!(fs::metadata(dir.join("hosts")).unwrap().ino(), inode);
        remove(&dir).unwrap();
        remove(&dir).unwrap();
        assert!(!dir.exists());
    }
}
