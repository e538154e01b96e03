//! Versions and completions.

use serde::Serialize;
use vswitch_proto::api::Version;
use vswitch_proto::stored::Levels;

use crate::args::{Shell, VersionArgs};
use crate::client::{Call, Client};
use crate::completion;
use crate::failure::{Failure, print};
use crate::listing::show;

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Versions {
    client: ClientVersion,
    server: Option<ServerVersion>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ClientVersion {
    version: &'static str,
    api_version: &'static str,
    git_commit: String,
    protocol_levels: String,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ServerVersion {
    version: String,
    api_version: String,
    node_name: String,
    kernel: String,
    git_commit: String,
    protocol_levels: String,
}

/// Prints the version of the client even when the daemon cannot be reached, as docker does.
pub async fn version(client: &Client, args: VersionArgs, commit: &str) -> Result<u8, Failure> {
    let answer = client.fetch::<Version>(Call::get(&["version"])).await;
    let (server, failure) = match answer {
        Ok(v) => {
            let Version { version, api, node_name, kernel, commit, oldest_level, newest_level } = v;
            let git_commit = commit.unwrap_or_default();
            let protocol_levels = oldest_level.zip(newest_level).map(range).unwrap_or_default();
            (
                Some(ServerVersion {
                    version,
                    api_version: api,
                    node_name,
                    kernel,
                    git_commit,
                    protocol_levels,
                }),
                None,
            )
        }
        Err(failure) => (None, Some(failure)),
    };

    let own = ClientVersion {
        version: env!("CARGO_PKG_VERSION"),
        api_version: "v1",
        git_commit: commit.into(),
        protocol_levels: range((Levels::own().oldest, Levels::own().newest)),
    };

    let versions = Versions { client: own, server };
    print(show(args.format.as_ref(), &versions, for_people)?)?;
    failure.map_or(Ok(0), Err)
}

fn range((oldest, newest): (u8, u8)) -> String {
    format!("{oldest} to {newest}")
}

fn for_people(versions: &Versions) -> String {
    let Versions { client, server } = versions;
    let mut text = format!(
        "Client:\n Version:          {}\n API version:      {}\n Git commit:       {}\n Protocol levels:  {}\n",
        client.version, client.api_version, client.git_commit, client.protocol_levels
    );
    if let Some(server) = server {
        text.push_str(&format!(
            "\nServer:\n Version:          {}\n API version:      {}\n Git commit:       {}\n Protocol levels:  {}\n \
             Node:             {}\n Kernel:           {}\n",
            server.version, server.api_version, server.git_commit, server.protocol_levels, server.node_name, server.kernel
        ));
    }
    text
}

pub fn completion(shell: Shell) -> Result<u8, Failure> {
    print(match shell {
        Shell::Bash => completion::BASH,
        Shell::Zsh => completion::ZSH,
        Shell::Fish => completion::FISH,
    })?;
    Ok(0)
}
