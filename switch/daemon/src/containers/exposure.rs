//! Warns about containers that could serve the host's files to other machines.
//!
//! A command that is harmless in an image, such as `httpd -f`, serves the host's root directory in a container with `--rootfs /`.

use vswitch_proto::command::{LabSpec, PortRequest};
use vswitch_runtime::Root;
use vswitch_state::{Container, View};

use crate::endpoints::ports::has_external_network;
use crate::shared::{Daemon, find_container};

/// Returns a warning if a container runs as root on the host's files, and other machines can connect to it.
pub fn warning(daemon: &Daemon, reference: &str) -> Option<String> {
    let snapshot = daemon.snapshot();
    let view = snapshot.view();
    let container = find_container(view, reference).ok()?;
    let spec = container.lab()?;

    // The ports of a virtual machine lead to its guest, which does not see the host's files.
    if Root::of(spec) != Root::Host || spec.sockets.is_some() || !runs_as_root(spec) {
        return None;
    }

    let network_owner = view.local.container(&spec.network_of.unwrap_or(container.id))?;
    if !has_public_port(view, network_owner) && !has_lan_address(view, network_owner) {
        return None;
    }

    Some(format!(
        "other machines can reach container {}, which runs as root on the host's files and could expose them: run it with --user, or \
         replace --rootfs / with volumes",
        container.name
    ))
}

fn runs_as_root(spec: &LabSpec) -> bool {
    let user_and_group = spec.settings.user.as_deref().unwrap_or_default();
    let user = user_and_group.split(':').next().unwrap_or_default();
    matches!(user, "" | "root") || user.parse() == Ok(0_u32)
}

fn has_public_port(view: View<'_>, container: &Container) -> bool {
    has_external_network(view, &container.attachments)
        && !container.port_requests().iter().all(is_on_loopback)
}

fn is_on_loopback(port: &PortRequest) -> bool {
    port.host_ip.is_some_and(|ip| ip.to_canonical().is_loopback())
}

fn has_lan_address(view: View<'_>, container: &Container) -> bool {
    let mut networks =
        container.attachments.iter().filter_map(|attachment| view.network(&attachment.network));
    networks.any(|network| network.has_parent() && network.kind.has_addresses())
}
