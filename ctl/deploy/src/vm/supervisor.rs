//! The first process of a virtual machine's container, which builds QEMU's command line and runs it.
//!
//! On its own, QEMU cuts the guest's power when it receives SIGTERM, and keeps running with a paused guest when KVM fails. The
//! supervisor presses the guest's power button instead, and exits with an explanation when KVM fails. It also reports when QEMU has
//! started, which can take several seconds on a busy host.

use std::fs::{self, File};
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::ExitStatus;
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixListener;
use tokio::process::Command;
use tokio::signal::unix::{self, SignalKind};
use tokio::time::{sleep, timeout};
use vswitch_cli::failure::{FAILED, Failure, warn};
use vswitch_cli::private_file;
use vswitch_lab::image::Firmware;
use vswitch_lab::seed::{META_DATA, Seed};
use vswitch_lab::vm::{MONITOR, Vm, by_position};
use vswitch_proto::qemu::{DEVICES_VARIABLE, DISK_IN_CONTAINER, SEED_IN_CONTAINER};

use super::{find_qemu, probe_qemu};
use crate::container::Container;
use crate::directory::failed;
use crate::disk::{Disk, KNOWN_HOSTS, Settings, UEFI_CODE, UEFI_VARIABLES, legacy};
use crate::json_lines::line;

/// Exit code of a container whose guest has died under KVM.
pub const KVM_FAILED: u8 = 70;

/// Interval between presses of the power button. A guest that is still booting misses them.
const BUTTON_INTERVAL: Duration = Duration::from_secs(2);

/// The file that the supervisor creates in its container once QEMU has accepted its options and created the guest's devices.
const STARTED: &str = "/run/vswitch-guest/started";

/// Maximum time to wait for [`STARTED`]. Some options make QEMU wait indefinitely, for example for a client of a serial port.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Interval between checks for [`STARTED`].
const START_POLL: Duration = Duration::from_millis(250);

/// Waits until QEMU has started in a new container. Fails with QEMU's message if it exits instead.
pub(crate) async fn await_qemu(container: &Container, name: &str) -> Result<(), Failure> {
    let started = async {
        while container.exec(&["/bin/sh".into(), "-c".into(), format!("test -e {STARTED}")]).await.is_err() {
            container.check_running().await?;
            sleep(START_POLL).await;
        }
        Ok(())
    };
    timeout(START_TIMEOUT, started).await.unwrap_or_else(|_| {
        warn(format_args!(
            "QEMU is still starting; to see what it is waiting for, run: vswitchctl logs {name}"
        ));
        Ok(())
    })
}

/// Returns the error for a guest that has died under KVM.
pub fn kvm_failure() -> Failure {
    let message = "the guest crashed because KVM does not work on this host; for software emulation, run it again with \
                   'vm run --no-kvm', or set 'kvm: false' in the topology file";
    Failure::new(KVM_FAILED, message)
}

/// Prepares the disk and the seed, and returns QEMU's path and options.
async fn prepare(disk: &Disk) -> Result<(String, Vec<String>), Failure> {
    let description = disk.read()?;
    let Settings { hostname, vm, options, keys, qemu, .. } = &description.settings;
    let program = if Path::new(qemu).exists() { qemu.clone() } else { find_qemu()? };

    let devices = serde_json::from_str(&std::env::var(DEVICES_VARIABLE).unwrap_or_default());
    let mut devices =
        by_position(devices.map_err(|error| Failure::usage(format_args!("{DEVICES_VARIABLE}: {error}")))?);
    let (mut words, _) = vm.options(hostname, probe_qemu(&program).await?, &devices, options);

    disk.update_overlay(&program).await?;
    if !description.takes_static_addresses {
        devices.values_mut().for_each(|device| device.static_config = None);
    }
    if vm.needs_seed(options) {
        // The guest's identity depends on the first path of its image, and must survive a rename.
        let vm = Vm { disk: description.image.path.clone(), ..vm.clone() };
        write_seed(&Seed::new(&vm, hostname, &devices, keys), disk)?;
    }

    let flash = format!("-drive if=pflash,format=raw,file={DISK_IN_CONTAINER}");
    let firmware = match description.firmware() {
        Firmware::Bios => String::new(),
        Firmware::Uefi => format!("{flash}/{UEFI_CODE},readonly=on {flash}/{UEFI_VARIABLES}"),
        Firmware::Unknown => "-machine graphics=off".into(),
    };
    words.splice(..0, firmware.split_whitespace().map(String::from));
    Ok((program, words))
}

