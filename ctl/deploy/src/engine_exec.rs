//! Tells the user how to run a command in a node with an image, where `vswitchctl exec` cannot.

use vswitch_cli::client::{Call, Client};
use vswitch_cli::failure::Failure;
use vswitch_lab::labels;
use vswitch_lab::plan::STARTING_SUFFIX;
use vswitch_proto::api::Container;

/// Returns the error with the engine's `exec` command, or `None` if the container is not a lab node with an image.
pub async fn engine_exec_advice(
    client: &Client,
    container: &str,
    flags: &[String],
    command: &[String],
) -> Option<Failure> {
    let found: Container = client.fetch(Call::get(&["containers", container])).await.ok()?;
    if found.kind != "adopted" {
        return None;
    }

    let engine = found.config.labels.get(labels::ENGINE)?;
    let name = found.name.trim_start_matches('/');
    let name = name.strip_suffix(STARTING_SUFFIX).unwrap_or(name);

    let mut words = vec![engine.as_str(), "exec"];
    words.extend(flags.iter().map(String::as_str));
    words.push(name);
    words.extend(command.iter().map(String::as_str));

    let line = shlex::try_join(words).ok()?;
    Some(Failure::usage(format_args!("{name} is a node with an image; run `{line}`")))
}
