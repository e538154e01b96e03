//! Encoding of commands and of the reports that nodes exchange. Each `record!` lists a struct's fields in encoding order, and
//! each `Leveled` implementation gives the protocol levels of an enum's variants.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ipnet::IpNet;

use super::{Leveled, OLDEST};
use crate::api::{Problem, ProblemArea, Severity};
use crate::command::options::NetworkOption;
use crate::command::{
    AddressHolder, Addresses, AdoptSpec, Attachment, Bind, Command, ContainerKind, ContainerPort,
    CreateContainer, CreateNetwork, Destination, Dns, DockerChange, DockerNetwork, Driver, Envelope,
    ExtraHost, Impairment, ImpairmentRule, LabSpec, Limits, LogLimits, NetnsIdentity, NetnsSource,
    NewEndpoint, NodeInfo, NodeStart, Orchestrator, OwnedChange, Owner, PoolRequest, PortRange, PortRequest,
    Protocol, PublishMode, PublishedPort, Rate, Reservation, Reserve, RestartPolicy, Role, Runtime, Scope,
    Settings, SharedChange, SharedCommand, SocketProtocol, Sockets, TmpfsMount, Ulimit, VmSpec,
};
use crate::id::{
    ContainerId, EndpointId, FileDigest, InterfaceName, MacAddr, Name, NetworkId, NodeId, RequestId,
};
use crate::record;

record!(NodeInfo { name, address, vtep, version, certificate, levels, start } 8 { prefixes } 14 { is_behind_nat });
record!(unleveled CreateNetwork { id, name, driver, pools, internal, ipv6, options, labels, occupied, builtin } 11 { kind });
record!(PoolRequest { subnet, gateway, ip_range, aux_addresses });
record!(Attachment { network, scope, ipv4, ipv6, mac, aliases } 7 { interface, ingress, egress, is_bare, origin } 10 { impairment, is_down } 13 { uses_dhcp } 16 { inbound_impairment } 17 { impairment_rules });
record!(Reserve { endpoint, container, container_name, attachment } 15 { is_fixed });
record!(SharedCommand { from, asked_at, change });
record!(unleveled NewEndpoint { id, lease });

record!(CreateContainer { id, name, kind, attachments });
record!(LabSpec {
    command,
    env,
    hostname,
    tty,
    open_stdin,
    auto_remove,
    rootfs,
    workdir,
    labels,
    settings,
    network_of
} 13 { sockets });
record!(VmSpec { sockets, labels, publish });
record!(Sockets { protocol, connect, owner });
record!(AdoptSpec { source, namespace, labels } 7 { runtime, publish });
record!(NetnsIdentity { boot_id, device, inode, cookie });
record!(Owner { orchestrator, workload, sandbox, interface });
record!(DockerNetwork { id, network, scope, internal });
record!(Reservation { endpoint, network, addresses });

record!(json Settings {
    entrypoint, domainname, user, groups, init, read_only, no_new_privileges, binds, tmpfs, shm_bytes, sysctls, ulimits,
    cap_add, cap_drop, extra_hosts, dns, restart, stop_signal, stop_timeout_s, limits, log, publish, expose, publish_all
});
record!(json Bind { source, target, read_only, create_source });
record!(json TmpfsMount { target, options });
record!(json Ulimit { name, soft, hard });
record!(json ExtraHost { name, address });
record!(json Dns { servers, search, options });
record!(json Limits { memory_bytes, nano_cpus, pids });
record!(json LogLimits { max_bytes, max_files });
record!(json Impairment { delay_us, jitter_us, loss_ppm, corruption_ppm, bits_per_s, seed, set_at_ms } 15 { limit_frames } 16 {
    loss_burst_milliframes, duplicate_ppm, reorder_ppm, jitter_reorders, codel_target_us, codel_interval_us, schedule, trace,
    has_topology_seed
} 17 { queue_frames, queue_bytes });
record!(json ImpairmentRule { to, impairment });
record!(json ContainerPort { port, protocol });
record!(json PortRequest { container_port, protocol, host_ip, host_ports, mode } 15 { nodes });
record!(json PortRange { first, last });
record!(PublishedPort { protocol, host_ip, host_port, container_port, mode } 15 { nodes });

impl Leveled for CreateNetwork {
    /// Returns the protocol level that this command needs. Network options count too, because older versions reject unknown
    /// options.
    fn level(&self) -> u8 {
        let levels = NetworkOption::used_in(&self.options).map(|(option, _)| option.level);
        levels.fold(self.pools.level().max(self.last_level()), u8::max)
    }
}

impl Leveled for NewEndpoint {
    /// A lease without IP addresses needs protocol level 11, which introduced networks without addresses.
    fn level(&self) -> u8 {
        let is_plain = self.lease.is_some_and(|lease| lease.ips().next().is_none());
        if is_plain { 11 } else { OLDEST }
    }
}

impl Leveled for Command {
    fn level(&self) -> u8 {
        match self {
            Command::CreateNetwork(request) => request.level(),
            Command::CreateContainer(request) => request.level(),
            Command::StartContainer { endpoints, ports, .. } => endpoints.level().max(ports.level()),
            Command::Connect { attachment, endpoint, .. } => attachment.level().max(endpoint.level()),
            Command::Owned(change) => change.level(),
            Command::Docker(change) => change.level(),
            Command::UpdateContainer { limits, .. } => limits.level(),
            Command::NoteNamespace { namespace, .. } => namespace.level(),
            Command::Publish { ports, .. } => ports.level(),
            Command::ChangePorts { requests, ports, .. } => requests.level().max(ports.level()).max(9),
            Command::LimitTraffic { .. } => 9,
            Command::Renumber { .. } => 15,
            Command::ImpairInbound { impairment, .. } => impairment.level().max(16),
            Command::ImpairWithRules { impairment, rules, .. } => {
                impairment.level().max(rules.level()).max(17)
            }
            Command::Impair { impairment, .. } => impairment.level().max(10),
            Command::SetLink { .. } => 10,
            Command::RemoveNetwork { .. }
            | Command::ContainerExited { .. }
            | Command::RemoveContainer { .. }
            | Command::Disconnect { .. }
            | Command::StopByHand { .. }
            | Command::RenameContainer { .. }
            | Command::NoteNetwork { .. } => OLDEST,
        }
    }
}

