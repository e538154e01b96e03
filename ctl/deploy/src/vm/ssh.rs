//! `vswitchctl vm ssh`: waits for a guest's SSH server, and runs `ssh` through a [relay](super::relay).

use std::ffi::OsString;
use std::net::IpAddr;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use nix::unistd::geteuid;
use tokio::io::AsyncReadExt;
use tokio::process::Command;
use tokio::time::{Instant, sleep};
use vswitch_cli::client::{Call, Client};
use vswitch_cli::failure::{CONFLICT, FAILED, Failure, complain};
use vswitch_lab::labels;
use vswitch_proto::api::{Container, Network};
use vswitch_proto::text::{natural_key, to_bytes};

use super::keys::{OWN_KEY, ssh_directory};
use super::supervisor::{KVM_FAILED, kvm_failure};
use super::{find, in_path, is_vm, own_program, relay};
use crate::disk::{Disk, KNOWN_HOSTS};

/// Default number of seconds to wait for a guest. Booting can take minutes in software emulation.
pub const TIMEOUT_S: u32 = 600;

/// Interval between checks that the virtual machine is still running.
const POLL: Duration = Duration::from_millis(500);

/// Time after which the user is told about waiting for the guest.
const NOTICE: Duration = Duration::from_secs(3);

/// Interval between attempts to connect to a relay that is starting, and the maximum number of attempts.
const RELAY_PAUSE: Duration = Duration::from_millis(20);
const RELAY_ATTEMPTS_MAX: u32 = 1500;

/// Options for every guest. Most of them override what the user may have configured for all hosts.
const OPTIONS: [&str; 12] = [
    "CanonicalizeHostname no",
    "CheckHostIP no",
    "ControlPath none",
    "HostKeyAlias guest",
    "LogLevel ERROR",
    "PreferredAuthentications publickey,keyboard-interactive,password",
    "ProxyUseFdpass no",
    "PubkeyAuthentication yes",
    "RemoteCommand none",
    "RequestTTY auto",
    "ServerAliveInterval 30",
    "StrictHostKeyChecking accept-new",
];

pub struct Login {
    /// Name or ID of the virtual machine.
    pub vm: String,
    pub user: String,
    /// Additional arguments for `ssh`, which take precedence over the defaults.
    pub options: Vec<OsString>,
    /// The words of the command, which the guest's shell interprets.
    pub command: Vec<String>,
    pub timeout_s: u32,
}

/// Logs in to a guest, and returns the exit code of `ssh`.
pub async fn ssh(client: &Client, login: Login) -> Result<u8, Failure> {
    let vm = find(client, &login.vm).await?;

    let no_ssh =
        |error| Failure::new(FAILED, format_args!("cannot run ssh: {error}; install the OpenSSH client"));
    Command::new("ssh").arg("-V").output().await.map_err(no_ssh)?;

    let timeout_s = login.timeout_s;
    with_relay(client, &vm, timeout_s, async |relay| {
        let status = command(client, &vm, relay, login)?.status().await.map_err(no_ssh)?;
        if status.code() == Some(u8::MAX.into()) {
            // At its log level, `ssh` is silent about a guest that has stopped responding.
            let message =
                format!("the SSH session with {} failed, or its command exited with code 255", name_of(&vm));
            return Err(Failure::new(u8::MAX, message));
        }
        Ok(status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(FAILED))
    })
    .await
}

/// Runs as the `ProxyCommand` of `ssh`. `target` is a virtual machine, or a relay that has already reached one.
pub async fn proxy(client: &Client, target: &str) -> Result<u8, Failure> {
    let found: Container = client.fetch(Call::get(&["containers", target])).await?;
    if !is_vm(&found.kind, &found.config.labels) {
        return relay::proxy(client, target).await;
    }
    with_relay(client, &found, TIMEOUT_S, async |relay| relay::proxy(client, relay).await).await
}

