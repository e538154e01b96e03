//! Completes the request that starts a node of kind `vm` with facts that only the node's host knows.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::process::Command;
use tokio::time::{Instant, sleep};
use vswitch_cli::client::{Call, Client};
use vswitch_cli::failure::{FAILED, Failure, warn};
use vswitch_lab::vm::{self, Vm};
use vswitch_lab::{Lab, Node};
use vswitch_proto::api::{Network, Run};
use vswitch_proto::id::Name;
use vswitch_proto::qemu::{self, Qemu};

/// Maximum time to wait until this host has learned of a network that another host has just created.
const NETWORK_TIMEOUT: Duration = Duration::from_secs(30);

/// Interval between checks for such a network.
const POLL: Duration = Duration::from_millis(100);

/// Adds QEMU's command line and sockets to the request that creates a node's container.
pub async fn add_qemu(
    client: &Client,
    lab: &Lab,
    node: &Node,
    vm: &Vm,
    request: &mut Run,
) -> Result<(), Failure> {
    let qemu = installed_qemu().await?;
    let mut mtus = BTreeMap::new();
    for (network, _) in vm::networks(lab, node).into_values() {
        mtus.insert(network, mtu_of(client, network).await?);
    }
    let (command, warnings) = vm.command(lab, node, qemu, &mtus);
    warnings.iter().for_each(warn);
    (request.command, request.sockets) = (command, Some(vm.sockets(qemu)));
    Ok(())
}

/// Finds out the version of this host's QEMU.
async fn installed_qemu() -> Result<Qemu, Failure> {
    let output = Command::new(vm::PROGRAM).arg("--version").output().await;
    let version =
        output.ok().and_then(|output| qemu::parse_version(&String::from_utf8_lossy(&output.stdout)));
    let missing = || {
        Failure::new(FAILED, format_args!("cannot run {}; install QEMU for nodes of kind vm", vm::PROGRAM))
    };
    // Only QEMU itself finds out whether its container may use KVM.
    Ok(Qemu { version: version.ok_or_else(missing)?, has_kvm: false })
}

/// Asks vswitchd for a network's MTU. The topology file may not set one, and the management network may belong to another lab.
async fn mtu_of(client: &Client, network: &Name) -> Result<u32, Failure> {
    let deadline = Instant::now() + NETWORK_TIMEOUT;
    loop {
        match client.fetch::<Network>(Call::get(&["networks", network.as_str()])).await {
            Err(failure) if failure.is_not_found() && Instant::now() < deadline => sleep(POLL).await,
            found => return Ok(found?.mtu.unwrap_or(qemu::DEFAULT_MTU)),
        }
    }
}
