//! The agent, which manages one host's part of a lab.
//!
//! The first host, where the user runs the command, sends the same [requests](Request) to itself and to the other hosts. On the
//! other hosts, `vswitchctl lab part -` reads them in [`serve`].

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::File;
use std::io::Read;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader, DuplexStream};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use vswitch_cli::client::{Call, Client};
use vswitch_cli::failure::{FAILED, Failure, print, warn};
use vswitch_cli::interrupt::{Stop, interrupted, stopped};
use vswitch_lab::Copies;
use vswitch_lab::limits::COPIED_BYTES_MAX;
use vswitch_lab::plan::Step;
use vswitch_proto::api::Info;
use vswitch_proto::command::IMPAIRMENT_FILE_BYTES_MAX;
use vswitch_proto::id::Name;

use crate::RunParser;
use crate::background::spawn_watcher;
use crate::copies::{self, Cleanup};
use crate::create::Creator;
use crate::directory::{Directory, labs, watcher_problem};
use crate::discovery::Discovery;
use crate::engine::{Engine, default_runtime, installed};
use crate::file::check;
use crate::json_lines::{line, receive};
use crate::link_addresses::{self, HostsFile};
use crate::partitions::Partition;
use crate::protocol::{Definition, Hello, HostState, Request, Response};
use crate::remote_nodes::{self, RemoteNodes};
use crate::remove::Remover;
use crate::shared_names::SharedName;
use crate::stages::run_steps;
use crate::transfer::{self, Archive};
use crate::vm::nodes::{self, Vms};
use crate::vm::report_deletion;

/// Maximum time without any data, including keepalives, from the host that coordinates the lab. After that, the connection is
/// considered lost. TCP alone would take hours to notice.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// Size of each read from standard input, in bytes.
const CHUNK_BYTES: usize = 1 << 16;

/// The part of a lab on this host.
#[derive(Debug)]
pub struct Agent {
    client: Client,
    directory: Option<Directory>,
    /// Needed only by a command that creates nodes.
    parse_run: Option<RunParser>,
    /// Whether discovery leaves out the check for restarted nodes.
    pub is_quick: bool,
    /// Whether `lab up` has defined the lab, and has not looked for its nodes since.
    is_starting: bool,
    cleanup: Option<Cleanup>,
    definition: Option<Definition>,
    creator: Option<Arc<Creator>>,
    remover: Option<Arc<Remover>>,
}

impl Agent {
    pub fn new(client: Client, directory: Option<Directory>, parse_run: Option<RunParser>) -> Agent {
        Agent {
            client,
            directory,
            parse_run,
            is_quick: false,
            is_starting: false,
            cleanup: None,
            definition: None,
            creator: None,
            remover: None,
        }
    }

    /// Handles one request. The request is aborted when `stop` becomes true.
    pub async fn answer(
        &mut self,
        request: Request,
        copied: Vec<u8>,
        stop: &Stop,
    ) -> Result<Response, Failure> {
        match request {
            Request::Run(steps) => self.run_steps(steps, stop).await.map(|()| Response::Done),
            Request::Stop => Ok(Response::Done),
            _ => tokio::select! {
                answer = self.prepare(request, copied, stop) => answer,
                () = stopped(stop.clone()) => Err(interrupted()),
            },
        }
    }

    async fn prepare(&mut self, request: Request, bytes: Vec<u8>, stop: &Stop) -> Result<Response, Failure> {
        match request {
            Request::Lock(lab) => {
                let info: Info = self.client.fetch(Call::get(&["info"])).await?;
                self.directory = Some(Directory::lock(&self.client, &info, &lab).await?);
            }
            Request::Copy(entries) => {
                let directory = self.locked()?;
                transfer::write(&directory.files(), &directory.copied(), &Archive { entries, bytes })?;
            }
            Request::Upload(_) => crate::upload_impairment_file(&self.client, bytes).await?,
            Request::Define(definition) => {
                let reconfigure = definition.reconfigure;
                self.define(*definition, stop)?;
                if let Some(creator) = &self.creator {
                    creator.check_default_engine().await?;
                    creator.check_plugin_network().await?;
                }

                self.is_starting = true;
                if reconfigure {
                    self.locked()?.kept_impairments().clear()?;
                }
            }
            Request::Discover { lab, first } => {
                let mut state = self.discover(lab.as_ref(), &first).await?;
                self.compare_with_definition(&mut state).await;
                if let Some(creator) = &self.creator {
                    creator.mark_outdated_network(&mut state.found).await?;
                }
                return Ok(Response::State(state));
            }
            Request::RestartSchedules { links, start_ms } => {
                if let (Some(creator), Some(remover)) = (&self.creator, &self.remover) {
                    creator
                        .restart_schedules(&links, crate::impairments::on_this_clock(start_ms), remover)
                        .await?;
                }
            }
            Request::Watch => {
                if let Some(definition) = &self.definition {
                    spawn_watcher(&self.client, self.locked()?, definition)?;
                }
            }
            Request::DeleteDisks(directories) => self.delete_disks(&directories).await?,
            Request::RecordOwner(directories) => {
                if let Some(owner) = self.definition.as_ref().map(Definition::owner) {
                    let disks = nodes::find_disks(&self.locked()?.vms(), &directories);
                    disks.iter().try_for_each(|disk| owner.record(disk))?;
                }
            }
            Request::Cleanup(cleanup) => self.cleanup = Some(cleanup),
            Request::Run(_) | Request::Stop => {}
        }
        Ok(Response::Done)
    }

