//! Talks to systemd to create a scope unit for each container, and to find out whether the host is shutting down.
//!
//! Because of the scope, systemd stops a container at shutdown before it stops the daemon and the network, and waits for the
//! container's stop timeout. The scope also keeps the container's processes out of the daemon's unit. Without systemd, this
//! module does nothing.
#![forbid(unsafe_code)]

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use tokio::time::timeout;

use crate::config::Config;
use dbus::{Connection, Encoder};
use vswitch_runtime::shim::STOP_REQUEST;

mod dbus;

const MANAGER_PATH: &str = "/org/freedesktop/systemd1";
const MANAGER: &str = "org.freedesktop.systemd1.Manager";

/// D-Bus object path of the calling process's unit.
const OWN_UNIT_PATH: &str = "/org/freedesktop/systemd1/unit/self";
const UNIT: &str = "org.freedesktop.systemd1.Unit";
const SERVICE: &str = "org.freedesktop.systemd1.Service";

/// Timeout for an exchange with systemd, which does not respond while it reloads its units.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Time that systemd waits beyond a container's stop timeout, so that the shim can kill the container and record its exit code.
const STOP_MARGIN: Duration = Duration::from_secs(10);

/// The scope unit of a container (systemd.scope(5)).
#[derive(Debug)]
pub struct Scope {
    pub name: String,
    pub description: String,
    pub pids: Vec<i32>,
    pub stop_timeout: Duration,
}

/// Settings that a scope inherits from the daemon's own unit.
#[derive(Debug, Default)]
struct OwnUnit {
    name: Option<String>,
    device_policy: Option<String>,
    /// Each allowed device with its access mode.
    devices: Vec<(String, String)>,
}

/// Moves a container's processes into a new scope. A failure is only logged, since the container works without a scope.
pub async fn start_scope(config: &Config, scope: &Scope) {
    let starting = async {
        let Some(mut systemd) = connect(config).await? else { return Ok(()) };
        let own_unit = read_own_unit(&mut systemd).await?;
        let arguments = scope_arguments(scope, &own_unit);
        systemd.call(MANAGER_PATH, MANAGER, "StartTransientUnit", "ssa(sv)a(sa(sv))", arguments).await??;
        wait_for_job(&mut systemd, &scope.name).await
    };
    if let Err(error) = timeout(TIMEOUT, starting).await.unwrap_or_else(|late| Err(late.into())) {
        tracing::warn!(%error, unit = scope.name, "systemd did not create a scope; the container runs without one");
    }
}

/// Whether systemd is stopping all units, as it does at poweroff, at reboot and when a user's last session ends.
pub async fn is_shutting_down(config: &Config) -> bool {
    let asking = async {
        let mut systemd = connect(config).await.ok()??;
        systemd.property(MANAGER_PATH, MANAGER, "SystemState").await.ok()??.string().ok()
    };
    timeout(TIMEOUT, asking).await.is_ok_and(|state| state.as_deref() == Some("stopping"))
}

/// Asks systemd to delay killing the daemon long enough to stop containers with this stop timeout (sd_notify(3)).
pub fn extend_stop_timeout(stop_timeout: Duration) {
    let message = format!("EXTEND_TIMEOUT_USEC={}", (stop_timeout + 2 * STOP_MARGIN).as_micros());
    // Without a service manager this has no effect.
    let _ = sd_notify::notify(&[sd_notify::NotifyState::Stopping, sd_notify::NotifyState::Custom(&message)]);
}

/// Connects to the service manager of the system or of the daemon's user. `None` if there is none that this process may use.
///
/// Like systemctl(1), this uses systemd's own socket, which works without a D-Bus broker and until the end of a shutdown.
async fn connect(config: &Config) -> io::Result<Option<Connection>> {
    let runtime_dir =
        if config.is_of_user { std::env::var_os("XDG_RUNTIME_DIR") } else { Some("/run".into()) };
    let Some(socket) = runtime_dir.map(|dir| PathBuf::from(dir).join("systemd/private")) else {
        return Ok(None);
    };
    let Ok(stream) = tokio::net::UnixStream::connect(socket).await else { return Ok(None) };
    // A systemd outside this pid namespace appears as pid 0 and would misinterpret our pids.
    if stream.peer_cred()?.pid().is_none_or(|pid| pid == 0) {
        return Ok(None);
    }
    Connection::open(stream).await.map(Some)
}

/// Reads the name and device policy of the daemon's own systemd unit. They may be missing if the daemon was started from a shell.
async fn read_own_unit(systemd: &mut Connection) -> io::Result<OwnUnit> {
    let mut unit = OwnUnit::default();
    if let Some(mut name) = systemd.property(OWN_UNIT_PATH, UNIT, "Id").await? {
        unit.name = Some(name.string()?);
    }
    if let Some(mut policy) = systemd.property(OWN_UNIT_PATH, SERVICE, "DevicePolicy").await? {
        unit.device_policy = Some(policy.string()?);
    }
    if let Some(mut devices) = systemd.property(OWN_UNIT_PATH, SERVICE, "DeviceAllow").await? {
        unit.devices = devices.structs(|device| Ok((device.string()?, device.string()?)))?;
    }
    Ok(unit)
}

/// Encodes the arguments of `StartTransientUnit` (org.freedesktop.systemd1(5)).
fn scope_arguments(scope: &Scope, own_unit: &OwnUnit) -> Encoder {
    let mut arguments = Encoder::default();
    arguments.string(&scope.name);
    // `After=` is meant for shutdown only: the scope must not wait while the daemon's unit starts or stops.
    arguments.string("ignore-dependencies");

    arguments.structs(|properties| {
        properties.entry("Description", "s").string(&scope.description);
        properties.entry("PIDs", "au").array(|pids| scope.pids.iter().for_each(|pid| pids.u32(*pid as u32)));
        let needed = ["network.target", "remote-fs.target"].into_iter().chain(own_unit.name.as_deref());
        properties.entry("After", "as").array(|units| needed.for_each(|unit| units.string(unit)));
        properties.entry("KillSignal", "i").u32(STOP_REQUEST as u32);
        properties.entry("TimeoutStopUSec", "t").u64((scope.stop_timeout + STOP_MARGIN).as_micros() as u64);
        properties.entry("TasksMax", "t").u64(u64::MAX);
        // This also keeps the scope running when one of its processes runs out of memory.
        properties.entry("Delegate", "b").u32(1);
        properties.entry("CollectMode", "s").string("inactive-or-failed");

        if let Some(policy) = &own_unit.device_policy {
            properties.entry("DevicePolicy", "s").string(policy);
            properties.entry("DeviceAllow", "a(ss)").structs(|devices| {
                for (device, access) in &own_unit.devices {
                    devices.begin_struct().string(device);
                    devices.string(access);
                }
            });
        }
    });

    // No auxiliary units.
    arguments.structs(|_| {});
    arguments
}

/// Waits until the start job of a unit is done. Only then are the processes in the unit's control group.
async fn wait_for_job(systemd: &mut Connection, unit: &str) -> io::Result<()> {
    loop {
        let mut job = systemd.signal("JobRemoved").await?;
        let _id = job.u32()?;
        let _path = job.string()?;
        if job.string()? == unit {
            return match job.string()?.as_str() {
                "done" => Ok(()),
                result => Err(io::Error::other(format!(
                    "the systemd job that starts the scope finished with the result {result:?}"
                ))),
            };
        }
    }
}
