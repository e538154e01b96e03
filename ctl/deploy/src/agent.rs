//! The agent, which manages one host's part of a lab, and the protocol that controls it.
//!
//! The first host, where the user runs the command, sends the same [requests](Request) to itself and to the other hosts. On the
//! other hosts, `vswitchctl lab part -` reads them in [`serve`].

use std::fs::File;
use std::io::Read;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, DuplexStream};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use vswitch_cli::client::{Call, Client};
use vswitch_cli::failure::{FAILED, Failure, print, warn};
use vswitch_cli::interrupt::{Stop, interrupted, stopped};
use vswitch_lab::limits::COPIED_BYTES_MAX;
use vswitch_lab::plan::{Found, Step};
use vswitch_lab::{Copies, Lab};
use vswitch_proto::api::Info;
use vswitch_proto::command::IMPAIRMENT_FILE_BYTES_MAX;
use vswitch_proto::id::Name;
use vswitch_proto::wire::vxlan::overhead_bytes;

use crate::RunParser;
use crate::create::Creator;
use crate::directory::{Directory, labs, watcher_problem};
use crate::discovery::{Discovery, NodeStatus};
use crate::engine::{Runtime, default_runtime, installed};
use crate::file::{check, check_path};
use crate::ownership::{Claimant, DiskStatus, Owner};
use crate::remote_nodes::{self, RemoteNodes};
use crate::remove::Remover;
use crate::stages::run_steps;
use crate::transfer::{self, Archive, Entry};
use crate::vm::nodes::{self, Vms};
use crate::vm::report_deletion;

/// Version of the protocol between the hosts of a lab. Hosts with different versions refuse to work together.
pub const VERSION: u32 = 1;

/// Revision of the protocol, which counts the additions to [`VERSION`]. It lets labs keep working while their hosts are being
/// upgraded.
pub const REVISION: u32 = RULES_REVISION;
/// A host with an earlier revision than this is sent only the requests and steps of revision 0.
pub const WATCHERS_REVISION: u32 = 2;
/// First revision in which virtual machines have a cloud-init seed, a lasting disk and a choice of KVM.
pub const SEEDS_REVISION: u32 = 3;
/// First revision with the size of a disk and the limit of an impairment.
pub const SIZES_REVISION: u32 = 4;
/// First revision with the impairments of protocol level 16, and with [`Request::Upload`].
pub const EMULATION_REVISION: u32 = 5;
/// First revision with the impairments of protocol level 17, and with [`Request::RestartSchedules`].
pub const RULES_REVISION: u32 = 6;

/// Maximum size of a request or response, in bytes. Even the largest lab needs only a fraction of this.
const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// Maximum time without any data, including keepalives, from the host that coordinates the lab. After that, the connection is
/// considered lost. TCP alone would take hours to notice.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// Size of each read from standard input, in bytes.
const CHUNK_BYTES: usize = 1 << 16;

/// A request to an agent. The serialized names are part of the protocol and must not change.
#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    /// Lock a lab for exclusive use.
    #[serde(rename = "Begin")]
    Lock(Name),
    /// Store files. Their contents follow the request.
    Copy(Vec<Entry>),
    /// Give vswitchd a schedule or a trace of this size. Its contents follow the request.
    Upload(usize),
    /// Set the lab definition from which later steps create nodes.
    #[serde(rename = "Make")]
    Define(Box<Definition>),
    /// Report the existing nodes and networks of one lab, or of all labs. `first` names the host where the user runs the command.
    #[serde(rename = "Look")]
    Discover { lab: Option<Name>, first: String },
    /// Run the given steps of the lab's plan.
    #[serde(rename = "Do")]
    Run(Vec<Step>),
    /// Start the schedules and traces of these links over. Each link is given by its node and its network.
    RestartSchedules { links: Vec<(String, Name)>, start_ms: u64 },
    /// Start a [watcher](crate::watch) for the lab that was defined.
    Watch,
    /// Delete the disks of the lab's virtual machines. This is used only if one of the two hosts is too old for `DeleteDisks`.
    RemoveDisks,
    /// Delete the disks in these directories, which the host has reported.
    DeleteDisks(Vec<String>),
    /// Record the lab that was defined as the owner of the disks in these directories, which the host has reported.
    RecordOwner(Vec<String>),
    /// Abort the current request.
    Stop,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Definition {
    pub lab: Lab,
    /// Value of the `lab.file` label on nodes, which identifies the topology file.
    pub file: String,
    /// Value of the `lab.file` label on networks that span hosts.
    pub shared_file: String,
    /// Directory of the topology file on the host where the user runs the command.
    pub directory: String,
    /// The container engine for nodes that do not specify one, or `None` for the host's default engine.
    pub runtime: Option<Runtime>,
    /// The public SSH keys of the user who runs the command, for virtual machines.
    #[serde(default)]
    pub ssh_keys: Vec<String>,
    /// The [IDs](crate::ownership::file_ids) of the topology file.
    #[serde(default)]
    pub file_ids: Vec<String>,
    /// The lab's nodes on the other hosts. Version 0.5.0 and earlier do not send them.
    #[serde(default)]
    pub remote_nodes: RemoteNodes,
}