    async fn delete_disks(&self, directories: &[String]) -> Result<(), Failure> {
        // A lab that is about to be created again needs its images.
        for node in self.creator.iter().flat_map(|creator| creator.lab.nodes.values()) {
            if let Some(vm) = &node.extras.vm {
                nodes::check_image(&node.name, vm).await?;
            }
        }
        for disk in nodes::find_disks(&self.locked()?.vms(), directories) {
            let has_data = !disk.overlays().is_empty();
            disk.force_remove()?;
            if has_data {
                report_deletion(&disk.0);
            }
        }
        Ok(())
    }

    fn locked(&self) -> Result<&Directory, Failure> {
        self.directory
            .as_ref()
            .ok_or_else(|| Failure::usage("protocol error: received a request before the lab was opened"))
    }

    pub fn define(&mut self, definition: Definition, stop: &Stop) -> Result<(), Failure> {
        self.definition = Some(definition.clone());
        let owner = definition.owner();
        let Definition {
            mut lab,
            file,
            shared_file,
            directory,
            runtime,
            ssh_keys,
            names,
            reconfigure,
            strictness,
            ..
        } = definition;

        let own = self.locked()?;
        let is_elsewhere = !file.starts_with('/');
        if is_elsewhere && own.files().exists() {
            lab.copies = Some(Copies { from: directory, to: own.files().display().to_string() });
        }

        let records = own.records.clone();
        let vms = Vms::new(own.vms(), owner, ssh_keys);
        check(&lab, |node| vms.has_disk(node))?;

        let lock = own.lock.try_clone();
        let lock = lock.map_err(|error| {
            Failure::new(
                FAILED,
                format_args!("cannot duplicate the file descriptor of the lab's lock: {error}"),
            )
        })?;

        let runtime = runtime.unwrap_or_else(default_runtime);
        let parse_run = self.parse_run.expect("commands that create nodes pass a parser");
        let creator = Creator::new(
            self.client.clone(),
            lab,
            file,
            shared_file,
            names,
            lock,
            records,
            own.kept_impairments(),
            reconfigure,
            strictness,
            vms,
            runtime,
            stop.clone(),
            parse_run,
        );
        self.creator = Some(Arc::new(creator));
        Ok(())
    }

    pub async fn discover(&mut self, lab: Option<&Name>, first: &str) -> Result<HostState, Failure> {
        // Containers that use the host's network are unknown to vswitchd, so they must be looked up in the container engines.
        let (wanted, is_all) = match &self.creator {
            Some(creator) if !creator.lab.nodes.is_empty() => {
                (creator.runtimes().into_iter().collect(), true)
            }
            None if lab.is_some() => (Vec::new(), false),
            _ => (installed(), true),
        };
        let mut discovery = Discovery::of(&self.client, lab, first, wanted).await?;

        // A node whose start was interrupted may be known only to its engine.
        if !is_all && !discovery.statuses.iter().any(|status| status.is_own) {
            discovery = Discovery::of(&self.client, lab, first, installed()).await?;
        }
        if !self.is_quick {
            discovery.inspect_builtin(&self.client).await?;
        }
        if !self.is_quick
            && let Some(lab) = lab
        {
            discovery.has_addresses =
                link_addresses::add_to(&self.client, lab.as_str(), &mut discovery.statuses).await?;
        }

        if let Some(directory) = &self.directory {
            directory.records.update(&discovery.statuses)?;
            directory.records.find_lost_links(&mut discovery.statuses);
            directory.kept_impairments().update(&discovery.statuses)?;
            // If the user has removed all containers, the lab starts without its kept settings, even if its links to the host are left.
            let has_containers = discovery.statuses.iter().any(|status| status.is_own);
            let owner = directory.kept_impairments().owner().map(|owner| owner.file);
            let is_resumed = owner.as_ref() == self.definition.as_ref().map(|definition| &definition.file);
            if std::mem::take(&mut self.is_starting) && !has_containers && !is_resumed {
                directory.kept_impairments().report(None)?;
            }
        }

        let watcher_problem = match lab.filter(|_| !self.is_quick && self.directory.is_none()) {
            Some(lab) => {
                let labs = labs(&self.client.fetch(Call::get(&["info"])).await?);
                labs.ok().and_then(|labs| watcher_problem(&labs, lab))
            }
            None => None,
        };

        let partitions = match &self.directory {
            Some(directory) if self.definition.is_some() => {
                Partition::all(&discovery.statuses, &directory.kept_impairments())?
            }
            _ => Vec::new(),
        };

        let disks = self.directory.as_ref().map(|directory| nodes::disks(&directory.vms()));
        let state = HostState {
            found: discovery.found(),
            statuses: discovery.statuses.clone(),
            watcher_problem,
            has_disks: disks.as_ref().is_some_and(|disks| !disks.is_empty()),
            disks,
            has_kept_impairments: self
                .directory
                .as_ref()
                .is_some_and(|own| !own.kept_impairments().nodes().is_empty()),
            partitions,
            other_daemon: discovery.other_daemon.clone(),
            ..HostState::default()
        };

        self.remover = Some(Arc::new(Remover::of(self.client.clone(), discovery)));
        Ok(state)
    }

