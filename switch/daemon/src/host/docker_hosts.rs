//! Repairs the line for a Docker container's own IPv4 address in its `/etc/hosts`.
//!
//! Docker 28.0 to 29.0 mistake every IPv4 address from a plugin for an IPv6 address (`getEtcHostsAddrs`), however the plugin
//! writes it. The line then starts with `::ffff:`, or is missing if the container has no IPv6.
//!
//! Docker calls `EndpointOperInfo` after it has written the line, and before the container's program runs. Its API cannot be used
//! at that time, because it is not served yet when containers start at boot. The file is therefore found through the container's
//! shim, whose working directory is the OCI bundle.

use std::fs::{self, File};
use std::io::{self, Read};
use std::net::Ipv4Addr;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use serde_json::Value;
use vswitch_proto::id::ContainerId;

use super::interface::docker::engine_namespace;
use super::trusted_process::is_trusted;
use crate::shared::{Daemon, blocking};
use vswitch_sys::netns::{NetNs, NetNsId};

/// Maximum size of a file that is read. A container can write to its hosts file.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// Returns the new contents of a hosts file, given the old contents, an address and the container's names.
type Edit = fn(&str, Ipv4Addr, &str) -> String;

/// Corrects the line for an endpoint that has joined its container.
pub async fn repair(daemon: &Daemon, endpoint: &ContainerId) {
    edit_for(daemon, endpoint, repaired).await;
}

/// Removes the line for an endpoint that leaves its container, because Docker does not recognize the corrected line as its own.
pub async fn remove(daemon: &Daemon, endpoint: &ContainerId) {
    edit_for(daemon, endpoint, without_line).await;
}

fn repaired(text: &str, address: Ipv4Addr, names: &str) -> String {
    let line = format!("{address}\t{names}\n");
    let text = text.replace(&format!("\n::ffff:{line}"), &format!("\n{line}"));
    let is_omitted = !text.contains("ip6-localhost") && !text.contains(&format!("\n{address}\t"));
    if is_omitted { text + &line } else { text }
}

fn without_line(text: &str, address: Ipv4Addr, names: &str) -> String {
    text.replace(&format!("\n{address}\t{names}\n"), "\n")
}

async fn edit_for(daemon: &Daemon, endpoint: &ContainerId, edit: Edit) {
    let state = daemon.state();
    let sandbox = state.container(endpoint).and_then(|container| container.owner()?.sandbox.clone());
    let address = state.endpoints_of(endpoint).find_map(|endpoint| endpoint.interface.as_ref()?.ipv4);
    let (Some(sandbox), Some(address), Ok(engine)) = (sandbox, address, engine_namespace(&daemon.config))
    else {
        return;
    };
    let edited = blocking(move || match Shim::find(Path::new(&sandbox), engine.id()) {
        Some(shim) => shim.edit_hosts(address, edit),
        None => Ok(()),
    });
    if let Err(error) = edited.await {
        tracing::warn!(%error, %address, "cannot check a Docker container's own address in its /etc/hosts");
    }
}

/// The `/proc` directory of the process that supervises a container.
struct Shim(PathBuf);

impl Shim {
    /// Finds the process in the engine's network namespace that has a child in the namespace `sandbox`. Returns `None` if the
    /// container has exited, or has no process yet, as before Docker 28.
    fn find(sandbox: &Path, engine: NetNsId) -> Option<Shim> {
        let id = |file: fs::Metadata| NetNsId { device: file.dev(), inode: file.ino() };
        let namespace_of = |process: &Path| fs::metadata(process.join("ns/net")).ok().map(id);
        // If Docker has a private mount namespace, the path is valid only for the shim.
        let visible = NetNs::open(sandbox).ok().map(|namespace| namespace.id());

        fs::read_dir("/proc").ok()?.flatten().find_map(|process| {
            let namespace = namespace_of(&process.path())
                .filter(|own| *own != engine && visible.is_none_or(|visible| visible == *own))?;

            let status = fs::read(process.path().join("status")).ok()?;
            let status = String::from_utf8_lossy(&status);
            let parent = status.lines().find_map(|line| line.strip_prefix("PPid:"))?;
            let shim = Shim(Path::new("/proc").join(parent.trim()));

            // An untrusted process could name any file as its hosts file.
            let is_shim = is_trusted(&shim.0)
                && namespace_of(&shim.0)? == engine
                && id(shim.open(sandbox, OFlag::O_RDONLY).ok()?.metadata().ok()?) == namespace;
            (is_shim && shim.0.join("cwd/config.json").is_file()).then_some(shim)
        })
    }

    /// Opens a path as the shim sees it.
    fn open(&self, path: &Path, access: OFlag) -> io::Result<File> {
        let flags = access | OFlag::O_CLOEXEC | OFlag::O_NONBLOCK;
        let how = OpenHow::new().flags(flags).resolve(ResolveFlag::RESOLVE_IN_ROOT);
        Ok(openat2(File::open(self.0.join("root"))?, path, how)?.into())
    }

    /// Edits the hosts file that Docker generated for the container. A file that the user mounted instead is left alone.
    fn edit_hosts(&self, address: Ipv4Addr, edit: Edit) -> io::Result<()> {
        let bundle = fs::read_link(self.0.join("cwd"))?;
        let spec: Value =
            serde_json::from_str(&read(&self.open(&bundle.join("config.json"), OFlag::O_RDONLY)?)?)?;

        let generated = Path::new(bundle.file_name().unwrap_or_default()).join("hosts");
        let mounts = spec["mounts"].as_array().into_iter().flatten();
        let mut sources = mounts.filter_map(|mount| mount["source"].as_str()).map(Path::new);
        let Some(path) = sources.find(|source| source.ends_with(&generated)) else { return Ok(()) };

        let hostname = read(&self.open(&path.with_file_name("hostname"), OFlag::O_RDONLY)?)?;
        let hostname = spec["hostname"].as_str().unwrap_or(hostname.trim());
        let names = own_names(hostname, spec["linux"]["sysctl"]["kernel.domainname"].as_str());

        // The file is mounted into the container, so it cannot be replaced.
        let file = self.open(path, OFlag::O_RDWR)?;
        let old = read(&file)?;
        let new = edit(&old, address, &names);
        if new != old {
            file.write_all_at(new.as_bytes(), 0)?;
            file.set_len(new.len() as u64)?;
        }
        Ok(())
    }
}

/// Returns the names that Docker writes after a container's address: the full name, and its first label if it has several.
fn own_names(hostname: &str, domain: Option<&str>) -> String {
    let full = domain.map_or_else(|| hostname.to_owned(), |domain| format!("{hostname}.{domain}"));
    match full.split_once('.') {
        Some((first, _)) => format!("{full} {first}"),
        None => full,
    }
}

fn read(file: &File) -> io::Result<String> {
    let text = io::read_to_string(file.take(FILE_BYTES_MAX))?;
    if text.len() as u64 == FILE_BYTES_MAX { Err(io::ErrorKind::FileTooLarge.into()) } else { Ok(text) }
}
