//! `vswitchctl lab up`: creates the missing parts of a lab on all of its hosts.

use std::collections::BTreeSet;

use vswitch_lab::plan::{self, Hosts, Plan};
use vswitch_lab::{HostName, Lab, Problem};

use super::copying::{self, Copied};
use super::directory::{Directory, hosts_of, set_hosts};
use super::file::{LabFile, check_path};
use super::part::{Make, Request, Seen};
use super::sites::{Here, Sites, check, found};
use super::survey::Member;
use super::{NODES, no_lab, show};
use crate::args::{LabUpArgs, Runtime};
use crate::client::Client;
use crate::failure::{CONFLICT, Failure, NOT_FOUND, complain, warn};
use crate::interrupt::{Stop, catch_signals, never};

/// The state of one `lab up` command.
struct Up {
    here: Here,
    file: LabFile,
    lab: Lab,
    runtime: Option<Runtime>,
    stop: Stop,
}

pub async fn execute(client: Client, args: LabUpArgs) -> Result<u8, Failure> {
    NODES.check(&args.format, &Member::default())?;
    let file = LabFile::find(args.source.path())?;
    let here = Here::of(&client).await?;
    let (directory, mut lab, warnings) = lock(&file, &here).await?;
    if let Some(first) = warnings.first().filter(|_| args.strict) {
        return Err(Failure::usage(format_args!("{}: {first}", file.shown())));
    }
    warnings.iter().for_each(|warning| warn(format_args!("{}: {warning}", file.shown())));
    let stop = catch_signals()?;
    let known = hosts_of(&here.labs, &lab.name);
    let mut sites = Sites::connect(&client, &here.hello, Some(directory), lab.hosts(), known, &stop).await;
    lab.fit_mtus(&sites.tunnel_mtus(&here.hello)).iter().for_each(warn);
    let up = Up { here, file, lab, runtime: args.runtime, stop };
    let made = up.make_all(&mut sites).await;
    let seen = sites.look(Some(&up.lab.name), &up.here.hello, &never()).await;
    if let Ok(seen) = &seen {
        // An unreachable host may still have its part of the lab.
        let hosts = sites.occupied(seen, hosts_of(&up.here.labs, &up.lab.name));
        set_hosts(&up.here.labs, &up.lab.name, &hosts)?;
    }
    let closed = sites.close(&up.lab.name).await;
    made.and(closed)?;
    let mut members: Vec<Member> = seen?.into_values().flat_map(|seen| seen.members).collect();
    if members.is_empty() {
        return Err(no_lab(&up.lab.name));
    }
    members.sort_by_cached_key(|member| (!member.is_own, vswitch_proto::text::natural_key(&member.node)));
    show(&members, &args.format)
}

/// Locks the lab that a topology file names, then reads the file again, because it may have changed during the wait.
async fn lock(file: &LabFile, here: &Here) -> Result<(Directory, Lab, Vec<Problem>), Failure> {
    loop {
        let (before, _) = file.read(&here.hello.name)?;
        let directory = Directory::lock(&here.info, &before.name).await?;
        let (lab, warnings) = file.read(&here.hello.name)?;
        if lab.name == before.name {
            return Ok((directory, lab, warnings));
        }
    }
}

impl Up {
    async fn make_all(&self, sites: &mut Sites) -> Result<(), Failure> {
        self.check_silent(sites)?;
        sites.silent.values().for_each(warn);
        sites.check_cluster(&self.here.hello)?;
        let hosts: BTreeSet<HostName> = sites.others().chain(sites.silent.keys()).cloned().collect();
        set_hosts(&self.here.labs, &self.lab.name, &hosts)?;
        self.prepare(sites).await?;
        let made = self.make(sites).await;
        // Retry once on a conflict or a missing object. The cause may be a concurrent command for another lab, or an operation
        // still in progress from a killed command.
        let is_late = matches!(&made, Err(failure) if matches!(failure.code(), CONFLICT | NOT_FOUND));
        if is_late { self.make(sites).await } else { made }
    }

    /// Checks that all hosts in the topology file are reachable. A host that was removed from the file may be unreachable; a
    /// later run cleans it up.
    fn check_silent(&self, sites: &mut Sites) -> Result<(), Failure> {
        let silent = self.lab.hosts().into_iter().find_map(|host| sites.silent.remove(&host));
        silent.map_or(Ok(()), Err)
    }

    /// Sends each host its part of the lab and the files that its nodes need.
    async fn prepare(&self, sites: &mut Sites) -> Result<(), Failure> {
        let lab = &self.lab;
        let directory = self.file.directory();
        let mut copies = Hosts::new();
        for host in lab.hosts() {
            let sources = lab.copied(&host, &directory);
            for node in lab.nodes.values().filter(|node| node.host.as_ref() == Some(&host)) {
                let copied = node.binds.iter().filter(|bind| sources.contains(bind.source.as_str()));
                copied.into_iter().try_for_each(|bind| check_path(&node.name, &bind.source))?;
            }
            let Copied { entries, bytes } = copying::read(&sources)?;
            if !entries.is_empty() {
                copies.insert(Some(host), (Request::Copy(entries), bytes));
            }
        }
        let others = || sites.others().cloned().map(Some).collect::<Vec<Option<HostName>>>();
        let begin = |host| (host, (Request::Begin(lab.name.clone()), Vec::new()));
        let make = |host: Option<HostName>| {
            let make = Make {
                lab: lab.part(host.as_ref()),
                file: self.here.label(host.as_ref(), &self.file.shown()),
                shared_file: self.here.shared_label(&self.file.shown()),
                directory: directory.clone(),
                runtime: self.runtime,
            };
            (host, (Request::Make(Box::new(make)), Vec::new()))
        };
        let begins = others().into_iter().map(begin).collect();
        let makes = others().into_iter().chain([None]).map(make).collect();
        sites.ask(begins, &self.stop).await?;
        if !copies.is_empty() {
            // Check for another lab with the same name first, because the copies would overwrite its files.
            self.look(sites).await?;
        }
        for requests in [copies, makes] {
            sites.ask(requests, &self.stop).await?;
        }
        Ok(())
    }

    /// Returns the existing nodes and networks of the lab on each host.
    ///
    /// # Errors
    /// When the existing lab was created from a different topology file.
    async fn look(&self, sites: &mut Sites) -> Result<Hosts<Seen>, Failure> {
        let seen = sites.look(Some(&self.lab.name), &self.here.hello, &self.stop).await?;
        self.check_silent(sites)?;
        check(&seen, &self.lab.name, &self.here, &self.file.shown())?;
        Ok(seen)
    }

    /// Creates the missing parts of the lab. On failure, removes what it created.
    async fn make(&self, sites: &mut Sites) -> Result<(), Failure> {
        let seen = self.look(sites).await?;
        let plans = plan::up(&self.lab, &found(&seen));
        let mut begun = Hosts::new();
        let Err(failure) = sites.carry_out(&plans, &mut begun, &self.stop).await else { return Ok(()) };
        // Steps that were started but did not finish may also have created something.
        let undone = async {
            sites.look(Some(&self.lab.name), &self.here.hello, &never()).await?;
            let plans: Hosts<Plan> =
                begun.iter().map(|(host, steps)| (host.clone(), plan::undo(steps))).collect();
            sites.remove(&plans).await
        };
        if let Err(other) = undone.await {
            complain(format_args!("{other}; run vswitchctl lab down to remove what is left"));
        }
        Err(failure)
    }
}
