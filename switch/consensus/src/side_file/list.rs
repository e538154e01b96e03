//! The list of all side files. `cluster leave`, the table in `docs/vswitchd.md` and the test that damages each file follow from it.

use super::{Entry, Kind, Scope};

/// All side files. `cluster leave` deletes those of the cluster in this order, so [`IDENTITY`] is their first and [`LEFT`] their last.
pub const ALL: &[Entry] = &[
    DHCP_LEASES,
    DOCKER_ADDRESSES,
    DOCKER_HOST,
    BLOCKED_PORTS,
    SILENT_NODES,
    UDP_CLIENTS,
    IDLE_LEASES,
    OVERLAY_SUBNETS,
    IMPAIRMENTS,
    OVERRIDDEN_NETEM,
    LINK_ADDRESSES,
    IDENTITY,
    STARTS,
    AUTHORITY,
    NEXT_AUTHORITY,
    ADDRESS,
    MOBILITY,
    CONTACTS,
    WHEREABOUTS,
    WITNESSES,
    JOINING,
    LEFT,
];

pub const DHCP_LEASES: Entry = Entry {
    name: "dhcp-leases.json",
    scope: Scope::Host,
    kind: Kind::Hint,
    contents: "The last DHCP address of each container [on a LAN](lan.md#dhcp), and the seed for the MAC addresses of \
        Docker's containers there",
    if_lost: "Containers on a LAN may get new addresses at their next start.",
};

pub const DOCKER_ADDRESSES: Entry = Entry {
    name: "docker-addresses.json",
    scope: Scope::Host,
    kind: Kind::Hint,
    contents: "The [addresses that Docker's containers had](docker-plugin.md#ip-and-mac-addresses) in single-host networks when vswitchd \
        last stopped",
    if_lost: "Stopped Docker containers may get other addresses at their next start.",
};

pub const DOCKER_HOST: Entry = Entry {
    name: "docker-host.json",
    scope: Scope::Host,
    kind: Kind::Hint,
    contents: "The [default address](docker-plugin.md#default-address) of each Docker network's ports, and whether the host has passed \
        the [check of `DOCKER-USER`](docker-plugin.md#rules-for-dockers-bridges)",
    if_lost: "If daemon.json sets host_binding_ipv4, recreate Docker's vswitch networks, or their ports open on all addresses.",
};

pub const BLOCKED_PORTS: Entry = Entry {
    name: "blocked-ports.json",
    scope: Scope::Host,
    kind: Kind::Hint,
    contents: "The cluster-wide ports that are [blocked](ports.md#blocked-ports) on this node",
    if_lost: "The node opens every cluster-wide port that is free.",
};

pub const SILENT_NODES: Entry = Entry {
    name: "silent-nodes.json",
    scope: Scope::Host,
    kind: Kind::Hint,
    contents: "The nodes whose [replicas](ports-reference.md#replicas) get no clients, because they did not answer",
    if_lost: "Replicas on a failed node get clients until the failure is detected again.",
};

pub const UDP_CLIENTS: Entry = Entry {
    name: "udp-clients.json",
    scope: Scope::Host,
    kind: Kind::Hint,
    contents: "The clients of [published UDP ports](ports-reference.md#udp-clients-and-restarts), while vswitchd is stopped",
    if_lost: "Clients of published UDP ports may have to send again.",
};

pub const IDLE_LEASES: Entry = Entry {
    name: "idle-leases",
    scope: Scope::Host,
    kind: Kind::Hint,
    contents: "IDs of the unused leases and spare addresses that the node may assign without a quorum ([ADR \
        47](adr/0047-spare-addresses.md))",
    if_lost: "The node has no spare addresses until it reaches a quorum.",
};

pub const OVERLAY_SUBNETS: Entry = Entry {
    name: "overlay-subnets.json",
    scope: Scope::Host,
    kind: Kind::Hint,
    contents: "The subnets of the containers' overlay networks, which stay blocked [after the node has left its \
        cluster](security.md#leaving-a-cluster)",
    if_lost: "A cluster member restores the file. On another node, traffic of the host and of guests for those subnets can follow \
        the default route.",
};

