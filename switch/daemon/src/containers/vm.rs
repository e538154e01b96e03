//! Registers a virtual machine that another program runs. vswitchd gives it a socket in each of its networks.

use nix::unistd::{User, geteuid};
use vswitch_proto::api::{AddVm, Created, Error, ErrorKind, RunNetwork, SocketConfig};
use vswitch_proto::command::{ContainerKind, Settings, Sockets, VmSpec};
use vswitch_proto::id::ContainerId;

use super::adopt::{Adoption, add};
use super::settings;
use crate::config::Config;
use crate::control::change::{Change, in_turn};
use crate::control::order::Subject;
use crate::endpoints::connect::attachments;
use crate::shared::{blocking, error, random_bytes};

/// Registers a virtual machine. `client` is the ID of the requesting user, who owns the sockets by default.
pub async fn add_vm(mut change: Change<'_>, request: AddVm, client: u32) -> Result<Created, Error> {
    let AddVm { name, sockets, labels, mut networks, publish } = request;
    let sockets = resolve(&change.control.daemon.config, sockets, client).await?;

    let mut ports = Settings { publish, ..Settings::default() };
    settings::spell_alike(&mut ports);
    settings::check_ports(&ports)?;

    if networks.iter().any(|network| !network.endpoint.routes.is_empty()) {
        let message =
            "routes can be specified only for adopted containers: use the network option vswitch.route";
        return Err(error(ErrorKind::Invalid, message));
    }
    if networks.is_empty() {
        networks.push(RunNetwork { network: "bridge".into(), ..RunNetwork::default() });
    }

    let id = ContainerId(random_bytes());
    let attachments = attachments(&mut change, id, &name, None, networks).await?;
    let publish = ports.port_requests();
    let kind = ContainerKind::Vm(VmSpec { sockets, labels, publish: publish.clone() });
    let adoption = Adoption { id, name, kind, namespace: None, attachments, routes: Vec::new(), publish };
    in_turn(change, Some(Subject::Container(id)), move |turn| async move { add(&turn, adoption).await }).await
}

/// Converts the socket settings of a request to their stored form, in which the owner is a user ID.
pub(super) async fn resolve(
    config: &Config,
    wanted: SocketConfig,
    default_owner: u32,
) -> Result<Sockets, Error> {
    let SocketConfig { protocol, connect, owner } = wanted;
    let owner = match owner {
        None if config.is_of_user => geteuid().as_raw(),
        None => default_owner,
        // User IDs have another meaning in the daemon's user namespace.
        Some(_) if config.is_of_user => {
            let message = "a rootless vswitchd cannot give sockets to another user: omit --owner";
            return Err(error(ErrorKind::Invalid, message));
        }
        Some(user) => blocking(move || find_user(&user)).await?,
    };
    Ok(Sockets { protocol, connect, owner })
}

fn find_user(user: &str) -> Result<u32, Error> {
    // For chown(2), the highest ID means "unchanged".
    let number = user.parse::<u32>().ok().filter(|id| *id != u32::MAX);
    let found = number.or_else(|| Some(User::from_name(user).ok()??.uid.as_raw()));
    found.ok_or_else(|| {
        error(
            ErrorKind::Invalid,
            format!("there is no user {user:?}: specify a user name or ID with --owner"),
        )
    })
}