fn write_seed(seed: &Seed, disk: &Disk) -> Result<(), Failure> {
    if !fs::read_to_string(disk.file(META_DATA)).is_ok_and(|old| old.contains(&seed.instance_id)) {
        // cloud-init is about to generate new host keys.
        let _ = fs::write(disk.file(KNOWN_HOSTS), "");
        private_file::write_public(&disk.file(META_DATA), seed.instance_id.as_bytes())?;
    }
    let path = Path::new(SEED_IN_CONTAINER);
    fs::create_dir_all(path).map_err(|error| failed(path, &error))?;
    seed.files.iter().try_for_each(|(name, text)| private_file::write(&path.join(name), text.as_bytes()))
}

/// Runs QEMU until it exits, and returns its exit code. The arguments apply only to a `legacy` disk that no command has taken over
/// yet: the path and version of its image, and its stored options.
pub async fn supervise(image: Option<(String, String)>, mut stored: Vec<String>) -> Result<u8, Failure> {
    let failed = |error| Failure::new(FAILED, format_args!("cannot run QEMU: {error}"));
    let stop = unix::signal(SignalKind::terminate()).map_err(failed)?;

    let disk = Disk(Path::new(DISK_IN_CONTAINER).with_file_name(""));
    let (program, options) = &match image.filter(|_| !disk.exists()) {
        Some((image, version)) => {
            legacy::check_image(&image, &version)?;
            let program = find_qemu()?;
            if probe_qemu(&program).await?.version >= (9, 2) {
                let sockets = stored.iter_mut().filter(|word| word.contains(",id=vswitch"));
                sockets.for_each(|word| *word = word.replace(",reconnect=1", ",reconnect-ms=100"));
            }
            (program, stored)
        }
        None => prepare(&disk).await?,
    };

    // These files exist only if /run is a volume.
    let _ = [MONITOR, STARTED].map(fs::remove_file);
    let listener = UnixListener::bind(MONITOR).map_err(failed)?;
    let mut qemu = Command::new(program).args(options).spawn().map_err(failed)?;

    let status = tokio::select! {
        status = qemu.wait() => status.map_err(failed)?,
        Ok(()) = monitor_until_kvm_fails(listener, stop) => {
            qemu.kill().await.map_err(failed)?;
            return Err(kvm_failure());
        }
    };

    if has_aborted_under_kvm(status, options) {
        return Err(kvm_failure());
    }
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    Ok(code.and_then(|code| u8::try_from(code).ok()).unwrap_or(FAILED))
}

/// Serves QEMU's monitor connection. Presses the power button once `stop` has arrived. Fails when QEMU closes the connection.
async fn monitor_until_kvm_fails(listener: UnixListener, mut stop: unix::Signal) -> io::Result<()> {
    let (replies, mut commands) = listener.accept().await?.0.into_split();
    let mut replies = BufReader::new(replies).lines();
    let mut send = async |command: &str| commands.write_all(&line(&json!({"execute": command}))).await;
    send("qmp_capabilities").await?;
    send("query-status").await?;

    let mut pause = None;
    loop {
        tokio::select! {
            _ = stop.recv() => pause = Some(Duration::ZERO),
            () = sleep(pause.unwrap_or_default()), if pause.is_some() => {
                send("system_powerdown").await?;
                pause = Some(BUTTON_INTERVAL);
            }
            text = replies.next_line() => {
                let reply: Value = serde_json::from_str(&text?.ok_or(io::ErrorKind::UnexpectedEof)?)?;
                if reply["event"] == "STOP" {
                    send("query-status").await?;
                } else if reply["return"]["status"] == "internal-error" {
                    return Ok(());
                } else if reply["return"]["status"].is_string() {
                    fs::write(STARTED, "").unwrap_or_else(warn);
                }
            }
        }
    }
}

/// Whether QEMU has aborted while it used KVM, as it does when a nested KVM refuses the state of a virtual CPU.
fn has_aborted_under_kvm(status: ExitStatus, options: &[String]) -> bool {
    let accelerator = options.iter().skip_while(|option| *option != "-accel").nth(1);
    // Guests are x86-64 machines, which cannot use the KVM of another architecture.
    cfg!(target_arch = "x86_64")
        && status.signal() == Some(Signal::SIGABRT as i32)
        && accelerator.is_some_and(|name| name.starts_with("kvm"))
        && File::options().read(true).write(true).open("/dev/kvm").is_ok()
}