pub const IMPAIRMENTS: Entry = Entry {
    name: "impairments",
    scope: Scope::Host,
    kind: Kind::Essential,
    contents: "A directory with copies of [schedules and traces](impair.md#change-a-link-over-time), named after their \
        digests. Each upload removes those that are unused and over an hour old.",
    if_lost: "A link that uses the file passes no frames until you set its impairment again.",
};

pub const OVERRIDDEN_NETEM: Entry = Entry {
    name: "overridden-netem.json",
    scope: Scope::Host,
    kind: Kind::Hint,
    contents: "The `netem` of each lab link on which [your own settings](topology.md#impairments) apply instead",
    if_lost: "After you remove your own impairments from a lab's links, run lab up to restore those of the topology file.",
};

pub const LINK_ADDRESSES: Entry = Entry {
    name: "link-addresses.json",
    scope: Scope::Host,
    kind: Kind::Hint,
    contents: "The [addresses on the links](topology.md#addresses-and-routes) of each lab",
    if_lost: "Rules that name a lab's node miss these addresses until you run lab up.",
};

pub const IDENTITY: Entry = Entry {
    name: "identity",
    scope: Scope::Cluster,
    kind: Kind::Essential,
    contents: "The node's ID, key and certificate",
    if_lost: "The node does not vote, and its overlay networks are down, until it is repaired.",
};

pub const STARTS: Entry = Entry {
    name: "starts",
    scope: Scope::Cluster,
    kind: Kind::Essential,
    contents: "A start counter, used to detect copied data directories",
    if_lost: "The node does not vote, and its overlay networks are down, until it is repaired.",
};

pub const AUTHORITY: Entry = Entry {
    name: "authority",
    scope: Scope::Cluster,
    kind: Kind::Essential,
    contents: "The CA key (voters only)",
    if_lost: "The node fetches the key from another voter. If there is none, no certificate can be issued or renewed, so \
        save a snapshot and restore the cluster from it.",
};

pub const NEXT_AUTHORITY: Entry = Entry {
    name: "authority.next",
    scope: Scope::Cluster,
    kind: Kind::Hint,
    contents: "The new CA key during a rotation",
    if_lost: "The node fetches the key from another voter.",
};

pub const ADDRESS: Entry = Entry {
    name: "address",
    scope: Scope::Cluster,
    kind: Kind::Hint,
    contents: "The address that `cluster init` or `cluster join` chose",
    if_lost: "The node uses the address that the other nodes know. If that fails, start vswitchd with `--listen`.",
};

pub const MOBILITY: Entry = Entry {
    name: "mobility",
    scope: Scope::Cluster,
    kind: Kind::Hint,
    contents: "Whether the node is behind NAT, and whether vswitchd may change its address",
    if_lost: "If the host's address changes, you may have to start vswitchd with `--listen`.",
};

pub const CONTACTS: Entry = Entry {
    name: "contacts",
    scope: Scope::Cluster,
    kind: Kind::Hint,
    contents: "The names from `cluster join`, and the public addresses at which nodes answered",
    if_lost: "If the node cannot find the other nodes, name one with `--cluster-store`.",
};

pub const WHEREABOUTS: Entry = Entry {
    name: "whereabouts",
    scope: Scope::Cluster,
    kind: Kind::Hint,
    contents: "Last known addresses of the other nodes",
    if_lost: "The node uses the addresses in the cluster state.",
};

pub const WITNESSES: Entry = Entry {
    name: "witnesses",
    scope: Scope::Cluster,
    kind: Kind::Hint,
    contents: "The nodes that have changes that this [restored voter](backup.md#repair-a-restored-voter) lost",
    if_lost: "A restored voter assigns addresses until a node with later changes contacts it again.",
};

pub const JOINING: Entry = Entry {
    name: "joining",
    scope: Scope::Cluster,
    kind: Kind::Hint,
    contents: "The request and key of an unfinished `cluster join`",
    if_lost: "The next `cluster join` sends a new request.",
};

pub const LEFT: Entry = Entry {
    name: "identity.left",
    scope: Scope::Cluster,
    kind: Kind::Hint,
    contents: "The former identity, while `cluster leave` deletes the other files",
    if_lost: "An interrupted `cluster leave` may have to be repeated with `--force`.",
};
