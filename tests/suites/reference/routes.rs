//! The routes of the HTTP API, from which `docs/api.md` and `docs/openapi.json` are generated.

use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::de::DeserializeOwned;
use vswitch_proto::api::*;
use vswitch_proto::command::{Impairment, ImpairmentRule};

use Body::{Empty, Media, Upgrade};

/// A request or response body.
#[derive(Clone, Copy)]
pub enum Body {
    Empty,
    Json {
        schema: fn(&mut SchemaGenerator) -> Schema,
        decode: fn(&[u8]) -> serde_json::Result<()>,
    },
    /// A body with this media type.
    Media(&'static str),
    /// The connection is upgraded to `vswitch-stream`.
    Upgrade,
}

const fn json<T: JsonSchema + DeserializeOwned>() -> Body {
    Body::Json {
        schema: SchemaGenerator::subschema_for::<T>,
        decode: |bytes| serde_json::from_slice::<T>(bytes).map(drop),
    }
}

const BYTES: Body = Media("application/octet-stream");

/// A route: its signature, request body, response body and summary.
///
/// The signature is `METHOD PATH?NAME=TYPE&...`. The type of a required parameter ends with `!`.
pub type Route = (&'static str, Body, Body, &'static str);

#[rustfmt::skip]
pub const GROUPS: &[(&str, &[Route])] = &[
    ("Networks", &[
        ("GET /v1/networks", Empty, json::<Vec<Network>>(), "List networks."),
        ("POST /v1/networks", json::<NetworkCreate>(), json::<Created>(), "Create a network."),
        ("POST /v1/networks/prune", json::<NetworkPrune>(), json::<Pruned>(), "Remove unused networks."),
        ("GET /v1/networks/{network}", Empty, json::<Network>(), "Inspect a network."),
        ("DELETE /v1/networks/{network}?force=boolean", Empty, Empty, "Remove a network."),
        ("POST /v1/networks/{network}/compare", json::<NetworkCreate>(), Empty,
            "Check that a network has the given settings. Any difference is returned as an error."),
        ("POST /v1/networks/{network}/connect", json::<Connect>(), json::<Warned>(), "Connect a container to a network."),
        ("POST /v1/networks/{network}/disconnect?unclaimed=boolean", json::<Disconnect>(), Empty,
            "Disconnect a container from a network."),
    ]),
    ("Containers", &[
        ("GET /v1/containers?all=boolean", Empty, json::<Vec<ContainerSummary>>(),
            "List running containers, or all containers with `all`."),
        ("POST /v1/containers?rows=integer&columns=integer", json::<Run>(), json::<Created>(),
            "Create a container and, unless `start` is false, start it. `rows` and `columns` set the terminal size."),
        ("POST /v1/containers/adopt", json::<Adopt>(), json::<Created>(), "Register an existing network namespace as a container."),
        ("POST /v1/vms", json::<AddVm>(), json::<Created>(), "Register a virtual machine as a container, and create its sockets."),
        ("GET /v1/containers/{container}", Empty, json::<Container>(), "Inspect a container."),
        ("DELETE /v1/containers/{container}?force=boolean&unclaimed=boolean", Empty, Empty, "Remove a container."),
        ("POST /v1/containers/{container}/start", Empty, json::<Warned>(), "Start a container."),
        ("POST /v1/containers/{container}/stop?timeout_s=integer", Empty, Empty, "Stop a container."),
        ("POST /v1/containers/{container}/restart?timeout_s=integer", Empty, json::<Warned>(), "Restart a container."),
        ("POST /v1/containers/{container}/kill?signal=string", Empty, Empty, "Send a signal to a container (default: `KILL`)."),
        ("POST /v1/containers/{container}/wait", Empty, json::<Exit>(), "Wait until a container exits."),
        ("POST /v1/containers/{container}/rename?name=string!", Empty, Empty, "Rename a container."),
        ("POST /v1/containers/{container}/update", json::<Update>(), Empty, "Change a container's restart policy and limits."),
        ("POST /v1/containers/{container}/ports", json::<PortChange>(), json::<Warned>(), "Publish ports."),
        ("DELETE /v1/containers/{container}/ports", json::<PortChange>(), Empty, "Stop publishing ports."),
        ("GET /v1/containers/{container}/top", Empty, json::<Top>(), "List a container's processes."),
        ("GET /v1/containers/{container}/logs?follow=boolean&tail=integer&timestamps=boolean&since_ns=integer&until_ns=integer",
            Empty, BYTES, "Read a container's output as stream frames."),
        ("POST /v1/containers/{container}/attach?foreground=boolean", Empty, Upgrade, "Attach to a container's main process."),
        ("POST /v1/containers/{container}/exec?rows=integer&columns=integer", json::<Exec>(), Upgrade,
            "Run a command in a container. The response header `vswitch-exec` contains the number of the exec."),
        ("POST /v1/containers/{container}/exec/{exec}/kill?signal=string", Empty, Empty,
            "Send a signal to the process group of an exec."),
        ("POST /v1/containers/{container}/forward?port=integer!", Empty, Upgrade,
            "Open a TCP connection to a port of the container. The upgraded connection carries raw bytes, without frames."),
        ("GET /v1/objects/{object}", Empty, json::<Object>(), "Inspect a container or, if there is none with this name, a network."),
    ]),
    ("Ports and links", &[
        ("GET /v1/containers/{container}/interfaces?check=boolean", Empty, json::<Interfaces>(), "List a container's interfaces."),
        ("PUT /v1/containers/{container}/interfaces/{place}/impairment?start_ms=integer", json::<Impairment>(), json::<Warned>(), "Impair the frames that an interface sends, or with `%2Fin` after its name, those that it receives. A schedule or trace counts from `start_ms`, by default from now."),
        ("DELETE /v1/containers/{container}/interfaces/{place}/impairment", Empty, Empty, "Remove the impairment and the rules of an interface."),
        ("POST /v1/containers/{container}/interfaces/{place}/impairment-rules?start_ms=integer&dry_run=boolean", json::<Vec<ImpairmentRule>>(), json::<Warned>(),
            "Add or replace rules for chosen destinations."),
        ("DELETE /v1/containers/{container}/interfaces/{place}/impairment-rules?to=string!", Empty, Empty,
            "Remove the newest rule with these destinations, which are separated by commas."),
        ("POST /v1/containers/{container}/interfaces/{place}/link?up=boolean!", Empty, Empty, "Take a link up or down."),
        ("GET /v1/impairments?inbound=boolean&rules=boolean", Empty, json::<Vec<Impaired>>(), "List impaired interfaces, optionally with inbound impairments and rules."),
        ("PUT /v1/impairments/files/{digest}", BYTES, Empty, "Upload a schedule or a trace, named by its SHA-256 digest."),
        ("GET /v1/ports", Empty, json::<Vec<Port>>(), "List the switch's ports."),
        ("POST /v1/ports/retry?port=integer!&protocol=string", Empty, Empty,
            "Unblock a cluster-wide port that another program was using on this node."),
        ("POST /v1/ports/migrate?container=string", Empty, json::<Migrated>(),
            "Replace existing interfaces with the type (veth or TAP) that the daemon is configured to create."),
        ("GET /v1/fdb?network=string", Empty, json::<Vec<FdbEntry>>(), "List the entries of the forwarding table."),
        ("POST /v1/fdb", json::<FdbChange>(), Empty, "Add a static forwarding entry."),
        ("DELETE /v1/fdb", json::<FdbChange>(), Empty, "Remove a forwarding entry."),
        ("POST /v1/fdb/flush", json::<FdbFlush>(), json::<Flushed>(), "Remove learned forwarding entries."),
    ]),
    ("Monitoring and diagnostics", &[
        ("GET /v1/version", Empty, json::<Version>(), "Show the daemon's version."),
        ("GET /v1/info", Empty, json::<Info>(), "Show information about the daemon and its host."),
        ("GET /v1/stats", Empty, json::<Stats>(), "Show traffic and drop counters."),
        ("GET /metrics", Empty, Media("text/plain"), "Show all metrics in the Prometheus text format."),
        ("GET /v1/problems", Empty, json::<Vec<Problem>>(), "List the daemon's current problems."),
        ("GET /v1/flows?container=string", Empty, json::<FlowList>(), "List connections through the gateway."),
        ("GET /v1/drops?after=integer", Empty, json::<DropList>(), "List recently dropped frames with a number greater than `after`."),
        ("GET /v1/capture?of=string&frame_bytes_max=integer&frames_max=integer&duration_ms=integer", Empty, BYTES,
            "Stream a pcapng capture of the container or network that `of` names. Without `of`, capture dropped frames. \
             The response header `vswitch-capture` contains the number of the capture."),
        ("DELETE /v1/capture/{number}", Empty, Empty, "End a capture after its client has read the frames captured so far."),
        ("GET /v1/topology?local=boolean", Empty, json::<Topology>(),
            "Show the networks and containers of all cluster nodes, or of this host only with `local`."),
        ("GET /v1/trace?from=string!&to=string&tcp=integer&udp=integer&frame=string", Empty, json::<Trace>(),
            "Show the path that a packet from a container would take. `to` is a container, DNS name or address. The packet is a ping \
             unless `tcp` or `udp` gives a port. Alternatively, `frame` gives a whole frame in hexadecimal."),
        ("GET /v1/verify", Empty, json::<Diagnosis>(), "Compare the actual state of all nodes with the configuration."),
        ("GET /v1/doctor?all_paths=boolean", Empty, json::<Diagnosis>(),
            "Diagnose all nodes and the network between them. Without `all_paths`, a large cluster probes a sample of its paths."),
        ("GET /v1/events?since_ms=integer&until_ms=integer", Empty, Media("text/event-stream"),
            "Stream changes as server-sent events. `since_ms` first replays past events (the daemon keeps 4,096)."),
    ]),
    ("Cluster", &[
        ("GET /v1/cluster?stale=boolean", Empty, json::<ClusterStatus>(),
            "Show the cluster's status. With `stale`, the node answers without contacting the leader."),
        ("POST /v1/cluster/init", json::<ClusterInit>(), json::<ClusterFounded>(), "Create a cluster."),
        ("POST /v1/cluster/join", json::<ClusterJoin>(), json::<ClusterJoined>(), "Join a cluster."),
        ("POST /v1/cluster/leave?force=boolean", Empty, Empty, "Leave the cluster."),
        ("POST /v1/cluster/transfer-leader", json::<TransferLeader>(), Empty, "Transfer leadership to another voter."),
        ("GET /v1/cluster/token?role=string", Empty, json::<ClusterToken>(), "Show the join token for a role (default: `voter`)."),
        ("POST /v1/cluster/token/rotate?role=string", Empty, json::<ClusterToken>(), "Replace the join token for a role."),
        ("POST /v1/cluster/ca/rotate?finish=boolean", Empty, json::<AuthorityRotation>(), "Rotate the certificate authority."),
        ("GET /v1/cluster/upgrade", Empty, json::<ClusterLevels>(), "Show the protocol levels of the cluster and its nodes."),
        ("POST /v1/cluster/upgrade", Empty, json::<ClusterLevels>(), "Raise the cluster's protocol level."),
        ("GET /v1/cluster/health?all_paths=boolean", Empty, json::<ClusterHealth>(), "Check the health of all nodes."),
        ("GET /v1/cluster/hash", Empty, json::<ClusterHash>(), "Show the hash of the replicated state."),
        ("GET /v1/cluster/snapshot", Empty, BYTES, "Download a snapshot of the replicated state."),
        ("POST /v1/cluster/snapshot/inspect", BYTES, json::<SnapshotSummary>(), "Describe a snapshot."),
        ("POST /v1/cluster/snapshot/restore?advertise_addr=string", BYTES, json::<ClusterFounded>(), "Create a cluster from a snapshot."),
        ("GET /v1/nodes", Empty, json::<Vec<Node>>(), "List nodes."),
        ("DELETE /v1/nodes/{node}?force=boolean", Empty, Empty, "Remove a node from the cluster."),
        ("POST /v1/nodes/{node}/promote", Empty, Empty, "Promote a learner to a voter."),
        ("POST /v1/nodes/{node}/demote", Empty, Empty, "Demote a voter to a learner."),
        ("PUT /v1/nodes/{node}/address", json::<NodeAddress>(), Empty, "Change the address of a node."),
    ]),
];

/// Returns the routes of all groups.
pub fn all() -> impl Iterator<Item = &'static Route> {
    GROUPS.iter().flat_map(|(_, routes)| *routes)
}

/// Splits a signature into the method, the path, and the names and types of the query parameters.
pub fn split(signature: &str) -> (&str, &str, Vec<(&str, &str)>) {
    let (method, target) = signature.split_once(' ').expect("a signature starts with the method");
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    (method, path, query.split('&').filter_map(|parameter| parameter.split_once('=')).collect())
}
