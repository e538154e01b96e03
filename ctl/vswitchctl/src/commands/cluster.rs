//! `vswitchctl cluster ...`: commands that change the cluster. The commands that show its state are in [`report`], and the
//! snapshot commands in [`snapshot`].

use std::io;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use vswitch_proto::address::HostPort;
use vswitch_proto::api::{
    ClusterFounded, ClusterInit, ClusterJoin, ClusterJoined, ClusterToken, JoinToken, Node, NodeAddress,
    TransferLeader,
};
use vswitch_proto::command::Role;
use vswitch_proto::text::decode;

use invitation::{how_to_join, invitation};

use super::outcome::each;
use crate::args::{
    CaCommand, ClusterCommand, JoinArgs, Nodes, RecoverArgs, Socket, TokenArgs, TokenCommand, TokenOutputArgs,
};
use crate::client::{Call, Client};
use crate::failure::{FAILED, Failure, NOT_FOUND, print, warn};
use crate::private_file;

mod invitation;
pub mod removal;
pub mod report;
mod snapshot;
mod upgrade;

/// Timeout of a join request, which may have to wait for an election and for the state transfer.
const JOIN_TIMEOUT: Duration = Duration::from_secs(120);
const LEADER_LOOKS_MAX: usize = 50;
const LEADER_LOOK_INTERVAL: Duration = Duration::from_millis(100);
const TOKEN_BYTES_MAX: usize = 4096;

pub async fn execute(client: &Client, command: ClusterCommand, socket: &Socket) -> Result<u8, Failure> {
    match command {
        ClusterCommand::Init(args) => init(client, args.advertise_addr).await,
        ClusterCommand::Join(args) => join(client, args).await,
        ClusterCommand::Leave { force } => leave(client, force).await,
        ClusterCommand::Status { stale, format } => report::status(client, stale, format.as_ref()).await,
        ClusterCommand::Members(args) => report::members(client, &args).await,
        ClusterCommand::Promote(Nodes { nodes }) => {
            each(client, nodes, |node| Call::post(&["nodes", node, "promote"])).await
        }
        ClusterCommand::Demote(Nodes { nodes }) => removal::demote(client, nodes).await,
        ClusterCommand::Remove(args) => removal::remove(client, args).await,
        ClusterCommand::UpdateAddr { node, address } => {
            let address = resolve(&address).await?[0];
            let call = Call::put(&["nodes", &node, "address"]).body(&NodeAddress { address });
            client.perform(call).await.map(|()| 0)
        }
        ClusterCommand::TransferLeader { node } => transfer_leader(client, node).await,
        ClusterCommand::Health(args) => report::health(client, &args).await,
        ClusterCommand::Upgrade { commit, format } => upgrade::execute(client, commit, format.as_ref()).await,
        ClusterCommand::Token(command) => token(client, command).await,
        ClusterCommand::Ca(CaCommand::Rotate { finish, format }) => {
            report::rotation(client, finish, format.as_ref()).await
        }
        ClusterCommand::Snapshot(command) => snapshot::execute(client, command).await,
        ClusterCommand::Recover(args) => Err(recover(&args, socket)),
        ClusterCommand::Hash { no_trunc, format } => report::hash(client, no_trunc, &format).await,
    }
}

async fn leave(client: &Client, force: bool) -> Result<u8, Failure> {
    client.perform(Call::post(&["cluster", "leave"]).query("force", &force.to_string())).await?;
    print("This node has left the cluster.\n")?;

    if force {
        warn(
            "if another node still lists this one, remove it there with `vswitchctl node rm --force --keep-tokens NAME`",
        );
    }
    Ok(0)
}

async fn init(client: &Client, advertise_addr: Option<String>) -> Result<u8, Failure> {
    let founded: ClusterFounded =
        client.fetch(Call::post(&["cluster", "init"]).body(&ClusterInit { advertise_addr })).await?;
    let node = founded.node.0;
    print(format!("Cluster initialized: this is node {node}, a voter.\n\n{}", invitation(&founded)))?;
    founded.warnings.iter().for_each(warn);
    Ok(0)
}

async fn join(client: &Client, args: JoinArgs) -> Result<u8, Failure> {
    let token = read_token(args.token)?;
    let mut addresses = Vec::new();
    for address in &args.addresses {
        addresses.extend(resolve(address).await?);
    }

    let has_name = args.addresses.iter().any(|address| address.as_ip().is_none());
    let names = if has_name { args.addresses } else { Vec::new() };
    let request = ClusterJoin {
        addresses,
        names,
        token,
        discard: args.discard,
        allow_unencrypted: args.allow_unencrypted,
        advertise_addr: args.advertise_addr,
    };
    let call = Call::post(&["cluster", "join"]).body(&request).timeout(Some(JOIN_TIMEOUT));
    let joined: ClusterJoined = client.fetch(call).await?;

    let and = match joined.role {
        Role::Voter => "; it votes once it has caught up",
        Role::Learner => ", a learner",
    };
    print(format!("This node has joined the cluster as node {}{and}.\n", joined.node.0))?;
    joined.warnings.iter().for_each(warn);
    Ok(0)
}

