//! Golden files for each protocol level, which every later build must be able to read.
//!
//! `golden/levelN` contains the output of a build at level N: the commands of the local and shared logs, and the resulting
//! states. The files are generated once, when the level is introduced, and never change afterward. To generate them, run
//! `VSWITCH_WRITE_GOLDEN=1 cargo test -p vswitch-consensus golden`.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;

use vswitch_proto::command::*;
use vswitch_proto::id::{ContainerId, EndpointId, FileDigest, Name, NetworkId, NodeId, RequestId};
use vswitch_proto::stored::{Levels, NEWEST, OLDEST};
use vswitch_state::shared::{self, Shared};
use vswitch_state::{Network, Phase, State};

use super::state_machine::{StateMachine, decode, encode};

mod replay;

const LOCAL: &str = "commands";
const SHARED: &str = "shared-commands";

fn path(level: u8, name: &str) -> PathBuf {
    [env!("CARGO_MANIFEST_DIR"), "golden", &format!("level{level}"), name].iter().collect()
}

fn read(level: u8, name: &str) -> Vec<u8> {
    let path = path(level, name);
    std::fs::read(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Concatenates commands, each prefixed with its two-byte length.
fn joined(commands: &[Vec<u8>]) -> Vec<u8> {
    let with_length = |bytes: &Vec<u8>| [&(bytes.len() as u16).to_be_bytes()[..], bytes].concat();
    commands.iter().flat_map(with_length).collect()
}

fn parts(mut bytes: &[u8]) -> Vec<Vec<u8>> {
    let mut parts = Vec::new();
    while let Some((length, rest)) = bytes.split_first_chunk() {
        let (part, rest) = rest.split_at(u16::from_be_bytes(*length).into());
        parts.push(part.to_vec());
        bytes = rest;
    }
    parts
}

fn name(text: &str) -> Name {
    text.parse().unwrap()
}

fn texts(words: &[&str]) -> Vec<String> {
    words.iter().copied().map(String::from).collect()
}

fn map(key: &str, value: &str) -> BTreeMap<String, String> {
    BTreeMap::from([(key.into(), value.into())])
}

/// Builds a network in which fields of the same type have different values, so that swapped fields are detected.
fn network(id: u8, driver: Driver) -> CreateNetwork {
    CreateNetwork {
        id: NetworkId([id; 32]),
        name: name(&format!("net{id}")),
        driver,
        pools: vec![PoolRequest {
            subnet: format!("10.{id}.0.0/16").parse().unwrap(),
            gateway: Some([10, id, 0, 9].into()),
            ip_range: Some(format!("10.{id}.4.0/24").parse().unwrap()),
            aux_addresses: BTreeMap::from([("router".into(), [10, id, 0, 7].into())]),
        }],
        internal: true,
        ipv6: false,
        options: map("com.docker.network.driver.mtu", "1400"),
        labels: map("zone", "a"),
        occupied: vec!["192.168.0.0/24".parse().unwrap()],
        builtin: false,
        kind: Default::default(),
    }
}

fn attachment(network: u8, scope: Scope) -> Attachment {
    Attachment {
        ipv4: Some([10, network, 4, 4].into()),
        mac: Some("02:00:00:00:00:05".parse().unwrap()),
        aliases: vec![name("front")],
        ..Attachment::to(NetworkId([network; 32]), scope)
    }
}

/// Builds an attachment that uses every field added in protocol level 7.
fn attachment_of_7(network: u8) -> Attachment {
    Attachment {
        interface: Some("net1".parse().unwrap()),
        ingress: Some(Rate { bits_per_s: 1_000_000, burst_bits: 20_000 }),
        egress: Some(Rate { bits_per_s: 2_000_000, burst_bits: 30_000 }),
        ..attachment(network, Scope::Local)
    }
}

fn lab() -> LabSpec {
    LabSpec {
        command: texts(&["sleep", "1"]),
        env: texts(&["A=b"]),
        hostname: Some("h".into()),
        tty: true,
        open_stdin: false,
        auto_remove: false,
        rootfs: Some("/srv/root".into()),
        workdir: Some("/tmp".into()),
        labels: map("l", "m"),
        settings: Settings {
            entrypoint: texts(&["/bin/sh"]),
            domainname: Some("d".into()),
            user: Some("u:g".into()),
            groups: texts(&["wheel"]),
            init: true,
            read_only: false,
            no_new_privileges: true,
            binds: vec![Bind {
                source: "/a".into(),
                target: "/b".into(),
                read_only: true,
                create_source: false,
            }],
            tmpfs: vec![TmpfsMount { target: "/t".into(), options: "size=1m".into() }],
            shm_bytes: Some(1 << 20),
            sysctls: map("net.ipv4.ip_forward", "1"),
            ulimits: vec![Ulimit { name: "nofile".into(), soft: 10, hard: -1 }],
            cap_add: texts(&["NET_ADMIN"]),
            cap_drop: texts(&["ALL"]),
            extra_hosts: vec![ExtraHost { name: "x".into(), address: Some([192, 0, 2, 1].into()) }],
            dns: Dns {
                servers: vec![[9, 9, 9, 9].into()],
                search: texts(&["s"]),
                options: texts(&["ndots:1"]),
            },
            restart: RestartPolicy::OnFailure { retries_max: 3 },
            stop_signal: Some(2),
            stop_timeout_s: Some(5),
            limits: Limits { memory_bytes: Some(7), nano_cpus: Some(8), pids: Some(9) },
            log: LogLimits { max_bytes: Some(11), max_files: Some(12) },
            publish: vec![PortRequest {
                container_port: 80,
                protocol: Protocol::Udp,
                host_ip: Some([192, 0, 2, 1].into()),
                host_ports: Some(PortRange { first: 8000, last: 8010 }),
                mode: PublishMode::Cluster,
                nodes: Vec::new(),
            }],
            expose: vec![ContainerPort { port: 443, protocol: Protocol::Tcp }],
            publish_all: true,
        },
        network_of: None,
        sockets: None,
    }
}

fn published(host_port: u16) -> PublishedPort {
    PublishedPort {
        protocol: Protocol::Tcp,
        host_ip: Ipv6Addr::UNSPECIFIED.into(),
        host_port,
        container_port: 80,
        mode: PublishMode::Host,
        nodes: Vec::new(),
    }
}

fn on_server(host_port: u16) -> PublishedPort {
    PublishedPort { mode: PublishMode::Cluster, nodes: vec![name("server")], ..published(host_port) }
}

/// Returns the local commands that use fields added after the oldest protocol level.
fn later_local_commands(level: u8) -> Vec<Command> {
    if level < 7 {
        return Vec::new();
    }
    let mut commands = commands_of_7();
    if level >= 9 {
        commands.extend(commands_of_9());
    }
    if level >= 10 {
        commands.extend(commands_of_10(level));
    }
    if level >= 11 {
        commands.extend(commands_of_11());
    }
    if level >= 13 {
        commands.extend(commands_of_13());
        commands.extend(lan_commands());
    }
    if level >= 15 {
        let (network, address) = (NetworkId([12; 32]), [10, 12, 4, 12].into());
        let addresses = Addresses {
            mac: "02:00:00:00:00:15".parse().unwrap(),
            ipv4: Some([10, 41, 0, 15].into()),
            ipv6: None,
        };
        commands.push(DockerChange::SetFixed { network, address, is_fixed: true }.into());
        commands.push(Command::Renumber { endpoint: EndpointId([40; 32]), addresses });
        let request = PortRequest { nodes: vec![name("server")], ..lab().settings.publish.remove(0) };
        commands.push(Command::ChangePorts {
            container: ContainerId([4; 32]),
            requests: vec![request],
            ports: vec![on_server(8005), published(8006)],
        });
    }
    if level >= 16 {
        let impairment =
            Some(Impairment { delay_us: 16, seed: 61, has_topology_seed: true, ..Impairment::default() });
        commands.push(Command::ImpairInbound {
            container: ContainerId([4; 32]),
            network: NetworkId([13; 32]),
            impairment,
        });
    }
    if level >= 17 {
        commands.extend(commands_of_17());
    }
    commands
}

fn rules_of_17() -> Vec<ImpairmentRule> {
    let to = ["10.0.17.0/24", "fd17::1", "web"].map(|text| text.parse().unwrap()).into();
    let impairment =
        Impairment { bits_per_s: 17_000, queue_frames: 6, queue_bytes: 64_000, ..Impairment::default() };
    vec![ImpairmentRule::new(to, impairment)]
}

/// Returns commands that give two Podman containers impairment rules, and stop the first.
fn commands_of_17() -> Vec<Command> {
    let network = NetworkId([13; 32]);
    let mut commands = Vec::new();
    for number in [170, 171] {
        let container = ContainerId([number; 32]);
        let spec = AdoptSpec {
            source: NetnsSource::Path(format!("/run/netns/{number}")),
            namespace: NetnsIdentity { boot_id: 5, device: 6, inode: number.into(), cookie: None },
            labels: Default::default(),
            runtime: Some(Runtime::Podman),
            publish: Vec::new(),
        };
        commands.push(Command::CreateContainer(CreateContainer {
            id: container,
            name: name(&format!("ruled{number}")),
            kind: ContainerKind::Adopted(spec),
            attachments: vec![(
                Attachment::to(network, Scope::Local),
                NewEndpoint { id: EndpointId([number; 32]), lease: None },
            )],
        }));
        commands.push(Command::ImpairWithRules {
            container,
            network,
            impairment: None,
            rules: rules_of_17(),
        });
    }
    commands.push(Command::RemoveContainer { container: ContainerId([170; 32]) });
    commands
}

const SOCKETS: [Sockets; 2] = [
    Sockets { protocol: SocketProtocol::VhostUser, connect: true, owner: 1000 },
    Sockets { protocol: SocketProtocol::Stream, connect: false, owner: 7 },
];

/// Returns commands that create a virtual machine and a container that runs one.
fn commands_of_13() -> Vec<Command> {
    let network = NetworkId([17; 32]);
    let create = |id: u8, kind| {
        let attachments = vec![(Attachment::to(network, Scope::Local), EndpointId([id + 71; 32]).into())];
        let name = name(&format!("vm{id}"));
        Command::CreateContainer(CreateContainer { id: ContainerId([id; 32]), name, kind, attachments })
    };
    let vm = VmSpec { sockets: SOCKETS[0], labels: map("p", "q"), publish: lab().settings.publish };
    let attachment = Attachment { is_bare: true, ..Attachment::to(NetworkId([10; 32]), Scope::Local) };
    vec![
        create(5, ContainerKind::Vm(vm)),
        create(6, ContainerKind::Lab(LabSpec { sockets: Some(SOCKETS[1]), ..lab() })),
        // This command is rejected, because a bare endpoint has no socket.
        Command::Connect {
            container: ContainerId([5; 32]),
            attachment,
            endpoint: EndpointId([78; 32]).into(),
        },
    ]
}

/// Builds a network that has a parent interface.
fn on_lan(id: u8, driver: Driver) -> CreateNetwork {
    let options = [("parent", "eth0.42"), ("vswitch.dhcp", "on"), ("vswitch.lan", "")];
    let options = options.map(|(name, value)| (name.into(), value.into())).into();
    CreateNetwork { options, internal: false, ..network(id, driver) }
}

/// Returns commands that give a container an address from a LAN's DHCP server.
fn lan_commands() -> Vec<Command> {
    let attachment = Attachment { uses_dhcp: true, ..attachment(18, Scope::Local) };
    vec![
        Command::CreateNetwork(on_lan(18, Driver::Bridge)),
        Command::Connect {
            container: ContainerId([2; 32]),
            attachment,
            endpoint: EndpointId([79; 32]).into(),
        },
        // An earlier level rejected this command, so it must be rejected whenever a log is replayed.
        Command::CreateNetwork(CreateNetwork {
            options: map("parent", "eth0"),
            ..network(19, Driver::Bridge)
        }),
    ]
}

/// Builds a network of a kind that has no IP addresses.
fn unaddressed(id: u8, driver: Driver, kind: NetworkKind) -> CreateNetwork {
    CreateNetwork { pools: Vec::new(), kind, ..network(id, driver) }
}

/// Returns commands that create a local wire with one endpoint, and an endpoint of a cluster-wide wire.
fn commands_of_11() -> Vec<Command> {
    let container = ContainerId([2; 32]);
    let connect = |attachment, endpoint| Command::Connect { container, attachment, endpoint };
    let to = |id: u8, scope| Attachment::to(NetworkId([id; 32]), scope);
    let addresses = Addresses { mac: "02:00:00:00:00:0b".parse().unwrap(), ipv4: None, ipv6: None };
    let leased = NewEndpoint { id: EndpointId([75; 32]), lease: Some(addresses) };
    vec![
        Command::CreateNetwork(unaddressed(16, Driver::Bridge, NetworkKind::Wire)),
        Command::CreateNetwork(unaddressed(17, Driver::Bridge, NetworkKind::Unaddressed)),
        connect(to(16, Scope::Local), EndpointId([74; 32]).into()),
        connect(to(42, Scope::Cluster), leased),
    ]
}

/// Returns commands that change a link.
fn commands_of_10(level: u8) -> Vec<Command> {
    let (container, network) = (ContainerId([4; 32]), NetworkId([13; 32]));
    let impairment = Impairment {
        delay_us: 50_000,
        jitter_us: 5_000,
        loss_ppm: 5_001,
        corruption_ppm: 11,
        bits_per_s: 10_000_000,
        seed: 42,
        set_at_ms: 1_700_000_000_000,
        limit_frames: if level >= 15 { 77 } else { 0 },
        ..if level >= 16 { impairment_of_16() } else { Impairment::default() }
    };
    vec![
        Command::Impair { container, network, impairment: Some(impairment) },
        Command::SetLink { container, network, is_down: true },
    ]
}

fn impairment_of_16() -> Impairment {
    Impairment {
        loss_burst_milliframes: 2_500,
        duplicate_ppm: 12,
        reorder_ppm: 13,
        jitter_reorders: true,
        codel_target_us: 4_000,
        codel_interval_us: 90_000,
        schedule: Some(FileDigest([16; 32])),
        trace: Some(FileDigest([17; 32])),
        ..Impairment::default()
    }
}

/// Returns commands that create a network with every option added in protocol level 9 and modify a running container.
fn commands_of_9() -> Vec<Command> {
    let container = ContainerId([4; 32]);
    let (rate, routes) = ("10mbit".into(), "10.99.0.0/16=10.14.0.7".into());
    let options = BTreeMap::from([(RATE_OPTION.into(), rate), (ROUTE_OPTION.into(), routes)]);
    let isolated = map(ISOLATE_OPTION, "on");
    let start = Command::StartContainer {
        container,
        endpoints: vec![EndpointId([72; 32]).into(), EndpointId([73; 32]).into()],
        start: Start::Asked,
        ports: Vec::new(),
    };
    vec![
        Command::CreateNetwork(CreateNetwork { options, ..network(14, Driver::Bridge) }),
        Command::CreateNetwork(CreateNetwork { options: isolated, ..network(15, Driver::Bridge) }),
        start,
        Command::ChangePorts {
            container,
            requests: lab().settings.publish,
            ports: vec![published(8005), published(8006)],
        },
        Command::LimitTraffic { container, rate: Rate { bits_per_s: 3_000_000, burst_bits: 40_000 } },
    ]
}

fn commands_of_7() -> Vec<Command> {
    let namespace = NetnsIdentity { boot_id: 5, device: 6, inode: 9, cookie: Some(10) };
    let spec = AdoptSpec {
        source: NetnsSource::Path("/run/netns/pod".into()),
        namespace,
        labels: map("n", "o"),
        runtime: Some(Runtime::Podman),
        publish: lab().settings.publish,
    };
    let bare = Attachment {
        is_bare: true,
        origin: "pods".into(),
        ..Attachment::to(NetworkId([10; 32]), Scope::Local)
    };
    let endpoint = |n: u8| EndpointId([n; 32]).into();
    let container = ContainerId([4; 32]);
    vec![
        Command::CreateNetwork(network(13, Driver::Bridge)),
        Command::CreateContainer(CreateContainer {
            id: container,
            name: name("pod"),
            kind: ContainerKind::Adopted(spec),
            attachments: vec![(attachment_of_7(13), endpoint(70))],
        }),
        Command::Connect { container, attachment: bare, endpoint: endpoint(71) },
    ]
}

/// Returns every kind of local command, ordered so that most of them are accepted.
#[expect(clippy::too_many_lines, reason = "a list")]
fn local_commands() -> Vec<Command> {
    let (lab_id, adopted, owned) = (ContainerId([1; 32]), ContainerId([2; 32]), ContainerId([3; 32]));
    let endpoint = |n: u8| EndpointId([n; 32]);
    let create = |id, kind, attachments| {
        let name = name(&format!("c{id}"));
        Command::CreateContainer(CreateContainer { id: ContainerId([id; 32]), name, kind, attachments })
    };
    let namespace = NetnsIdentity { boot_id: 5, device: 6, inode: 7, cookie: Some(8) };
    let source = NetnsSource::Pid { pid: 100, start_ticks: 200 };
    let labels = map("n", "o");
    let adopt =
        AdoptSpec { source, namespace: namespace.clone(), labels, runtime: None, publish: Vec::new() };
    let engine = NetworkId([12; 32]);
    let orchestrator = Orchestrator::Docker { network: engine };
    let owner = Owner { orchestrator, workload: None, sandbox: None, interface: "vs0".into() };
    let wanted = Attachment { ipv4: None, mac: None, ..attachment(12, Scope::Local) };
    let held = CreateContainer {
        id: owned,
        name: name("held"),
        kind: ContainerKind::Owned(owner),
        attachments: vec![(wanted, endpoint(30).into())],
    };
    let docker = DockerNetwork { id: engine, network: engine, scope: Scope::Local, internal: true };
    let subnet = "10.20.0.0/16".parse().unwrap();
    let addresses = Addresses {
        mac: "02:00:00:00:00:06".parse().unwrap(),
        ipv4: Some(Ipv4Addr::new(10, 40, 0, 2)),
        ipv6: Some(Ipv6Addr::LOCALHOST),
    };
    let reservation = Reservation { endpoint: endpoint(40), network: NetworkId([41; 32]), addresses };
    let leased = NewEndpoint { id: endpoint(42), lease: Some(addresses) };
    let cluster = Attachment { network: NetworkId([41; 32]), ..attachment(41, Scope::Cluster) };
    vec![
        Command::CreateNetwork(network(10, Driver::Bridge)),
        Command::CreateNetwork(network(11, Driver::Bridge)),
        create(1, ContainerKind::Lab(lab()), vec![(attachment(10, Scope::Local), endpoint(1).into())]),
        create(2, ContainerKind::Adopted(adopt), Vec::new()),
        Command::StartContainer {
            container: lab_id,
            endpoints: vec![endpoint(2).into()],
            start: Start::Again,
            ports: vec![published(8001)],
        },
        Command::Publish { container: lab_id, ports: vec![published(8002)] },
        Command::Connect { container: lab_id, attachment: cluster, endpoint: leased },
        Command::NoteNetwork { network: NetworkId([41; 32]), name: name("blue") },
        Command::Disconnect { container: lab_id, network: NetworkId([41; 32]) },
        Command::StopByHand { container: lab_id },
        Command::ContainerExited { container: lab_id, exit_code: 3, error: "killed".into() },
        Command::RenameContainer { container: lab_id, name: name("renamed") },
        Command::UpdateContainer {
            container: lab_id,
            restart: RestartPolicy::UnlessStopped,
            limits: Limits { pids: Some(77), ..Limits::default() },
        },
        Command::NoteNamespace { container: adopted, namespace },
        Command::RemoveNetwork { network: NetworkId([11; 32]) },
        DockerChange::RequestPool {
            subnet: Some(subnet),
            ip_range: None,
            ipv6: false,
            occupied: vec!["172.17.0.0/16".parse().unwrap()],
            seed: [4; 32],
        }
        .into(),
        DockerChange::RequestAddress { subnet, address: None, holder: AddressHolder::Gateway }.into(),
        DockerChange::AddNetwork { network: docker, local: Some(network(12, Driver::Bridge)) }.into(),
        DockerChange::NameNetwork { network: engine, name: name("front") }.into(),
        OwnedChange::Add(held).into(),
        OwnedChange::Join { endpoint: owned, sandbox: "/run/ns".into() }.into(),
        OwnedChange::Publish { endpoint: owned, ports: vec![published(8003)] }.into(),
        OwnedChange::Leave { endpoint: owned }.into(),
        OwnedChange::Describe {
            endpoint: owned,
            workload: ContainerId([9; 32]),
            name: name("web"),
            aliases: vec![name("w")],
        }
        .into(),
        DockerChange::Reserve(reservation).into(),
        DockerChange::Unreserve { endpoint: endpoint(43) }.into(),
        DockerChange::ReleaseAddress { subnet, address: [10, 20, 0, 9].into() }.into(),
        DockerChange::ReleasePool { subnet: "10.21.0.0/16".parse().unwrap() }.into(),
        DockerChange::ReclaimPool { subnet: "10.22.0.0/16".parse().unwrap() }.into(),
        DockerChange::RemoveNetwork { network: NetworkId([99; 32]) }.into(),
        OwnedChange::Remove { endpoint: ContainerId([98; 32]) }.into(),
        Command::RemoveContainer { container: ContainerId([97; 32]) },
    ]
}

fn info(n: u8) -> NodeInfo {
    let ip = IpAddr::from([192, 0, 2, n]);
    NodeInfo {
        name: name(&format!("host{n}")),
        address: (ip, 7946).into(),
        vtep: [198, 51, 100, n].into(),
        version: "0.1.0".into(),
        certificate: Some([n; 32]),
        levels: Levels::new(OLDEST, 6),
        start: Default::default(),
        prefixes: Vec::new(),
        is_behind_nat: false,
    }
}

fn shared_changes() -> Vec<SharedChange> {
    let (blue, endpoint, docker) = (NetworkId([10; 32]), EndpointId([1; 32]), NetworkId([50; 32]));
    let reserve = |n: u8, attachment| {
        let (endpoint, container) = (EndpointId([n; 32]), ContainerId([n + 100; 32]));
        SharedChange::Reserve(Reserve {
            endpoint,
            container,
            container_name: name("c"),
            attachment,
            is_fixed: false,
        })
    };
    let plain = Attachment { ipv4: None, mac: None, ..attachment(10, Scope::Cluster) };
    vec![
        SharedChange::AddNode { info: info(1), role: Role::Voter },
        SharedChange::AddNode { info: info(2), role: Role::Voter },
        SharedChange::AddNode { info: info(3), role: Role::Learner },
        SharedChange::UpdateNode { node: NodeId(2), info: info(4) },
        SharedChange::SetRole { node: NodeId(2), role: Role::Voter },
        SharedChange::CreateNetwork(network(10, Driver::Overlay)),
        SharedChange::CreateNetwork(network(11, Driver::Overlay)),
        reserve(1, attachment(10, Scope::Cluster)),
        reserve(2, plain),
        SharedChange::Describe {
            endpoint,
            container: ContainerId([77; 32]),
            container_name: name("web"),
            aliases: vec![name("w")],
        },
        SharedChange::Publish { endpoint, ports: vec![published(8004)] },
        SharedChange::Release { endpoints: vec![EndpointId([2; 32])] },
        SharedChange::Bind { network: blue, docker, name: Some(name("front")) },
        SharedChange::Unbind { docker: vec![NetworkId([51; 32])] },
        SharedChange::RotateToken { role: Role::Learner },
        SharedChange::RotateAuthority { certificate: vec![1, 2], cross: vec![3] },
        SharedChange::TakeAuthority { generation: 1 },
        SharedChange::RotateAuthority { certificate: vec![4], cross: vec![5, 6] },
        SharedChange::DropAuthority { generation: 9 },
        SharedChange::RemoveNetwork { network: NetworkId([11; 32]) },
        SharedChange::RemoveNode { node: NodeId(3) },
        SharedChange::RaiseLevel { level: OLDEST },
    ]
}

/// Returns the cluster changes that use fields added after the oldest protocol level.
fn later_shared_changes(level: u8) -> Vec<SharedChange> {
    if level < 8 {
        return Vec::new();
    }
    let prefixes = vec!["10.7.0.0/16".parse().unwrap()];
    let mut changes = vec![SharedChange::UpdateNode {
        node: NodeId(1),
        info: NodeInfo { prefixes: Vec::clone(&prefixes), ..info(1) },
    }];
    if level >= 11 {
        let endpoint = EndpointId([3; 32]);
        changes.extend([
            SharedChange::CreateNetwork(unaddressed(12, Driver::Overlay, NetworkKind::Wire)),
            SharedChange::Reserve(Reserve {
                endpoint,
                container: ContainerId([103; 32]),
                container_name: name("r1"),
                attachment: Attachment::to(NetworkId([12; 32]), Scope::Cluster),
                is_fixed: false,
            }),
            SharedChange::SetLink { endpoint, is_down: true },
        ]);
    }
    let raise_to = |level| {
        let (levels, prefixes) = (Levels::new(OLDEST, level), prefixes.clone());
        [
            SharedChange::UpdateNode { node: NodeId(1), info: NodeInfo { prefixes, levels, ..info(1) } },
            SharedChange::UpdateNode { node: NodeId(2), info: NodeInfo { levels, ..info(4) } },
            SharedChange::RaiseLevel { level },
        ]
    };
    if level >= 12 {
        let encrypted = |id| CreateNetwork { options: map("encrypted", ""), ..network(id, Driver::Overlay) };
        // The first network is rejected, because the cluster does not have the level yet.
        changes.push(SharedChange::CreateNetwork(encrypted(13)));
        changes.extend(raise_to(12));
        changes.push(SharedChange::CreateNetwork(encrypted(14)));
    }
    if level >= 13 {
        changes.extend(raise_to(13));
        changes.push(SharedChange::CreateNetwork(on_lan(15, Driver::Overlay)));
    }
    if level >= 14 {
        changes.extend(raise_to(14));
        changes.extend(shared_changes_of_14());
    }
    if level >= 15 {
        let hidden = NodeInfo { levels: Levels::new(OLDEST, 15), ..info(5) }.behind_nat(NodeId(4));
        changes.push(SharedChange::UpdateNode { node: NodeId(4), info: hidden });
        changes.extend(raise_to(15));
        changes.extend(idle_changes(shared_changes().len() + changes.len()));
        changes.push(SharedChange::Publish { endpoint: EndpointId([8; 32]), ports: vec![on_server(8007)] });
    }
    changes
}

fn shared_changes_of_14() -> Vec<SharedChange> {
    let (id, [first, second, third]) = (NetworkId([16; 32]), [4, 5, 6].map(|n| EndpointId([n; 32])));
    let (container, attachment) = (ContainerId([104; 32]), Attachment::to(id, Scope::Cluster));
    let hidden = NodeInfo { levels: Levels::new(OLDEST, 14), ..info(5) };
    vec![
        SharedChange::CreateNetwork(network(16, Driver::Overlay)),
        SharedChange::AddSpares { network: id, endpoints: vec![first, second, third] },
        SharedChange::RecallSpare { network: id, endpoint: second },
        SharedChange::Occupy(Reserve {
            endpoint: first,
            container,
            container_name: name("d"),
            attachment,
            is_fixed: false,
        }),
        SharedChange::MarkGuest { endpoint: first },
        SharedChange::AddNode { info: hidden.clone(), role: Role::Voter },
        SharedChange::UpdateNode { node: NodeId(4), info: hidden.behind_nat(NodeId(4)) },
    ]
}

/// Returns changes that leave an idle address and a fixed lease, if they follow `earlier` other changes.
fn idle_changes(earlier: usize) -> Vec<SharedChange> {
    let fixed = |n, attachment| Reserve {
        endpoint: EndpointId([n; 32]),
        container: ContainerId([100 + n; 32]),
        container_name: name("fixed"),
        attachment,
        is_fixed: true,
    };
    let generation = earlier as u64 + 1;
    vec![
        SharedChange::CreateNetwork(network(17, Driver::Overlay)),
        SharedChange::Reserve(fixed(7, attachment(17, Scope::Cluster))),
        SharedChange::Reserve(fixed(8, attachment(16, Scope::Cluster))),
        SharedChange::Vacate {
            leases: vec![(EndpointId([7; 32]), generation), (EndpointId([8; 32]), generation + 1)],
        },
        SharedChange::Occupy(fixed(8, attachment(16, Scope::Cluster))),
    ]
}

fn enveloped<C>(commands: Vec<C>) -> Vec<Envelope<C>> {
    let envelope = |(n, command)| {
        let request_id = RequestId([n as u8; 16]);
        Envelope { request_id, at_ms: 1_800_000_000_000 + n as u64, command }
    };
    commands.into_iter().enumerate().map(envelope).collect()
}

fn local_story(level: u8) -> Vec<Envelope> {
    enveloped([local_commands(), later_local_commands(level)].concat())
}

fn shared_story(level: u8) -> Vec<SharedEnvelope> {
    let command = |(n, change)| SharedCommand { from: NodeId(1), asked_at: n as u64, change };
    let changes = shared_changes().into_iter().chain(later_shared_changes(level));
    enveloped(changes.enumerate().map(command).collect())
}

fn state_after<M: StateMachine>(story: &[M::Command]) -> M {
    let mut machine = M::default();
    // Some commands are rejected. The state records those results too.
    story.iter().for_each(|command| drop(machine.apply(command)));
    machine
}

#[test]
fn golden_bytes_of_all_levels_are_read() {
    if std::env::var_os("VSWITCH_WRITE_GOLDEN").is_some() {
        write();
    }
    for level in OLDEST..=NEWEST {
        let commands = parts(&read(level, LOCAL));
        let read_now: Vec<Envelope> = commands.iter().map(|bytes| decode(bytes).unwrap()).collect();
        assert_eq!(read_now, local_story(level), "level {level}");
        let commands = parts(&read(level, SHARED));
        let read_now: Vec<SharedEnvelope> = commands.iter().map(|bytes| decode(bytes).unwrap()).collect();
        assert_eq!(read_now, shared_story(level), "level {level}");

        let (local, shared) = (read(level, "state"), read(level, "shared-state"));
        let state = State::from_bytes(&local).unwrap();
        assert_eq!(state.to_bytes(), local, "an earlier build reads it again");
        check_state(&state);
        if level >= 7 {
            check_state_of_7(&state);
        }
        if level >= 9 {
            check_state_of_9(&state);
        }
        if level >= 10 {
            check_state_of_10(&state, level);
        }
        if level >= 11 {
            check_state_of_11(&state);
        }
        if level >= 13 {
            check_state_of_13(&state);
        }
        assert_eq!(state.is_fixed(&NetworkId([12; 32]), [10, 12, 4, 12].into()), level >= 15);
        if level >= 15 {
            let pod = state.container(&ContainerId([4; 32])).unwrap();
            assert_eq!(pod.ports[0], on_server(8005));
            assert_eq!(pod.port_requests()[0].nodes, [name("server")]);
        }
        let state = Shared::from_bytes(&shared).unwrap();
        assert_eq!(state.to_bytes(), shared, "an earlier build reads it again");
        check_shared(&state);
        let prefixes = if level >= 8 { &["10.7.0.0/16".parse().unwrap()][..] } else { &[] };
        assert_eq!(state.node(NodeId(1)).unwrap().info.prefixes, prefixes);
        let encrypted = [13, 14].map(|id| state.network(&NetworkId([id; 32])).map(|n| n.options.encrypted));
        assert_eq!(encrypted, [None, (level >= 12).then_some(true)]);
        assert_eq!(state.network(&NetworkId([15; 32])).is_some_and(Network::has_parent), level >= 13);
        if level >= 14 {
            check_shared_of_14(&state);
        }
        if level >= 15 {
            assert!(state.services().any(|(_, service)| service.ports == [on_server(8007)]));
            let idle = &state.spares_in(&NetworkId([17; 32]))[0];
            assert_eq!(
                (&idle.last_user, idle.is_fixed, idle.is_recalled),
                (&Some(name("fixed")), true, false)
            );
            assert!(
                state.lease(&EndpointId([8; 32])).is_some_and(|lease| lease.is_fixed && lease.generation > 0)
            );
        }
        let end = state.lease(&EndpointId([3; 32]));
        assert_eq!(
            end.map(|lease| (lease.is_down, lease.addresses.ipv4)),
            (level >= 11).then_some((true, None))
        );
    }
}

/// Checks fields that have the same type and could be swapped unnoticed.
fn check_state(state: &State) {
    let network = state.network(&NetworkId([10; 32])).unwrap();
    assert_eq!((network.internal, network.ipv6, network.builtin), (true, false, false));
    assert_eq!((network.options.mtu, network.labels["zone"].as_str()), (Some(1400), "a"));
    let pool = &network.pools[0];
    assert_eq!((pool.gateway, pool.aux_addresses["router"]), ([10, 10, 0, 9].into(), [10, 10, 0, 7].into()));
    let container = state.container(&ContainerId([1; 32])).unwrap();
    assert_eq!((container.name.as_str(), container.hostname()), ("renamed", "h".into()));
    assert_eq!(container.phase, Phase::Exited { code: 3, error: "killed".into() });
    assert!(container.stopped_by_hand && container.created_at_ms < container.finished_at_ms.unwrap());
    let settings = &container.lab().unwrap().settings;
    assert_eq!((settings.init, settings.read_only, settings.no_new_privileges), (true, false, true));
    assert_eq!((settings.restart, settings.limits.pids), (RestartPolicy::UnlessStopped, Some(77)));
    let owned = state.container(&ContainerId([3; 32])).unwrap();
    assert_eq!((owned.name.as_str(), owned.shown_id()), ("web", &ContainerId([9; 32])));
    assert!(state.docker_network(&NetworkId([12; 32])).unwrap().internal);
    assert_eq!((state.pools().count(), state.reservations().count()), (1, 1));
}

fn check_state_of_7(state: &State) {
    let pod = state.container(&ContainerId([4; 32])).unwrap();
    assert_eq!((pod.kind.runtime(), pod.port_requests().len()), (Some(Runtime::Podman), 1));
    let interfaces = state.endpoints_of(&pod.id).map(|endpoint| endpoint.interface.clone().unwrap());
    let names: Vec<_> = interfaces.map(|interface| (interface.name(), interface.is_bare)).collect();
    assert_eq!(names, [("net1".into(), false), ("eth1".into(), true)]);
}

fn check_state_of_9(state: &State) {
    let [joined, isolated] = [14, 15].map(|id| state.network(&NetworkId([id; 32])).unwrap());
    assert_eq!(
        (joined.options.rate.map(|rate| rate.bits_per_s), joined.routes().len()),
        (Some(10_000_000), 1)
    );
    assert!(isolated.is_isolated() && !joined.is_isolated());
    let pod = state.container(&ContainerId([4; 32])).unwrap();
    assert_eq!(pod.ports.iter().map(|port| port.host_port).collect::<Vec<_>>(), [8005, 8006]);
    let limits =
        pod.attachments.iter().map(|a| (a.ingress.unwrap().bits_per_s, a.egress.unwrap().burst_bits));
    assert_eq!(limits.collect::<Vec<_>>(), [(3_000_000, 40_000); 2]);
}

fn check_state_of_10(state: &State, level: u8) {
    let pod = state.container(&ContainerId([4; 32])).unwrap();
    let link = pod.attachment(&NetworkId([13; 32])).unwrap();
    let impairment = link.impairment.unwrap();
    assert_eq!((impairment.delay_us, impairment.jitter_us, impairment.seed), (50_000, 5_000, 42));
    assert_eq!((impairment.loss_ppm, impairment.corruption_ppm, link.is_down), (5_001, 11, true));
    assert_eq!(impairment.trace, (level >= 16).then_some(FileDigest([17; 32])));
    assert_eq!(link.inbound_impairment.map(|inbound| inbound.seed), (level >= 16).then_some(61));
    if level >= 17 {
        assert!(state.container(&ContainerId([170; 32])).is_none());
        assert!(state.impairment_rules().eq(&[rules_of_17(), rules_of_17()].concat()));
    }
}

fn check_state_of_11(state: &State) {
    let kinds = [10, 16, 17].map(|id| state.network(&NetworkId([id; 32])).unwrap().kind);
    assert_eq!(kinds, [NetworkKind::Addressed, NetworkKind::Wire, NetworkKind::Unaddressed]);
    for network in [16, 42] {
        let end = state.endpoint_at(&ContainerId([2; 32]), &NetworkId([network; 32])).unwrap();
        assert_eq!(end.interface.as_ref().unwrap().addresses().count(), 0);
    }
}

fn check_state_of_13(state: &State) {
    let container = |id| state.container(&ContainerId([id; 32])).unwrap();
    assert_eq!([5, 6].map(|id| container(id).kind.sockets()), SOCKETS.map(Some));
    assert_eq!(
        [18, 19].map(|id| state.network(&NetworkId([id; 32])).map(|n| n.options.dhcp)),
        [Some(true), None]
    );
    assert!(container(2).attachments.iter().any(|attachment| attachment.uses_dhcp));
}

fn check_shared_of_14(state: &Shared) {
    let spares = state.spares_in(&NetworkId([16; 32])).iter();
    let spares: Vec<_> =
        spares.map(|spare| (spare.addresses.ipv4.unwrap().octets()[3], spare.is_recalled)).collect();
    assert_eq!(spares, [(254, true), (253, false)]);
    assert_eq!(state.lease(&EndpointId([4; 32])).unwrap().addresses.ipv4, Some([10, 16, 4, 255].into()));
    assert!(state.lease(&EndpointId([4; 32])).unwrap().is_guest);
    let node = state.node(NodeId(4)).unwrap();
    assert_eq!(
        (node.info.is_behind_nat, node.info.vtep, node.wanted),
        (true, [240, 0, 0, 4].into(), Role::Learner)
    );
}

fn check_shared(state: &Shared) {
    let node = state.node(NodeId(2)).unwrap();
    let levels = Levels::new(OLDEST, state.level());
    assert_eq!(
        (&node.info, node.role, node.wanted),
        (&NodeInfo { levels, ..info(4) }, Role::Voter, Role::Voter)
    );
    assert_eq!((node.authority, state.nodes().count()), (0, if state.level() < 14 { 2 } else { 3 }));
    let lease = state.lease(&EndpointId([1; 32])).unwrap();
    assert_eq!((lease.container_name.as_str(), lease.aliases[0].as_str()), ("web", "w"));
    assert_eq!((lease.node, lease.container), (NodeId(1), ContainerId([77; 32])));
    let authorities = state.authorities().unwrap();
    let certificates = [&authorities.current, &authorities.cross, &authorities.former];
    assert_eq!((authorities.generation, certificates.map(Vec::len)), (2, [1, 2, 2]));
    let binding: &shared::Binding = state.binding(NetworkId([50; 32]), NodeId(1)).unwrap();
    assert_eq!((binding.network, binding.node), (NetworkId([10; 32]), NodeId(1)));
    assert_eq!((state.token_epoch(Role::Voter), state.token_epoch(Role::Learner)), (0, 1));
}

fn write() {
    let save = |name: &str, bytes: &[u8]| {
        let path = path(NEWEST, name);
        assert!(!path.exists(), "{} is there already, and stays", path.display());
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, bytes).unwrap();
    };
    let (local, shared) = (local_story(NEWEST), shared_story(NEWEST));
    save(LOCAL, &joined(&local.iter().map(encode).collect::<Vec<_>>()));
    save(SHARED, &joined(&shared.iter().map(encode).collect::<Vec<_>>()));
    save("state", &state_after::<State>(&local).to_bytes());
    save("shared-state", &state_after::<Shared>(&shared).to_bytes());
}
