//! `vswitchctl lab down`: removes a lab from all of its hosts.

use std::collections::{BTreeMap, BTreeSet};

use vswitch_lab::HostName;
use vswitch_lab::plan::{self, Hosts, Plan};

use super::directory::{Directory, hosts_of, set_hosts};
use super::part::{Request, Seen};
use super::sites::{Here, Sites, check};
use super::{Wanted, no_lab};
use crate::args::LabArgs;
use crate::client::Client;
use crate::failure::{Failure, complain, print, warn};
use crate::interrupt::never;

pub async fn execute(client: Client, args: LabArgs, force: bool) -> Result<u8, Failure> {
    let here = Here::of(&client).await?;
    let Wanted { name: lab, .. } = Wanted::of(&here, args.name.as_ref(), args.source.path())?;
    let directory = Directory::lock(&here.info, &lab).await?;
    // Read the lab again, because another command may have changed it while this one waited for the lock.
    let Wanted { file, hosts, .. } = Wanted::of(&here, args.name.as_ref(), args.source.path())?;
    let mut sites =
        Sites::connect(&client, &here.hello, Some(directory), BTreeSet::new(), hosts, &never()).await;
    let forgotten = if force { std::mem::take(&mut sites.silent) } else { BTreeMap::new() };
    forgotten.values().for_each(warn);
    let begin = |host: &HostName| (Some(host.clone()), (Request::Begin(lab.clone()), Vec::new()));
    let begins = sites.others().map(begin).collect();
    sites.ask(begins, &never()).await?;
    let seen = sites.look(Some(&lab), &here.hello, &never()).await?;
    if let Some(file) = file {
        check(&seen, &lab, &here, &file)?;
    }
    let is_empty = |seen: &Seen| seen.found.nodes.is_empty() && seen.found.networks.is_empty();
    if seen.values().all(is_empty) && sites.silent.is_empty() {
        set_hosts(&here.labs, &lab, &[].into())?;
        if forgotten.is_empty() {
            return Err(no_lab(&lab));
        }
    }
    // Keep the networks that span hosts if any host is unreachable, because they are still in use there.
    let is_whole = sites.silent.is_empty();
    let plan = |(host, seen): (&Option<HostName>, &Seen)| {
        (host.clone(), plan::down(&seen.found, host.is_none() && is_whole))
    };
    let plans: Hosts<Plan> = seen.iter().map(plan).collect();
    let removed = sites.remove(&plans).await;
    let mut left = sites.occupied(&seen, hosts_of(&here.labs, &lab));
    left.retain(|host| sites.silent.contains_key(host) || removed.is_err() && !forgotten.contains_key(host));
    set_hosts(&here.labs, &lab, &left)?;
    let silent = std::mem::take(&mut sites.silent);
    let closed = sites.close(&lab).await;
    removed.and(closed)?;
    let mut silent = silent.into_values();
    if let Some(last) = silent.next_back() {
        silent.for_each(complain);
        return Err(Failure::new(
            last.code(),
            format_args!("{last}; run lab down again later to remove the nodes on that host"),
        ));
    }
    print(format!("{lab}\n"))?;
    Ok(0)
}
