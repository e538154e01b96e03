//! Finds and changes the links between containers and networks, and takes them down or up.

use vswitch_proto::api::{Error, ErrorKind};
use vswitch_proto::command::{Attachment, Command};
use vswitch_proto::id::{ContainerId, NetworkId};

use crate::control::change::{Change, in_turn};
use crate::control::commit::commit;
use crate::control::order::Subject;
use crate::shared::{error, find_container};
use vswitch_state::{Container, Snapshot, State};

/// Sets the link of an interface up or down.
pub async fn set_link(
    change: Change<'_>,
    container: &str,
    link_name: &str,
    is_up: bool,
) -> Result<(), Error> {
    change_link(change, container, link_name, move |container, network, before| {
        let set = |is_down| Command::SetLink { container, network, is_down };
        Ok((set(!is_up), set(before.is_down)))
    })
    .await
}

/// Changes the settings of the link between a container and a network, such as its impairment. `commands` returns two state
/// machine commands: one that applies the change, and one that undoes it if the host cannot be configured accordingly.
pub(super) async fn change_link(
    change: Change<'_>,
    container: &str,
    link_name: &str,
    commands: impl FnOnce(ContainerId, NetworkId, &Attachment) -> Result<(Command, Command), Error>
    + Send
    + 'static,
) -> Result<(), Error> {
    let (container, network) = find_link(&change.control.snapshot(), container, link_name)?;
    in_turn(change, Some(Subject::Container(container)), move |turn| async move {
        let state = turn.control.state();
        let attachment = state.container(&container).and_then(|container| container.attachment(&network));
        let attachment =
            attachment.ok_or_else(|| error(ErrorKind::Conflict, "the container was just disconnected"))?;
        let (command, undo) = commands(container, network, attachment)?;
        commit(&turn.control, turn.id, command, Some(undo)).await.map(|_| ())
    })
    .await
}

/// Finds a container's link by interface name or network name.
pub fn find_link(
    seen: &Snapshot,
    reference: &str,
    link_name: &str,
) -> Result<(ContainerId, NetworkId), Error> {
    let state = &seen.local;
    let found = find_container(seen.view(), reference)?;
    // Each endpoint of a Docker container has its own container record in the state.
    let parts = || state.containers().filter(|part| part.shown_id() == found.shown_id());
    let links: Vec<(ContainerId, NetworkId, String)> = parts()
        .flat_map(|part| part.attachments.iter().map(move |attachment| (part, attachment)))
        .map(|(part, attachment)| (part.id, attachment.network, interface(state, part, attachment)))
        .collect();
    let mut named = links.iter().filter(|(_, _, interface)| interface == link_name);
    match (named.next(), named.next()) {
        (Some((container, network, _)), None) => return Ok((*container, *network)),
        (Some(_), Some(_)) => {
            let message = format!(
                "container {} has several interfaces named {link_name}; specify the network instead: {reference}:NETWORK",
                state.name_in_commands(found)
            );
            return Err(error(ErrorKind::Conflict, message));
        }
        (None, _) => {}
    }
    let in_network = |part: &Container| {
        let network = seen.view().find_attached(&part.id, link_name).ok()?;
        part.attachment(&network).map(|_| (part.id, network))
    };
    if let Some(link) = parts().find_map(in_network) {
        return Ok(link);
    }
    let interfaces: Vec<&str> = links.iter().map(|(_, _, interface)| interface.as_str()).collect();
    let has = match interfaces.iter().any(|interface| !interface.is_empty()) {
        true => format!("it has {}", interfaces.join(", ")),
        false if links.is_empty() => "it is not connected to any network".into(),
        false => "specify the network, since the container is not running".into(),
    };
    let name = state.name_in_commands(found);
    let message = format!("container {name} has no interface or network {link_name:?}: {has}");
    Err(error(ErrorKind::NotFound, message))
}

/// Returns the name of an attachment's interface, or an empty string if it has none yet.
fn interface(state: &State, container: &Container, attachment: &Attachment) -> String {
    let endpoint = state.endpoint_at(&container.id, &attachment.network);
    match endpoint.and_then(|endpoint| endpoint.interface.as_ref()) {
        Some(interface) => interface.name(),
        None => attachment.interface.as_ref().map(ToString::to_string).unwrap_or_default(),
    }
}
