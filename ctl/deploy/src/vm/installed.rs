//! Finds the host's QEMU, and checks what it supports.

use std::env::consts::ARCH;
use std::path::Path;
use std::process::Stdio;

use tokio::process::Command;
use vswitch_cli::failure::{FAILED, Failure};
use vswitch_lab::vm::GUEST_ARCH;
use vswitch_proto::qemu::{self, Qemu};

use super::{in_path, is_executable};
use crate::disk::Settings;

/// The QEMU of RHEL, Rocky Linux and AlmaLinux, which is outside the PATH and runs only guests of the host's architecture.
const RED_HAT_QEMU: &str = "/usr/libexec/qemu-kvm";

/// Returns the absolute path of the QEMU for guests of an architecture, such as `x86_64`.
pub fn locate_qemu(arch: &str) -> Option<String> {
    if let Some(program) = in_path(&format!("qemu-system-{arch}")) {
        return Some(program);
    }

    (arch == ARCH && is_executable(Path::new(RED_HAT_QEMU))).then(|| RED_HAT_QEMU.into())
}

/// Returns the QEMU for the guests that vswitch runs.
pub(super) fn find_qemu() -> Result<String, Failure> {
    locate_qemu(GUEST_ARCH).ok_or_else(|| no_qemu(&format!("qemu-system-{GUEST_ARCH}")))
}

/// Returns the QEMU for the next start of a guest that has used `stored` so far. Red Hat's QEMU never takes over, because it supports
/// less, and the user's own may only be missing from this command's PATH.
pub(super) fn next_qemu(stored: &str) -> String {
    find_qemu().ok().filter(|found| found != RED_HAT_QEMU).unwrap_or_else(|| stored.into())
}

fn no_qemu(program: &str) -> Failure {
    Failure::new(FAILED, format_args!("cannot run {program}; install QEMU to run virtual machines"))
}

/// Finds out the version of a QEMU.
pub(super) async fn probe_qemu(program: &str) -> Result<Qemu, Failure> {
    let version = qemu::parse_version(&output_of(program, &["--version"]).await);
    // Only QEMU itself finds out whether its container may use KVM.
    Ok(Qemu { version: version.ok_or_else(|| no_qemu(program))?, has_kvm: false })
}

/// Fails if a guest needs a seed for cloud-init, and its QEMU lists its block drivers without the one for that seed.
pub(super) async fn check_vvfat(settings: &Settings) -> Result<(), Failure> {
    if !settings.vm.needs_seed(&settings.options) {
        return Ok(());
    }

    let drivers = output_of(&settings.qemu, &["-drive", "format=help"]).await;
    if !drivers.contains("Supported formats") || drivers.contains("vvfat") {
        return Ok(());
    }

    let message = format!(
        "{} lacks the vvfat driver, which cloud-init's seed needs; put a qemu-system-{GUEST_ARCH} with vvfat in your PATH, or pass \
         your own seed with QEMU's option -cdrom and without user data, or connect your own QEMU or libvirt with vswitchctl vm add",
        settings.qemu
    );
    Err(Failure::new(FAILED, message))
}

/// Returns the standard output of a program, which is empty if the program cannot be run.
async fn output_of(program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).stdin(Stdio::null()).output().await;
    output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default()
}
