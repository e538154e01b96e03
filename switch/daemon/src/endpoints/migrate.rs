//! Replaces the interfaces of running containers with the type that `--ports` selects.
//!
//! The new interface has the same name and addresses, so connections within a network continue after a short interruption.
//! Connections to external hosts are lost with the old interface.

use vswitch_proto::api::{Error, ErrorKind, Migrated};

use crate::control::Control;
use crate::control::host_jobs::HostJob;
use crate::control::jobs::Part;
use crate::shared::{error, find_container};
use vswitch_state::plan;
use vswitch_sys::netns::NetNs;

/// Replaces the interfaces of one container, or of all containers, that are not of the currently configured type.
///
/// # Errors
/// Fails if the container does not exist, or if an interface cannot be created. The creation is then retried in the background.
pub async fn migrate(control: &Control, container: Option<&str>) -> Result<Migrated, Error> {
    let seen = control.snapshot();
    let only = container.map(|reference| find_container(seen.view(), reference)).transpose()?.map(|c| c.id);
    let daemon = &control.daemon;
    let settings = control.daemon.settings();

    let mut migrated = Migrated::default();
    let mut replaced = Vec::new();
    for endpoint in seen.local.endpoints().filter(|e| only.is_none_or(|only| only == e.container)) {
        let Some(interface) = seen.view().interface(endpoint) else { continue };
        let Some(container) = seen.local.container(&endpoint.container) else { continue };
        if container.kind.sockets().is_some() {
            continue;
        }

        let is_made = daemon.dataplane.port_counters(interface.port).is_some();
        let Some(attach) = plan::attach_again(seen.view(), &endpoint.id, interface.port, &settings) else {
            continue;
        };
        let is_nested = control.host.namespaces.of(container).with(NetNs::is_nested).await.unwrap_or(false);
        let wants_veth = daemon.makes_veth_for(&attach, is_nested);
        if !is_made || daemon.veth_port(interface.port).is_some() == wants_veth {
            continue;
        }

        if container.owner().is_some() {
            // Skip Docker's containers, since Docker configures their interfaces.
            migrated.left.push(container.name.clone());
        } else {
            let (job, done) = HostJob::renew(attach);
            control.jobs.push((container.id, Part::Interfaces), job);
            replaced.push((container.name.clone(), done));
        }
    }

    for (name, done) in replaced {
        if let Ok(Some(reason)) = done.await {
            return Err(error(ErrorKind::Failed, reason));
        }
        migrated.containers.push(name);
    }

    for names in [&mut migrated.containers, &mut migrated.left] {
        names.sort();
        names.dedup();
    }
    Ok(migrated)
}