impl Leveled for OwnedChange {
    fn level(&self) -> u8 {
        match self {
            OwnedChange::Add(request) => request.level(),
            OwnedChange::Publish { ports, .. } => ports.level(),
            OwnedChange::Remove { .. }
            | OwnedChange::Join { .. }
            | OwnedChange::Leave { .. }
            | OwnedChange::Describe { .. } => OLDEST,
        }
    }
}

impl Leveled for DockerChange {
    fn level(&self) -> u8 {
        match self {
            DockerChange::AddNetwork { network, local } => network.level().max(local.level()),
            DockerChange::Reserve(reservation) => reservation.level(),
            DockerChange::SetFixed { .. } => 15,
            DockerChange::RemoveNetwork { .. }
            | DockerChange::NameNetwork { .. }
            | DockerChange::RequestPool { .. }
            | DockerChange::ReleasePool { .. }
            | DockerChange::RequestAddress { .. }
            | DockerChange::ReleaseAddress { .. }
            | DockerChange::Unreserve { .. }
            | DockerChange::ReclaimPool { .. } => OLDEST,
        }
    }
}

impl Leveled for ContainerKind {
    fn level(&self) -> u8 {
        match self {
            ContainerKind::Lab(spec) => spec.level(),
            ContainerKind::Adopted(spec) => spec.level(),
            ContainerKind::Owned(owner) => owner.level(),
            ContainerKind::Vm(spec) => spec.level().max(13),
        }
    }
}

impl Leveled for SharedChange {
    fn level(&self) -> u8 {
        match self {
            SharedChange::AddNode { info, .. } | SharedChange::UpdateNode { info, .. } => info.level(),
            SharedChange::CreateNetwork(request) => request.level(),
            SharedChange::Reserve(request) => request.level(),
            SharedChange::Publish { ports, .. } => ports.level(),
            SharedChange::SetLink { .. } => 11,
            SharedChange::AddSpares { .. }
            | SharedChange::RecallSpare { .. }
            | SharedChange::MarkGuest { .. } => 14,
            SharedChange::Occupy(request) => request.level().max(14),
            SharedChange::Vacate { .. } => 15,
            SharedChange::SetRole { .. }
            | SharedChange::RemoveNode { .. }
            | SharedChange::RemoveNetwork { .. }
            | SharedChange::Release { .. }
            | SharedChange::RotateToken { .. }
            | SharedChange::Describe { .. }
            | SharedChange::RotateAuthority { .. }
            | SharedChange::TakeAuthority { .. }
            | SharedChange::DropAuthority { .. }
            | SharedChange::Bind { .. }
            | SharedChange::Unbind { .. }
            | SharedChange::RaiseLevel { .. } => OLDEST,
        }
    }
}

impl<C: Leveled> Leveled for Envelope<C> {
    fn level(&self) -> u8 {
        self.command.level()
    }
}

record!(json Problem [kind] { area, severity, message });

impl Leveled for ProblemArea {
    fn level(&self) -> u8 {
        match self {
            ProblemArea::Tunnels
            | ProblemArea::Underlay
            | ProblemArea::Offloads
            | ProblemArea::Engine
            | ProblemArea::Workers
            | ProblemArea::Devices
            | ProblemArea::Cluster
            | ProblemArea::Ports => OLDEST,
            ProblemArea::Subnets => 8,
            ProblemArea::Encryption => crate::key_exchange::LEVEL,
            ProblemArea::Lan => 13,
        }
    }
}

/// Implements [`Leveled`] for types whose encoding is the same at every protocol level.
macro_rules! plain {
    ($($type:ty),+ $(,)?) => {
        $(impl Leveled for $type {})+
    };
}

plain!(
    bool, u8, u16, u32, u64, u128, i32, i64, String, IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, IpNet, [u8; 32]
);
plain!(ContainerId, EndpointId, FileDigest, InterfaceName, MacAddr, Name, NetworkId, NodeId, RequestId);
plain!(
    AddressHolder,
    Addresses,
    Destination,
    Driver,
    NetnsSource,
    NodeStart,
    Orchestrator,
    Protocol,
    PublishMode,
    Rate,
    RestartPolicy,
    Role,
    Runtime,
    Scope,
    Severity,
    SocketProtocol
);

impl<T: Leveled> Leveled for Option<T> {
    fn level(&self) -> u8 {
        self.as_ref().map_or(OLDEST, Leveled::level)
    }
}

impl<T: Leveled> Leveled for Vec<T> {
    fn level(&self) -> u8 {
        self.iter().map(Leveled::level).max().unwrap_or(OLDEST)
    }
}

impl<K, V: Leveled> Leveled for BTreeMap<K, V> {
    fn level(&self) -> u8 {
        self.values().map(Leveled::level).max().unwrap_or(OLDEST)
    }
}

impl<A: Leveled, B: Leveled> Leveled for (A, B) {
    fn level(&self) -> u8 {
        self.0.level().max(self.1.level())
    }
}
