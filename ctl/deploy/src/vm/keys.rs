//! The SSH keys with which a user logs in to a guest. Only public keys are read.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;
use tokio::time::timeout;
use vswitch_cli::failure::warn;
use vswitch_cli::private_file;
use vswitch_lab::seed::public_key;

/// Name of the private key in a virtual machine's directory. It lets users log in who have no key of their own on the guest's host.
pub const OWN_KEY: &str = "key";

/// Maximum size of a file with public keys.
const FILE_BYTES_MAX: usize = 1 << 16;

/// Maximum time for the SSH agent to list its keys.
const AGENT_TIMEOUT: Duration = Duration::from_secs(5);

pub fn ssh_directory() -> Option<PathBuf> {
    Some(std::env::home_dir()?.join(".ssh"))
}

/// Returns the public keys in `~/.ssh/*.pub` and in the SSH agent.
pub async fn user_keys() -> Vec<String> {
    let entries = ssh_directory().and_then(|directory| fs::read_dir(directory).ok()).into_iter().flatten();
    let paths = entries.flatten().map(|entry| entry.path());
    let files = paths.filter(|path| path.extension().is_some_and(|end| end.eq_ignore_ascii_case("pub")));
    let mut keys: BTreeSet<String> = files.flat_map(|path| read(&path)).collect();
    let listed = Command::new("ssh-add").arg("-L").stdin(Stdio::null()).kill_on_drop(true).output();
    if let Ok(Ok(output)) = timeout(AGENT_TIMEOUT, listed).await {
        keys.extend(String::from_utf8_lossy(&output.stdout).lines().filter_map(public_key));
    }
    keys.into_iter().collect()
}

/// Returns the public half of a virtual machine's own key, which is created on first use. Returns nothing without OpenSSH.
pub async fn own_key(directory: &Path) -> Vec<String> {
    if !directory.join(OWN_KEY).exists() {
        let mut command = Command::new("ssh-keygen");
        command
            .args(["-q", "-t", "ed25519", "-N", "", "-C", "vswitch", "-f", OWN_KEY])
            .current_dir(directory);
        // The guest is still usable through its console and with the user's keys.
        let _ = command.stdin(Stdio::null()).output().await;
    }
    let public = directory.join(OWN_KEY).with_extension("pub");
    if public.exists() { read(&public) } else { Vec::new() }
}

/// Returns the public keys in a file, and warns if it skips anything but comments and certificates.
fn read(path: &Path) -> Vec<String> {
    let skip = |problem: &dyn Display| warn(format_args!("skipping an SSH key: {problem}"));
    let shown = path.display();

    // Reading a pipe would block.
    if !path.is_file() {
        skip(&format_args!("{shown} is not a regular file; replace or remove it"));
        return Vec::new();
    }
    let Ok(bytes) = private_file::read(path, FILE_BYTES_MAX).inspect_err(|failure| skip(failure)) else {
        return Vec::new();
    };

    // The comment of a key may be in any code page.
    let (text, ..) = encoding_rs::UTF_8.decode(&bytes);
    let lines = text.lines().map(str::trim);
    let lines: Vec<&str> = lines.filter(|line| !line.is_empty() && !line.starts_with('#')).collect();

    let is_certificate = |line: &str| line.split(' ').next().is_some_and(|kind| kind.contains("-cert-"));
    if lines.is_empty() || lines.iter().any(|line| public_key(line).is_none() && !is_certificate(line)) {
        skip(&format_args!(
            "{shown} is not in OpenSSH's public key format; save it as UTF-8 with one line for each key, or convert it with \
             'ssh-keygen -i'"
        ));
    }

    lines.into_iter().filter_map(public_key).collect()
}