/// Waits for a guest's SSH server, and calls `connect` with the ID of a relay to it.
async fn with_relay(
    client: &Client,
    vm: &Container,
    timeout_s: u32,
    connect: impl AsyncFnOnce(&str) -> Result<u8, Failure>,
) -> Result<u8, Failure> {
    check_running(vm)?;
    let (network, address) = address_of(client, vm).await?;
    let relay = relay::start(client, &vm.id, &network, address).await?;

    let session = async {
        let mut control = client.forward(&relay, relay::PORT).await;
        for _ in 0..RELAY_ATTEMPTS_MAX {
            if !control.as_ref().is_err_and(|failure| !failure.is_not_found()) {
                break;
            }
            sleep(RELAY_PAUSE).await;
            control = client.forward(&relay, relay::PORT).await;
        }
        let mut control = control?;

        tokio::select! {
            ready = control.read_u8() => ready.map_err(|_| {
                Failure::new(FAILED, "the connection ended because vswitchd stopped or the virtual machine was removed")
            })?,
            failure = watch(client, &vm.id, timeout_s) => return failure,
        };
        connect(&relay).await
    };

    let result = session.await;
    relay::remove(client, &relay).await;
    result
}

fn name_of(vm: &Container) -> &str {
    vm.name.trim_start_matches('/')
}

fn check_running(vm: &Container) -> Result<(), Failure> {
    let name = name_of(vm);
    if vm.state.status == "running" {
        Ok(())
    } else if vm.state.exit_code == i32::from(KVM_FAILED) {
        Err(Failure::new(FAILED, format_args!("{name}: {}", kvm_failure())))
    } else {
        let message =
            format!("{name} is not running; see 'vswitchctl logs {name}', or run 'vswitchctl start {name}'");
        Err(Failure::new(CONFLICT, message))
    }
}

/// Returns the first network in which a relay can reach the guest, and the guest's address there.
async fn address_of(client: &Client, vm: &Container) -> Result<(String, IpAddr), Failure> {
    let mut endpoints: Vec<_> = vm.network_settings.networks.iter().collect();
    endpoints.sort_by_cached_key(|(_, endpoint)| natural_key(&endpoint.interface_name));

    let mut problem = "has no address in any network".to_owned();
    for (name, endpoint) in endpoints {
        let Ok(address) = endpoint.ip_address.parse().or(endpoint.global_ipv6_address.parse()) else {
            continue;
        };
        let network: Network = client.fetch(Call::get(&["networks", &endpoint.network_id])).await?;
        let has = |key: &str, value: &str| network.options.get(key).is_some_and(|found| found == value);
        if !has("vswitch.isolate", "on") && !has("com.docker.network.bridge.enable_icc", "false") {
            return Ok((network.id, address));
        }
        problem = format!("is in the network {name}, which isolates its endpoints");
    }

    let name = name_of(vm);
    Err(Failure::usage(format_args!(
        "{name} {problem}, so SSH cannot reach it; open its serial console on its host with: vswitchctl attach {name}"
    )))
}

/// Fails when the virtual machine stops or the time is up.
async fn watch(client: &Client, id: &str, timeout_s: u32) -> Result<u8, Failure> {
    let start = Instant::now();
    let mut is_announced = false;
    loop {
        sleep(POLL).await;
        let vm: Container = client.fetch(Call::get(&["containers", id])).await?;
        check_running(&vm)?;

        let name = name_of(&vm);
        if start.elapsed().as_secs() >= timeout_s.into() {
            let message = format!(
                "{name} did not accept an SSH connection within {timeout_s} s; check its console with: vswitchctl logs {name}"
            );
            return Err(Failure::new(FAILED, message));
        }

        if !is_announced && start.elapsed() >= NOTICE {
            complain(format_args!("waiting for {name} to accept SSH connections"));
            is_announced = true;
        }
    }
}

