//! Runs vswitchd as an unprivileged user.

use std::ffi::OsString;
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;

use nix::sys::stat::{Mode, SFlag, makedev, mknod};

/// User and group ID of `nobody`.
pub const USER: u32 = 65_534;

/// Script that makes /dev/net/tun accessible to all users, as most distributions do, and runs a program as `nobody`.
const SCRIPT: &str = "mount --bind \"$0\" /dev/net/tun && \
    exec setpriv --reuid=65534 --regid=65534 --clear-groups --inh-caps=-all --pdeathsig=keep \"$@\"";

/// Makes `nobody` the owner of `dir`, and returns a command line that runs `program` as that user.
pub(super) fn words(dir: &Path, program: &Path) -> anyhow::Result<Vec<OsString>> {
    chown(dir, Some(USER), Some(USER))?;
    fs::set_permissions(dir, Permissions::from_mode(0o755))?;
    let device = dir.join("tun");
    mknod(&device, SFlag::S_IFCHR, Mode::empty(), makedev(10, 200))?;
    fs::set_permissions(&device, Permissions::from_mode(0o666))?;
    let words = ["unshare", "--mount", "sh", "-c", SCRIPT].map(OsString::from);
    Ok(words.into_iter().chain([device.into(), program.into()]).collect())
}