impl Definition {
    fn owner(&self) -> Owner {
        Owner { file: self.file.clone(), ids: self.file_ids.clone() }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Response {
    Hello(Hello),
    Done,
    #[serde(rename = "Seen")]
    State(HostState),
    Failed {
        code: u8,
        message: String,
    },
}

/// The greeting that a host sends before it receives any request.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Hello {
    pub version: u32,
    #[serde(default)]
    pub revision: u32,
    /// Name of the host in the cluster.
    pub name: String,
    /// ID of the host's cluster. Empty if the host is not in a cluster.
    pub cluster: String,
    /// The host's node ID in the cluster. Empty if the host is not in a cluster.
    pub node: String,
    /// Largest MTU that fits in a VXLAN packet from this host. It is `None` if the host is not in a cluster or runs an older
    /// version.
    #[serde(default)]
    pub tunnel_mtu: Option<u32>,
    /// Whether the host's `vswitchd` refuses unencrypted links to other hosts.
    #[serde(default)]
    pub requires_encryption: bool,
}

impl Hello {
    pub fn of(info: &Info) -> Hello {
        let cluster = info.cluster.id.clone();
        let node = info.cluster.node_id.clone();
        let overhead = info.data_plane.vtep.parse().ok().map(overhead_bytes);
        let tunnel_mtu = overhead.map(|overhead| info.data_plane.underlay_mtu.saturating_sub(overhead));
        Hello {
            version: VERSION,
            revision: REVISION,
            name: info.name.clone(),
            cluster,
            node,
            tunnel_mtu,
            requires_encryption: info.data_plane.requires_encryption,
        }
    }
}

/// The nodes and networks of a lab that exist on one host.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct HostState {
    #[serde(rename = "members")]
    pub statuses: Vec<NodeStatus>,
    pub found: Found,
    /// The last problem that the lab's watcher on this host has logged. Only commands that change nothing ask for it.
    #[serde(default)]
    pub watcher_problem: Option<String>,
    /// Whether the host has disks under the lab's name, which can outlast their nodes. Only commands that lock the lab ask.
    #[serde(default)]
    pub has_disks: bool,
    /// The list of those disks. Version 0.4.0 and earlier do not send it.
    #[serde(default)]
    pub disks: Option<Vec<DiskStatus>>,
}

impl HostState {
    pub fn disks(&self) -> impl Iterator<Item = &DiskStatus> {
        self.disks.iter().flatten()
    }
}