/// Returns the lines of an SSH configuration for a guest. `directory` is the guest's directory, escaped for `ssh`.
fn options(vm: &Container, directory: &str) -> Vec<String> {
    let mut options = Vec::from(OPTIONS.map(String::from));
    let is_own = |path: &&Path| path.metadata().is_ok_and(|found| found.uid() == geteuid().as_raw());
    let Some(path) = vm.config.labels.get(labels::VM_DIRECTORY).map(Path::new).filter(is_own) else {
        options.push("UserKnownHostsFile /dev/null".into());
        return options;
    };

    let stored = Disk(path.into()).read().map(|found| found.settings);
    let disk = if stored.is_ok() { vswitch_proto::qemu::DISK } else { "." };
    options.push(format!("UserKnownHostsFile \"{directory}/{disk}/{KNOWN_HOSTS}\""));
    options.push(format!("IdentityFile \"{directory}/{OWN_KEY}\""));

    // Naming one key turns off the default keys.
    let exists = |name: &&str| ssh_directory().is_some_and(|directory| directory.join(name).exists());
    let defaults = ["id_ed25519", "id_ecdsa", "id_rsa"].into_iter().filter(exists);
    options.extend(defaults.map(|name| format!("IdentityFile ~/.ssh/{name}")));

    // An agent's keys would be tried first, and a server allows only six attempts. A guest without a seed may need them.
    if stored.map_or(path.join("seed").exists(), |stored| stored.vm.needs_seed(&stored.options)) {
        options.push("IdentitiesOnly yes".into());
    }
    options
}

/// Returns an entry for `ssh_config` that matches a guest's name and `alias`.
pub async fn ssh_config(client: &Client, name: &str, alias: Option<&str>) -> Result<String, Failure> {
    let vm = find(client, name).await?;
    let own = own_program()?;
    let name = name_of(&vm);

    // The bare name keeps working when vswitchctl moves.
    let is_in_path = in_path("vswitchctl")
        .is_some_and(|path| Path::new(&path).canonicalize().is_ok_and(|path| path == Path::new(&own)));
    let socket = std::path::absolute(client.socket()).unwrap_or_default().display().to_string();
    let proxy =
        shlex::try_join([if is_in_path { "vswitchctl" } else { &own }, "-H", &socket, "vm", "proxy", name]);
    let proxy = proxy.map_err(Failure::usage)?.replace('%', "%%");

    let directory = vm.config.labels.get(labels::VM_DIRECTORY).cloned().unwrap_or_default();
    if directory.contains("${") || directory.contains(char::is_control) || proxy.contains(char::is_control) {
        return Err(Failure::usage(format_args!(
            "an SSH configuration cannot express the paths of {name}; use 'vswitchctl vm ssh'"
        )));
    }

    let options =
        options(&vm, &directory.replace('\\', "\\\\").replace('"', "\\\"").replace('%', "%%")).join("\n  ");
    let alias = alias.map(|alias| format!(" {alias}")).unwrap_or_default();
    Ok(format!("Host {name} {name}.vswitch{alias}\n  User root\n  ProxyCommand {proxy}\n  {options}\n"))
}

/// Builds the `ssh` command. Paths are passed in environment variables, because `ssh` and its shell interpret the text of options.
fn command(client: &Client, vm: &Container, relay: &str, login: Login) -> Result<Command, Failure> {
    let mut command = Command::new("ssh");
    command.env("VSWITCH_PROGRAM", own_program()?).env("VSWITCH_HOST", client.socket());
    command.args(login.options).arg(format!("-oProxyCommand=\"$VSWITCH_PROGRAM\" vm proxy {relay}"));
    command.envs(vm.config.labels.get(labels::VM_DIRECTORY).map(|directory| ("VSWITCH_VM", directory)));
    command.args(options(vm, "${VSWITCH_VM}").iter().map(|option| format!("-o{option}")));
    // The suffix keeps the user's settings for a real host of the same name from applying.
    command.args(["-l", &login.user, "--", &format!("{}.vswitch", name_of(vm))]);
    command.args(login.command.iter().map(|word| OsString::from_vec(to_bytes(word))));
    Ok(command)
}
