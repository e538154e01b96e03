//! Commands for existing containers: restart, rename, update, top.

use vswitch_proto::api::{Top, Update};
use vswitch_proto::command::Limits;

use super::container::stop_call;
use super::outcome::each;
use crate::args::{RenameArgs, StopArgs, TopArgs, UpdateArgs};
use crate::client::{Call, Client};
use crate::failure::{Failure, print};
use crate::table::aligned;

/// Minimum column width in the output of `docker top`.
const COLUMN_WIDTH_MIN: usize = 20;

pub async fn restart(client: &Client, args: StopArgs) -> Result<u8, Failure> {
    each(client, args.references.containers, |container| stop_call(container, "restart", args.time)).await
}

pub async fn rename(client: &Client, args: &RenameArgs) -> Result<u8, Failure> {
    let call = Call::post(&["containers", &args.container, "rename"]).query("name", args.name.as_str());
    client.perform(call).await?;
    Ok(0)
}

pub async fn update(client: &Client, args: UpdateArgs) -> Result<u8, Failure> {
    let limits = Limits { memory_bytes: args.memory, nano_cpus: args.cpus, pids: args.pids_limit };
    if args.restart.is_none() && limits.is_empty() && args.rate.is_none() {
        return Err(Failure::usage("you must provide one or more flags when using this command"));
    }
    let request = Update { restart: args.restart, limits, rate: args.rate };
    each(client, args.references.containers, |container| {
        Call::post(&["containers", container, "update"]).body(&request)
    })
    .await
}

pub async fn top(client: &Client, args: TopArgs) -> Result<u8, Failure> {
    if !matches!(args.options.as_slice(), [] | [_] if args.options.first().is_none_or(|option| option == "-ef"))
    {
        return Err(Failure::usage("ps options are not supported; top always shows the columns of ps -ef"));
    }
    let Top { titles, processes } = client.fetch(Call::get(&["containers", &args.container, "top"])).await?;
    print(aligned(&[vec![titles], processes].concat(), COLUMN_WIDTH_MIN))?;
    Ok(0)
}
