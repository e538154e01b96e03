//! Removes directories in which nodes may have created files as other users.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use vswitch_cli::client::{Call, Client};
use vswitch_cli::failure::{FAILED, Failure};
use vswitch_proto::api::{Created, Run, RunNetwork};
use vswitch_proto::command::Bind;

use crate::directory::is_forwarded;

/// Mount point of the directory's parent in the container that removes the directory.
const PARENT: &str = "/tmp/parent";

/// Removes a directory with everything in it, if it exists. `directory` must be an absolute path.
pub async fn remove(client: &Client, directory: &Path) -> Result<(), Failure> {
    let remove_here = || match fs::remove_dir_all(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    };
    let failed = |reason: String| {
        Failure::new(FAILED, format_args!("cannot remove {}: {reason}", directory.display()))
    };
    match remove_here() {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            remove_in_container(client, directory).await.map_err(|failure| failed(failure.to_string()))?;
            remove_here().map_err(|error| failed(format!("{error}; remove it as root")))
        }
        removed => removed.map_err(|error| failed(error.to_string())),
    }
}

/// Runs `rm` in a temporary container, whose root may delete the files of all users that nodes can have. The container mounts the
/// parent, because a mount of the directory itself would follow a symbolic link in its place.
async fn remove_in_container(client: &Client, directory: &Path) -> Result<(), Failure> {
    let Some((parent, name)) = directory.to_str().and_then(|path| path.rsplit_once('/')) else {
        return Ok(());
    };
    // On another host, the same path would be another directory.
    if is_forwarded(client, &client.fetch(Call::get(&["info"])).await?) {
        return Ok(());
    }

    let mut request = Run {
        command: vec!["rm".into(), "-rf".into(), format!("{PARENT}/{name}")],
        networks: vec![RunNetwork { network: "none".into(), ..RunNetwork::default() }],
        auto_remove: true,
        start: true,
        ..Run::default()
    };
    let bind =
        Bind { source: format!("{parent}/"), target: PARENT.into(), read_only: false, create_source: false };
    request.settings.binds.push(bind);

    let created: Created = client.fetch(Call::post(&["containers"]).body(&request)).await?;
    match client.perform(Call::post(&["containers", &created.id, "wait"]).timeout(None)).await {
        Err(failure) if failure.is_not_found() => Ok(()),
        waited => waited,
    }
}