    /// Adds the findings that only `lab up` needs. The watcher must not get them, or it would not restore a node with an old image.
    async fn compare_with_definition(&self, state: &mut HostState) {
        let Some(creator) = &self.creator else { return };
        state.failed_nodes = creator.failed().clone();
        state.shared_name = SharedName::find(&creator.lab, creator.runtime).await;

        let mut ids = BTreeMap::new();
        for status in &state.statuses {
            let image = creator.lab.nodes.get(&status.node).and_then(|node| node.image.as_ref());
            let Some((runtime, image)) = status.runtime.zip(image) else { continue };
            let id = match ids.entry((runtime, image)) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(unknown) => unknown.insert(Engine::new(runtime).image_id(image).await),
            };

            if id.as_ref().is_some_and(|id| *id != status.image_id)
                && let Some(node) = state.found.nodes.get_mut(&status.node)
            {
                node.outdated = Some(format!("the image {image} changed"));
            }
        }
    }

    pub async fn run_steps(&self, steps: Vec<Step>, stop: &Stop) -> Result<(), Failure> {
        let out_of_order = || Failure::usage("protocol error: received a request before the lab was opened");
        let remover = self.remover.as_ref().ok_or_else(out_of_order)?;
        // Only `lab down` runs steps without defining the lab.
        if self.definition.is_none() {
            self.locked()?.kept_impairments().clear()?;
        }

        run_steps(steps, stop, |step| {
            let creator = self.creator.clone();
            let remover = Arc::clone(remover);
            async move {
                match creator {
                    Some(creator) => creator.step(step, &remover).await,
                    None => remover.step(&step).await,
                }
            }
        })
        .await
    }

    /// Finishes the work on a lab. If the lab has no nodes left on this host, ends its watcher, removes the nodes' records and
    /// releases the files copied from another host.
    pub async fn end(&mut self, lab: &Name) -> Result<(), Failure> {
        let Some(directory) = &self.directory else { return Ok(()) };
        if let Some(definition) = self.definition.as_ref().filter(|definition| self.owns_nodes(definition)) {
            remote_nodes::store(directory.path(), &definition.remote_nodes)?;
            copies::record_owner(directory, &definition.file)?;
        }

        // `lab up` ends with a discovery, so there is no need to ask again if that found nodes.
        let has_nodes = self.remover.as_ref().is_some_and(|remover| remover.has_nodes());
        if let Some(definition) = self.definition.as_ref().filter(|definition| self.owns_nodes(definition)) {
            // Removing a node from the file ends its impairments, so that needs no warning.
            let kept = directory.kept_impairments();
            kept.retain(|node| {
                definition.lab.nodes.contains_key(node) || definition.remote_nodes.contains_key(node)
            })?;
            let has_containers =
                self.remover.iter().flat_map(|remover| remover.statuses()).any(|status| status.is_own);
            if has_containers {
                kept.remove_owner()?;
            }
            let is_resumable =
                has_containers || kept.owner().is_some_and(|owner| owner.file == definition.file);
            kept.report(is_resumable.then_some(&definition.lab))?;
        }

        if self.creator.is_some() && has_nodes {
            return Ok(());
        }

        let engines = if directory.files().exists() { installed() } else { Vec::new() };
        if Discovery::of(&self.client, Some(lab), "", engines).await?.statuses.is_empty() {
            // There are no such files if the lab never came up.
            let _ = std::fs::remove_file(directory.watcher());
            let _ = std::fs::remove_file(directory.watcher_log());
            HostsFile::of(directory.path()).remove();
            // A full disk must not prevent `lab down`, and the next `lab up` replaces a list that remains.
            let _ = link_addresses::store(&self.client, lab.as_str(), &[]).await;
            directory.records.update(&[])?;
            directory.records.find_lost_links(&mut []);
            if directory.kept_impairments().owner().is_none() {
                directory.kept_impairments().clear()?;
            }
            copies::release(&self.client, directory, self.cleanup.as_ref()).await?;
            if !directory.has_other_hosts() {
                remote_nodes::store(directory.path(), &RemoteNodes::new())?;
            }
        }
        Ok(())
    }

    /// Returns whether the nodes on this host come from the defined lab, rather than from another lab with the same name.
    fn owns_nodes(&self, definition: &Definition) -> bool {
        let Some(remover) = &self.remover else { return false };
        remover.statuses().filter(|status| status.is_own).all(|status| status.file == definition.file)
    }
}