/// The part of a lab on this host.
#[derive(Debug)]
pub struct Agent {
    client: Client,
    directory: Option<Directory>,
    /// Needed only by a command that creates nodes.
    parse_run: Option<RunParser>,
    /// Whether discovery leaves out the check for restarted nodes.
    pub is_quick: bool,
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
            Request::Define(definition) => self.define(*definition, stop)?,
            Request::Discover { lab, first } => {
                return self.discover(lab.as_ref(), &first).await.map(Response::State);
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
                    crate::watch::spawn(&self.client, self.locked()?, definition)?;
                }
            }
            Request::RemoveDisks => self.delete_disks(&self.own_disks()?)?,
            Request::DeleteDisks(directories) => self.delete_disks(&directories)?,
            Request::RecordOwner(directories) => {
                if let Some(owner) = self.definition.as_ref().map(Definition::owner) {
                    let disks = nodes::find_disks(&self.locked()?.vms(), &directories);
                    disks.iter().try_for_each(|disk| owner.record(disk))?;
                }
            }
            Request::Run(_) | Request::Stop => {}
        }
        Ok(Response::Done)
    }

    /// Returns the directories of the lab's own disks, for a first host that is too old to name them.
    fn own_disks(&self) -> Result<Vec<String>, Failure> {
        let statuses: Vec<_> = self.remover.iter().flat_map(|remover| remover.statuses()).cloned().collect();
        let of_nodes = statuses.iter().find(|status| status.is_own).map(|status| &status.file);
        let file = self.definition.as_ref().map(|definition| &definition.file).or(of_nodes);
        let claimant = file.map(|file| Claimant::of_label(file)).unwrap_or_default();
        let disks = Some(nodes::disks(&self.locked()?.vms()));
        Ok(claimant.select(None, "", &HostState { statuses, disks, ..HostState::default() }))
    }

    fn delete_disks(&self, directories: &[String]) -> Result<(), Failure> {
        // A lab that is about to be created again needs its images.
        for node in self.creator.iter().flat_map(|creator| creator.lab.nodes.values()) {
            node.extras.vm.iter().try_for_each(|vm| check_path(&node.name, &vm.disk))?;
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
        let Definition { mut lab, file, shared_file, directory, runtime, ssh_keys, .. } = definition;
        let own = self.locked()?;
        let is_elsewhere = !file.starts_with('/');
        if is_elsewhere && own.files().exists() {
            lab.copies = Some(Copies { from: directory, to: own.files().display().to_string() });
        }
        let (records, vms) = (own.records.clone(), Vms::new(own.vms(), owner, ssh_keys));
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
            lock,
            records,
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
        if let Some(directory) = &self.directory {
            directory.records.update(&discovery.statuses)?;
            directory.records.find_lost_links(&mut discovery.statuses);
        }
        let watcher_problem = match lab.filter(|_| !self.is_quick && self.directory.is_none()) {
            Some(lab) => {
                let labs = labs(&self.client.fetch(Call::get(&["info"])).await?);
                labs.ok().and_then(|labs| watcher_problem(&labs, lab))
            }
            None => None,
        };
        let disks = self.directory.as_ref().map(|directory| nodes::disks(&directory.vms()));
        let state = HostState {
            found: discovery.found(),
            statuses: discovery.statuses.clone(),
            watcher_problem,
            has_disks: disks.as_ref().is_some_and(|disks| !disks.is_empty()),
            disks,
        };
        self.remover = Some(Arc::new(Remover::of(self.client.clone(), discovery)));
        Ok(state)
    }

    pub async fn run_steps(&self, steps: Vec<Step>, stop: &Stop) -> Result<(), Failure> {
        let out_of_order = || Failure::usage("protocol error: received a request before the lab was opened");
        let remover = self.remover.as_ref().ok_or_else(out_of_order)?;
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

    /// Finishes the work on a lab. If the lab has no nodes left on this host, ends its watcher and removes the nodes' records and
    /// the files copied from another host.
    pub async fn end(&mut self, lab: &Name) -> Result<(), Failure> {
        let Some(directory) = &self.directory else { return Ok(()) };
        if let Some(definition) = self.definition.as_ref().filter(|definition| self.owns_nodes(definition)) {
            remote_nodes::store(directory.path(), &definition.remote_nodes)?;
        }

        // `lab up` ends with a discovery, so there is no need to ask again if that found nodes.
        if self.creator.is_some() && self.remover.as_ref().is_some_and(|remover| remover.has_nodes()) {
            return Ok(());
        }
        let engines = if directory.files().exists() { installed() } else { Vec::new() };
        if Discovery::of(&self.client, Some(lab), "", engines).await?.statuses.is_empty() {
            // There are no such files if the lab never came up.
            let _ = std::fs::remove_file(directory.watcher());
            let _ = std::fs::remove_file(directory.watcher_log());
            directory.records.update(&[])?;
            directory.records.find_lost_links(&mut []);
            directory.remove_files(&self.client).await?;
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

/// Reads one line of JSON, skipping empty keepalive lines. Returns `None` at the end of the input.
pub async fn receive<T: for<'a> Deserialize<'a>>(
    from: &mut (impl AsyncBufRead + Unpin),
) -> Result<Option<T>, String> {
    let mut line = Vec::new();
    loop {
        let read = (&mut *from).take(MESSAGE_BYTES_MAX as u64).read_until(b'\n', &mut line).await;
        read.map_err(|error| error.to_string())?;
        match &line[..] {
            [] => return Ok(None),
            b"\n" => line.clear(),
            _ => break,
        }
    }
    let shown = || String::from_utf8_lossy(&line[..line.len().min(80)]).trim().to_owned();
    serde_json::from_slice(&line).map(Some).map_err(|_| shown())
}

/// Serializes a message as one line of JSON.
pub fn line(message: &impl Serialize) -> Vec<u8> {
    let mut line = serde_json::to_vec(message).expect("it is plain data");
    line.push(b'\n');
    line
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

    #[test]
    fn messages_of_the_first_revision_are_understood() {
        for request in
            [r#"{"Begin":"x"}"#, r#"{"Look":{"lab":"x","first":"h"}}"#, r#"{"Do":[{"RemoveNode":"a"}]}"#]
        {
            assert_eq!(
                serde_json::to_string(&serde_json::from_str::<Request>(request).unwrap()).unwrap(),
                request
            );
        }
        let node = r#"{"is_stranger":true,"is_ready":true,"is_running":true,"digest":"","links":{}}"#;
        let state =
            format!(r#"{{"Seen":{{"members":[],"found":{{"nodes":{{"a":{node}}},"networks":{{}}}}}}}}"#);
        assert!(
            matches!(serde_json::from_str(&state), Ok(Response::State(state)) if state.found.nodes["a"].is_external)
        );
        let hello = r#"{"Hello":{"version":1,"name":"h","cluster":"","node":""}}"#;
        assert!(matches!(
            serde_json::from_str(hello),
            Ok(Response::Hello(Hello { version: VERSION, revision: 0, .. }))
        ));
    }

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
