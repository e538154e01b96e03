//! Commands for existing containers: restart, rename, update, top.

use vswitch_deploy::vm::{self, Changes};
use vswitch_proto::api::{Container, Top, Update};
use vswitch_proto::command::Limits;
use vswitch_proto::qemu::is_supervisor;

use super::container::stop_call;
use super::guest::check_memory;
use super::outcome::for_each;
use crate::args::{RenameArgs, StopArgs, TopArgs, UpdateArgs};
use crate::client::{Call, Client};
use crate::failure::{Failure, print, warn};
use crate::table::aligned;

/// Minimum column width in the output of `docker top`.
const COLUMN_WIDTH_MIN: usize = 20;

pub async fn restart(client: &Client, args: StopArgs) -> Result<u8, Failure> {
    for_each(args.references.containers, async |name| {
        vm::start(client, name, stop_call(name, "restart", args.time)).await
    })
    .await
}

pub async fn rename(client: &Client, args: &RenameArgs) -> Result<u8, Failure> {
    let call = Call::post(&["containers", &args.container, "rename"]).query("name", args.name.as_str());
    client.perform_warned(call).await?;
    vm::record_name(client, args.name.as_str()).await.unwrap_or_else(warn);
    Ok(0)
}

pub async fn update(client: &Client, args: UpdateArgs) -> Result<u8, Failure> {
    let limits = Limits { memory_bytes: args.memory, nano_cpus: args.cpus, pids: args.pids_limit };
    if args.restart.is_none() && limits.is_empty() && args.rate.is_none() && args.disk_size.is_none() {
        return Err(Failure::usage("you must provide one or more flags when using this command"));
    }

    for_each(args.references.containers, async |name| {
        let mut request = Update { restart: args.restart, limits, rate: args.rate };
        let found: Container = client.fetch(Call::get(&["containers", name])).await?;
        if is_supervisor(&found.config.cmd) && (args.disk_size.is_some() || !limits.is_empty()) {
            vm::update(client, &found, &guest_changes(&mut request.limits, args.disk_size)?).await?;
        } else if args.disk_size.is_some() {
            return Err(Failure::usage(format_args!(
                "{name} has no disk; --disk-size is for the virtual machines that vswitch runs"
            )));
        }

        client.perform_warned(Call::post(&["containers", name, "update"]).body(&request)).await
    })
    .await
}

/// Turns limits into a guest's hardware, and lifts those limits from its container. A fraction of a CPU remains a limit.
fn guest_changes(limits: &mut Limits, disk_bytes: Option<u64>) -> Result<Changes, Failure> {
    const CPU: u64 = 1_000_000_000;
    let memory_bytes =
        check_memory(limits.memory_bytes.as_mut().map(std::mem::take).filter(|bytes| *bytes > 0))?;
    let cpus = limits
        .nano_cpus
        .as_mut()
        .filter(|nanos| **nanos > 0 && nanos.is_multiple_of(CPU))
        .map(std::mem::take);
    let cpus = cpus.map(|nanos| u8::try_from(nanos / CPU).map(u16::from)).transpose();
    let cpus = cpus.map_err(|_| Failure::usage("--cpus: a guest has at most 255 CPUs"))?;
    Ok(Changes { memory_bytes, cpus, disk_bytes, ..Changes::default() })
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