/// Returns an async stream of the data read from `input`. The stream ends at end of file, or when no data arrives for
/// `silence_max`.
fn listen(mut input: File, silence_max: Duration) -> DuplexStream {
    let (sender, mut chunks) = mpsc::channel::<Vec<u8>>(1);
    // Use a plain thread, because a blocked read in one of the runtime's threads would keep the process from exiting.
    std::thread::spawn(move || {
        let mut chunk = vec![0; CHUNK_BYTES];
        while let Ok(read @ 1..) = input.read(&mut chunk)
            && sender.blocking_send(chunk[..read].to_vec()).is_ok()
        {}
    });

    let (mut writer, reader) = tokio::io::duplex(CHUNK_BYTES);
    tokio::spawn(async move {
        while let Ok(Some(chunk)) = timeout(silence_max, chunks.recv()).await
            && writer.write_all(&chunk).await.is_ok()
        {}
    });
    reader
}

/// Runs on a remote host of a lab, and serves the requests that the coordinating host sends to standard input. Any work in
/// progress is aborted when standard input is closed.
pub async fn serve(client: Client, parse_run: RunParser) -> Result<u8, Failure> {
    let info: Info = client.fetch(Call::get(&["info"])).await?;
    print(line(&Response::Hello(Hello::of(&info))))?;

    let input = std::io::stdin().as_fd().try_clone_to_owned().map(File::from);
    let input =
        input.map_err(|error| Failure::new(FAILED, format_args!("cannot read standard input: {error}")))?;

    let (stopper, stop) = watch::channel(false);
    let (sender, mut requests) = mpsc::channel(1);
    tokio::spawn(async move {
        let mut input = BufReader::new(listen(input, SILENCE_MAX));
        let unknown = |start: &String| warn(format_args!("cannot read the request '{start}'"));
        while let Ok(Some(request)) = receive::<Request>(&mut input).await.inspect_err(unknown) {
            let size = match &request {
                Request::Copy(entries) => transfer::size(entries).min(COPIED_BYTES_MAX),
                Request::Upload(size) => IMPAIRMENT_FILE_BYTES_MAX.min(*size),
                _ => 0,
            };

            let mut bytes = vec![0; size];
            if input.read_exact(&mut bytes).await.is_err() {
                break;
            }

            // `Stop` sets the stop flag, and every other request clears it. Requests after an interrupt roll back changes, so
            // they must not be aborted.
            stopper.send_replace(matches!(request, Request::Stop));
            if !matches!(request, Request::Stop) && sender.send((request, bytes)).await.is_err() {
                break;
            }
        }

        stopper.send_replace(true);
        drop(sender);
        // Keep the channel open until the end, so that running steps notice the interrupt.
        stopper.closed().await;
    });

    let mut agent = Agent::new(client, None, Some(parse_run));
    let mut lab = None;
    while let Some((request, bytes)) = requests.recv().await {
        if let Request::Lock(name) = &request {
            lab = Some(name.clone());
        }

        let answer = match agent.answer(request, bytes, &stop).await {
            Ok(answer) => answer,
            Err(failure) => Response::Failed { code: failure.code(), message: failure.to_string() },
        };
        // Even if the first host no longer reads, the cleanup below must still run.
        if print(line(&answer)).is_err() {
            break;
        }
    }

    if let Some(lab) = lab {
        agent.end(&lab).await?;
    }
    Ok(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_first_host_that_is_silent_has_gone_away() {
        let (input, mut open) = std::io::pipe().unwrap();
        std::io::Write::write_all(&mut open, b"\n\n\"Stop\"\n\n").unwrap();
        let input = std::os::fd::OwnedFd::from(input).into();
        let mut input = BufReader::new(listen(input, Duration::from_millis(200)));
        assert!(matches!(receive(&mut input).await, Ok(Some(Request::Stop))));
        // The other end is still open.
        assert!(matches!(receive::<Request>(&mut input).await, Ok(None)));
        drop(open);
    }
}