fn read_token(args: TokenArgs) -> Result<JoinToken, Failure> {
    let text = match (args.token, args.token_file) {
        (Some(token), _) => token,
        (None, Some(path)) => {
            let bytes = match path.to_str() {
                Some("-") => {
                    private_file::read_from(io::stdin(), Path::new("standard input"), TOKEN_BYTES_MAX)?
                }
                _ => private_file::read(&path, TOKEN_BYTES_MAX)?,
            };
            decode(&bytes).map_err(|error| Failure::usage(format_args!("{}: {error}", path.display())))?
        }
        (None, None) => return Err(Failure::usage("specify --token or --token-file")),
    };
    Ok(JoinToken(text.trim().into()))
}

/// Resolves a host name to at least one address.
async fn resolve(address: &HostPort) -> Result<Vec<SocketAddr>, Failure> {
    let found = tokio::net::lookup_host((address.host.as_str(), address.port)).await;
    let addresses: Vec<SocketAddr> = found.map(Iterator::collect).map_err(|error| {
        Failure::new(
            NOT_FOUND,
            format_args!("cannot find the address of {}: {error}; check the name", address.host),
        )
    })?;
    if addresses.is_empty() {
        return Err(Failure::new(NOT_FOUND, format_args!("{} has no address; check the name", address.host)));
    }
    Ok(addresses)
}

async fn transfer_leader(client: &Client, to: Option<String>) -> Result<u8, Failure> {
    let call = Call::post(&["cluster", "transfer-leader"]).body(&TransferLeader { to });
    client.perform(call).await?;
    // The transfer is complete, but this node may not know the new leader yet.
    for _ in 0..LEADER_LOOKS_MAX {
        let nodes: Vec<Node> = client.fetch(Call::get(&["nodes"])).await?;
        if let Some(leader) = nodes.iter().find(|node| node.is_leader) {
            print(format!("{} leads the cluster.\n", leader.name))?;
            break;
        }
        tokio::time::sleep(LEADER_LOOK_INTERVAL).await;
    }
    Ok(0)
}

async fn token(client: &Client, command: TokenCommand) -> Result<u8, Failure> {
    let (call, args) = match command {
        TokenCommand::Show(args) => (Call::get(&["cluster", "token"]), args),
        TokenCommand::Rotate(args) => (Call::post(&["cluster", "token", "rotate"]), args),
    };
    let TokenOutputArgs { role, quiet, output } = args;
    let role = Role::from(role);
    let ClusterToken { token, address, .. } = client.fetch(call.query("role", report::role(role))).await?;
    match output {
        Some(path) => private_file::write(&path, format!("{}\n", token.0).as_bytes())?,
        None if quiet => print(format!("{}\n", token.0))?,
        None => print(how_to_join(role, &token, address))?,
    }
    Ok(0)
}

/// Replaces this process with `vswitchd recover`. Returns only if that fails.
fn recover(args: &RecoverArgs, socket: &Socket) -> Failure {
    let program = vswitch_deploy::daemon_program();
    let mut command = Command::new(&program);
    command.args(["recover", "--force-new-cluster"]);
    command.args(args.lost.then_some("--lost")).args(args.keep_tokens.then_some("--keep-tokens"));
    for (flag, value) in [("--config", &args.config), ("--data-dir", &args.data_dir)] {
        if let Some(value) = value {
            command.arg(flag).arg(value);
        }
    }
    // Only vswitchd knows which socket its configuration names. A variable such as VSWITCH_CONFIG may be meant for another daemon.
    if socket.is_named && args.config.is_none() && args.data_dir.is_none() {
        command.arg("--client-socket").arg(&socket.path);
    }

    let error = command.exec();
    let program = program.display();
    Failure::new(FAILED, format_args!("cannot run {program}: {error}; install vswitchd on this host"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_read_from_where_it_is() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("token");
        std::fs::write(&path, " vswitch-1-voter-aa-bb\n").unwrap();
        let from = |token: Option<&str>, token_file| {
            read_token(TokenArgs { token: token.map(Into::into), token_file })
        };
        let expected = JoinToken("vswitch-1-voter-aa-bb".into());
        assert_eq!(from(None, Some(path.clone())).unwrap(), expected);
        assert_eq!(from(Some("vswitch-1-voter-aa-bb"), None).unwrap(), expected);
        // Notepad and Windows PowerShell save text files in this form.
        let line = "vswitch-1-voter-aa-bb\r\n";
        let utf16 = format!("\u{feff}{line}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        for file in [format!("\u{feff}{line}").into_bytes(), utf16] {
            std::fs::write(&path, file).unwrap();
            assert_eq!(from(None, Some(path.clone())).unwrap(), expected);
        }
        std::fs::write(&path, "x".repeat(TOKEN_BYTES_MAX + 1)).unwrap();
        assert_eq!(from(None, Some(path)).unwrap_err().code(), 2);
    }

    #[tokio::test]
    async fn names_become_addresses() {
        let ip = resolve(&"[::1]:80".parse().unwrap()).await.unwrap();
        assert_eq!(ip, ["[::1]:80".parse().unwrap()]);
        // A name with a leading hyphen is rejected without a DNS query.
        let failure = resolve(&"-no-such-host.invalid".parse().unwrap()).await.unwrap_err();
        assert_eq!(failure.code(), NOT_FOUND);
    }
}
