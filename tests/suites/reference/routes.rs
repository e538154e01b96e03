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
        /// Status codes of a successful response with this type. One with status 204 omits the body.
        statuses: &'static [u16],
    },
    /// A body with this media type.
    Media(&'static str),
    /// The connection is upgraded to `vswitch-stream`.
    Upgrade,
}

const fn json<T: JsonSchema + DeserializeOwned>() -> Body {
    with_statuses::<T>(&[200])
}

const fn created<T: JsonSchema + DeserializeOwned>() -> Body {
    with_statuses::<T>(&[201])
}

const fn with_statuses<T: JsonSchema + DeserializeOwned>(statuses: &'static [u16]) -> Body {
    Body::Json {
        schema: SchemaGenerator::subschema_for::<T>,
        decode: |bytes| serde_json::from_slice::<T>(bytes).map(drop),
        statuses,
    }
}

/// The daemon's warnings, or no body if there are none.
const WARNED: Body = with_statuses::<Warned>(&[200, 204]);

const BYTES: Body = Media("application/octet-stream");

/// A route: its operation ID, signature, request body, response body and summary.
///
/// Generated clients name their functions after the ID, so it must not change.
///
/// The signature is `METHOD PATH?NAME=TYPE&...`. The type of a required parameter ends with `!`.
pub type Route = (&'static str, &'static str, Body, Body, &'static str);

#[rustfmt::skip]
pub const GROUPS: &[(&str, &[Route])] = &[
    ("Networks", &[
        ("listNetworks", "GET /v1/networks", Empty, json::<Vec<Network>>(), "List networks."),
        ("createNetwork", "POST /v1/networks", json::<NetworkCreate>(), created::<Created>(), "Create a network."),
        ("pruneNetworks", "POST /v1/networks/prune", json::<NetworkPrune>(), json::<Pruned>(), "Remove unused networks."),
        ("inspectNetwork", "GET /v1/networks/{network}", Empty, json::<Network>(), "Inspect a network."),
        ("removeNetwork", "DELETE /v1/networks/{network}?force=boolean", Empty, Empty, "Remove a network."),
        ("compareNetwork", "POST /v1/networks/{network}/compare", json::<NetworkCreate>(), Empty,
            "Check that a network has the given settings. Any difference is returned as an error."),
        ("connectContainer", "POST /v1/networks/{network}/connect", json::<Connect>(), WARNED, "Connect a container to a network."),
        ("disconnectContainer", "POST /v1/networks/{network}/disconnect?unclaimed=boolean", json::<Disconnect>(), WARNED,
            "Disconnect a container from a network."),
    ]),
    ("Containers", &[
        ("listContainers", "GET /v1/containers?all=boolean&named=string", Empty, json::<Vec<ContainerSummary>>(),
            "List running containers, or all containers with `all`. `named` selects those with this container name or lab node name."),
        ("createContainer", "POST /v1/containers?rows=integer&columns=integer", json::<Run>(), created::<Created>(),
            "Create a container and, unless `start` is false, start it. `rows` and `columns` set the terminal size."),
        ("adoptContainer", "POST /v1/containers/adopt", json::<Adopt>(), created::<Created>(),
            "Register an existing network namespace as a container."),
        ("addVm", "POST /v1/vms", json::<AddVm>(), created::<Created>(),
            "Register a virtual machine as a container, and create its sockets."),
        ("inspectContainer", "GET /v1/containers/{container}", Empty, json::<Container>(), "Inspect a container."),
        ("removeContainer", "DELETE /v1/containers/{container}?force=boolean&unclaimed=boolean", Empty, Empty, "Remove a container."),
        ("startContainer", "POST /v1/containers/{container}/start", Empty, WARNED, "Start a container."),
        ("stopContainer", "POST /v1/containers/{container}/stop?timeout_s=integer", Empty, Empty, "Stop a container."),
        ("restartContainer", "POST /v1/containers/{container}/restart?timeout_s=integer", Empty, WARNED, "Restart a container."),
        ("killContainer", "POST /v1/containers/{container}/kill?signal=string", Empty, Empty,
            "Send a signal to a container (default: `KILL`)."),
        ("waitForContainer", "POST /v1/containers/{container}/wait", Empty, json::<Exit>(), "Wait until a container exits."),
        ("renameContainer", "POST /v1/containers/{container}/rename?name=string!", Empty, WARNED, "Rename a container."),
        ("updateContainer", "POST /v1/containers/{container}/update", json::<Update>(), Empty,
            "Change a container's restart policy and limits."),
        ("publishPorts", "POST /v1/containers/{container}/ports", json::<PortChange>(), WARNED, "Publish ports."),
        ("unpublishPorts", "DELETE /v1/containers/{container}/ports", json::<PortChange>(), Empty, "Stop publishing ports."),
        ("listProcesses", "GET /v1/containers/{container}/top", Empty, json::<Top>(), "List a container's processes."),
        ("getLogs", "GET /v1/containers/{container}/logs?follow=boolean&tail=integer&timestamps=boolean&since_ns=integer&until_ns=integer",
           
            Empty, BYTES, "Read a container's output as stream frames."),
        ("attachToContainer", "POST /v1/containers/{container}/attach?foreground=boolean", Empty, Upgrade,
            "Attach to a container's main process."),
        ("execInContainer", "POST /v1/containers/{container}/exec?rows=integer&columns=integer", json::<Exec>(), Upgrade,
            "Run a command in a container. The response header `vswitch-exec` contains the number of the exec."),
        ("killExec", "POST /v1/containers/{container}/exec/{exec}/kill?signal=string", Empty, Empty,
            "Send a signal to the process group of an exec."),
        ("forwardPort", "POST /v1/containers/{container}/forward?port=integer!", Empty, Upgrade,
            "Open a TCP connection to a port of the container. The upgraded connection carries raw bytes, without frames."),
        ("inspectObject", "GET /v1/objects/{object}", Empty, json::<Object>(),
            "Inspect a container or, if there is none with this name, a network."),
    ]),
    ("Ports and links", &[
        ("listInterfaces", "GET /v1/containers/{container}/interfaces?check=boolean&interface=string&mac=string",
            Empty, json::<Interfaces>(),
            "List a container's interfaces. `check` also reports their problems. If you have changed the MAC address of an `interface`, give it as `mac`."),
        ("setImpairment", "PUT /v1/containers/{container}/interfaces/{place}/impairment?start_ms=integer&replace=boolean",
            json::<Impairment>(), WARNED,
            "Impair the frames that an interface sends, or with `%2Fin` after its name, those that it receives. A schedule or trace counts from `start_ms`, by default from now. `replace` is for `lab up`."),
        ("removeImpairment", "DELETE /v1/containers/{container}/interfaces/{place}/impairment", Empty, Empty,
            "Remove the impairment and the rules of an interface. A lab's link returns to the settings of its topology file."),
        ("setImpairmentRules", "POST /v1/containers/{container}/interfaces/{place}/impairment-rules?start_ms=integer&dry_run=boolean&replace=boolean",
            json::<Vec<ImpairmentRule>>(), WARNED,
            "Add or replace rules for chosen destinations. `replace` is for `lab up`."),
        ("removeImpairmentRule", "DELETE /v1/containers/{container}/interfaces/{place}/impairment-rules?to=string!", Empty, Empty,
            "Remove the newest rule with these destinations, which are separated by commas."),
        ("setLink", "POST /v1/containers/{container}/interfaces/{place}/link?up=boolean!", Empty, Empty, "Take a link up or down."),
        ("setRouting", "PUT /v1/containers/{container}/routing", json::<Routing>(), WARNED,
            "Set the addresses and routes of a lab's node until it stops. This is for `lab up`."),
        ("listLabAddresses", "GET /v1/labs/{lab}/addresses", Empty, json::<Vec<NodeAddresses>>(), "List the addresses on a lab's links."),
        ("setLabAddresses", "PUT /v1/labs/{lab}/addresses", json::<Vec<NodeAddresses>>(), Empty,
            "Replace that list, which rules with a node's name follow. This is for `lab up`."),
        ("listImpairments", "GET /v1/impairments?inbound=boolean&rules=boolean&overridden=boolean", Empty, json::<Vec<Impaired>>(),
            "List impaired interfaces, optionally with inbound impairments, rules, and the overridden settings of topology files."),
        ("setImpairments", "POST /v1/impairments/set", json::<SetImpairments>(), WARNED,
            "Give several interfaces an impairment or a rule: either all of them or none."),
        ("removeImpairments", "POST /v1/impairments/remove", json::<Vec<ImpairmentTarget>>(), WARNED,
            "Remove an impairment or a rule from several interfaces: either all of them or none."),
        ("uploadImpairmentFile", "PUT /v1/impairments/files/{digest}", BYTES, Empty,
            "Upload a schedule or a trace, named by its SHA-256 digest."),
        ("listPorts", "GET /v1/ports", Empty, json::<Vec<Port>>(), "List the switch's ports."),
        ("retryPort", "POST /v1/ports/retry?port=integer!&protocol=string", Empty, Empty,
            "Unblock a cluster-wide port that another program was using on this node."),
        ("migratePorts", "POST /v1/ports/migrate?container=string", Empty, json::<Migrated>(),
            "Replace existing interfaces with the type (veth or TAP) that the daemon is configured to create."),
        ("listFdbEntries", "GET /v1/fdb?network=string", Empty, json::<Vec<FdbEntry>>(), "List the entries of the forwarding table."),
        ("addFdbEntry", "POST /v1/fdb", json::<FdbChange>(), Empty, "Add a static forwarding entry."),
        ("removeFdbEntry", "DELETE /v1/fdb", json::<FdbChange>(), Empty, "Remove a forwarding entry."),
        ("flushFdb", "POST /v1/fdb/flush", json::<FdbFlush>(), json::<Flushed>(), "Remove learned forwarding entries."),
    ]),
    ("Monitoring and diagnostics", &[
        ("getVersion", "GET /v1/version", Empty, json::<Version>(), "Show the daemon's version."),
        ("getInfo", "GET /v1/info?brief=boolean", Empty, json::<Info>(),
            "Show information about the daemon and its host. With `brief`, only its name, versions, boot ID and paths are filled in."),
        ("getLimits", "GET /v1/info/limits", Empty, json::<LimitsInfo>(), "Show only the limits and their use, without reading the ports."),
        ("getStats", "GET /v1/stats", Empty, json::<Stats>(), "Show traffic and drop counters."),
        ("getMetrics", "GET /metrics", Empty, Media("text/plain"), "Show all metrics in the Prometheus text format."),
        ("listProblems", "GET /v1/problems", Empty, json::<Vec<Problem>>(), "List this node's current problems, which the metric `vswitch_problems` counts. Needs no quorum."),
        ("listFlows", "GET /v1/flows?container=string", Empty, json::<FlowList>(), "List connections through the gateway."),
        ("listDrops", "GET /v1/drops?after=integer", Empty, json::<DropList>(),
            "List recently dropped frames with a number greater than `after`."),
        ("startCapture", "GET /v1/capture?of=string&frame_bytes_max=integer&frames_max=integer&duration_ms=integer", Empty, BYTES,
            "Stream a pcapng capture of the container or network that `of` names. Without `of`, capture dropped frames. \
             The response header `vswitch-capture` contains the number of the capture."),
        ("endCapture", "DELETE /v1/capture/{number}", Empty, Empty,
            "End a capture after its client has read the frames captured so far."),
        ("getTopology", "GET /v1/topology?local=boolean", Empty, json::<Topology>(),
            "Show the networks and containers of all cluster nodes, or of this host only with `local`."),
        ("tracePacket", "GET /v1/trace?from=string!&to=string&tcp=integer&udp=integer&frame=string", Empty, json::<Trace>(),
            "Show the path that a packet from a container would take. `to` is a container, DNS name or address. The packet is a ping \
             unless `tcp` or `udp` gives a port. Alternatively, `frame` gives a whole frame in hexadecimal."),
        ("verifyState", "GET /v1/verify", Empty, json::<Diagnosis>(), "Compare the actual state of all nodes with the configuration."),
        ("runDoctor", "GET /v1/doctor?all_paths=boolean", Empty, json::<Diagnosis>(),
            "Diagnose all nodes and the network between them. Without `all_paths`, a large cluster probes a sample of its paths."),
        ("streamEvents", "GET /v1/events?since_ms=integer&until_ms=integer", Empty, Media("text/event-stream"),
            "Stream changes as server-sent events. `since_ms` first replays past events (the daemon keeps 4,096)."),
    ]),
    ("Cluster", &[
        ("getClusterStatus", "GET /v1/cluster?stale=boolean", Empty, json::<ClusterStatus>(),
            "Show the cluster's status. With `stale`, the node answers without contacting the leader."),
        ("initCluster", "POST /v1/cluster/init", json::<ClusterInit>(), created::<ClusterFounded>(), "Create a cluster."),
        ("joinCluster", "POST /v1/cluster/join", json::<ClusterJoin>(), json::<ClusterJoined>(), "Join a cluster."),
        ("leaveCluster", "POST /v1/cluster/leave?force=boolean", Empty, Empty, "Leave the cluster."),
        ("transferLeader", "POST /v1/cluster/transfer-leader", json::<TransferLeader>(), Empty,
            "Transfer leadership to another voter."),
        ("getJoinToken", "GET /v1/cluster/token?role=string", Empty, json::<ClusterToken>(),
            "Show the join token for a role (default: `voter`)."),
        ("rotateJoinToken", "POST /v1/cluster/token/rotate?role=string", Empty, json::<ClusterToken>(),
            "Replace the join token for a role."),
        ("rotateCertificateAuthority", "POST /v1/cluster/ca/rotate?finish=boolean", Empty, json::<AuthorityRotation>(),
            "Rotate the certificate authority."),
        ("getProtocolLevels", "GET /v1/cluster/upgrade", Empty, json::<ClusterLevels>(),
            "Show the protocol levels of the cluster and its nodes."),
        ("raiseProtocolLevel", "POST /v1/cluster/upgrade", Empty, json::<ClusterLevels>(), "Raise the cluster's protocol level."),
        ("getClusterHealth", "GET /v1/cluster/health?all_paths=boolean", Empty, json::<ClusterHealth>(),
            "Check the health of all nodes."),
        ("getClusterHash", "GET /v1/cluster/hash", Empty, json::<ClusterHash>(), "Show the hash of the replicated state."),
        ("saveSnapshot", "GET /v1/cluster/snapshot", Empty, BYTES, "Download a snapshot of the replicated state."),
        ("inspectSnapshot", "POST /v1/cluster/snapshot/inspect", BYTES, json::<SnapshotSummary>(), "Describe a snapshot."),
        ("restoreSnapshot", "POST /v1/cluster/snapshot/restore?advertise_addr=string", BYTES, created::<ClusterFounded>(),
            "Create a cluster from a snapshot."),
        ("listNodes", "GET /v1/nodes", Empty, json::<Vec<Node>>(), "List nodes."),
        ("removeNode", "DELETE /v1/nodes/{node}?force=boolean", Empty, Empty, "Remove a node from the cluster. To lock out a lost machine, then rotate the certificate authority."),
        ("promoteNode", "POST /v1/nodes/{node}/promote", Empty, Empty, "Promote a learner to a voter."),
        ("demoteNode", "POST /v1/nodes/{node}/demote", Empty, Empty, "Demote a voter to a learner."),
        ("setNodeAddress", "PUT /v1/nodes/{node}/address", json::<NodeAddress>(), Empty, "Change the address of a node."),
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
