"""Calls every operation of the API on two daemons, and fails unless each documented response has been seen and is valid.

Usage: every_route.py DOCUMENT SOCKET0 SOCKET1

The daemons are host0 at 10.8.0.1 and host1 at 10.8.0.2, and are in no cluster. host0 has the network namespace `adopted`.
"""

import hashlib
import json
import sys
import time

from openapi_client import Daemon, Document, Refused, eventually

IDLE = ["sleep", "100000"]
SERVER = ["busybox", "httpd", "-f", "-p", "8000", "-h", "/run"]
UPGRADE = {"Upgrade": "vswitch-stream"}


def run(host, name, network, command, **settings):
    host("createContainer", {"name": name, "command": command, "networks": [{"network": network}], "settings": settings})


def port(number, **fields):
    return {"container_port": 8000, "host_ports": {"first": number, "last": number}, **fields}


def refuses(kind, call):
    try:
        call()
    except Refused as refused:
        assert refused.kind == kind, refused
    else:
        raise AssertionError(f"there was no error of the kind {kind}")


def networks(host):
    pools = [{"subnet": "10.5.0.0/24", "gateway": "10.5.0.1", "ip_range": "10.5.0.0/25"}, {"subnet": "fd05::/64"}]
    blue = {"name": "blue", "ipv6": True, "pools": pools, "labels": {"a": "b"}, "options": {"vswitch.egress.deny": "10.8.0.2"}}
    host("createNetwork", blue)
    host("compareNetwork", blue, network="blue")
    refuses("conflict", lambda: host("createNetwork", blue))
    refuses("invalid", lambda: host("compareNetwork", {"name": "blue", "internal": True}, network="blue"))
    refuses("not_found", lambda: host("inspectNetwork", network="missing"))

    host("createNetwork", {"name": "removed"})
    host("removeNetwork", network="removed", force=True)
    host("createNetwork", {"name": "pruned", "labels": {"old": ""}})
    assert host("pruneNetworks", {"labels": ["old"]}) == {"networks": ["pruned"]}


def containers(host):
    restart = {"on-failure": {"retries_max": 3}}
    run(host, "web", "blue", SERVER, publish=[port(8080, host_ip="127.0.0.1")], restart=restart)
    host("adoptContainer", {"name": "adopted", "netns": "/run/netns/adopted", "networks": [{"network": "blue"}]})
    host("addVm", {"name": "vm", "networks": [{"network": "blue"}], "sockets": {"protocol": "stream"}})

    host("createContainer", {"name": "new", "command": IDLE, "tty": True, "start": False}, rows=24, columns=80)
    host("renameContainer", container="new", name="job")
    host("startContainer", container="job")
    host("updateContainer", {"restart": "no"}, container="job")
    host("connectContainer", {"container": "job", "aliases": ["worker"], "ipv4": "10.5.0.77"}, network="blue")
    host("disconnectContainer", {"container": "job"}, network="blue", unclaimed=True)
    host("connectContainer", {"container": "job"}, network="blue")
    partition = {"targets": [{"container": "job", "to": ["adopted"]}], "impairment": {"loss_ppm": 1_000_000}}
    host("setImpairments", partition)
    assert host("renameContainer", container="adopted", name="renamed")["warnings"]
    host("renameContainer", container="renamed", name="adopted")
    assert host("disconnectContainer", {"container": "job"}, network="blue")["warnings"]
    host("restartContainer", container="job", timeout_s=0)
    host("killContainer", container="job", signal="KILL")
    assert host("waitForContainer", container="job")["exit_code"] == 137

    assert host("connectContainer", {"container": "host"}, network="blue")["warnings"]
    ports = {"ports": [port(5353, host_ip="127.0.0.1", protocol="udp")]}
    host("publishPorts", ports, container="web")
    host("unpublishPorts", ports, container="web")


def streams(host):
    host("attachToContainer", container="web", foreground=False, **UPGRADE)
    eventually(lambda: host("forwardPort", container="web", port=8000, **UPGRADE))

    response = host.send("execInContainer", {"command": IDLE}, container="web", rows=24, columns=80, **UPGRADE)
    number = response.getheader("vswitch-exec")
    eventually(lambda: host("killExec", container="web", exec=number, signal="KILL"))
    host.read("execInContainer", response)

    response = host.send("startCapture", of="web", frame_bytes_max=100, frames_max=100_000, duration_ms=600_000)
    host("endCapture", number=response.getheader("vswitch-capture"))
    assert host.read("startCapture", response).startswith(b"\x0a\x0d\x0d\x0a")

    # The ping to host0 is a flow through the gateway, and the ping to host1 is dropped.
    script = "echo hello; while :; do busybox ping -c 1 -W 1 10.8.0.1; busybox ping -c 1 -W 1 10.8.0.2; sleep 1; done"
    run(host, "talker", "blue", ["sh", "-c", script])
    options = {"follow": False, "tail": 10_000, "timestamps": True, "since_ns": 1}
    eventually(lambda: host("getLogs", container="talker", **options), lambda log: b"hello" in log)


def routing(host):
    node = {"name": "node", "command": IDLE, "networks": [{"network": "blue"}], "labels": {"lab.node": "a"}}
    host("createContainer", {**node, "settings": {"sysctls": {"net.ipv6.conf.eth0.disable_ipv6": "1"}}})
    addresses = [{"interface": "eth0", "address": "198.19.1.1/24"}]
    routes = [{"interface": "eth0", "destination": "198.19.2.0/24", "gateway": "198.19.1.2", "transit_only": False}]
    host("setRouting", {"addresses": addresses, "routes": routes, "forwarding": True}, container="node")
    assert host("setRouting", {"addresses": [{"interface": "eth0", "address": "fd06::1/64"}]}, container="node")["warnings"]
    refuses("invalid", lambda: host("setRouting", {}, container="web"))
    host("removeContainer", container="node", force=True)

    nodes = [{"node": "a", "container": "node", "addresses": addresses}]
    host("setLabAddresses", nodes, lab="x")
    assert host("listLabAddresses", lab="x") == nodes


def links(host):
    link = {"container": "web", "place": "eth0"}
    schedule = b"0s rate 20mbit\n5s rate 2mbit\n"
    digest = hashlib.sha256(schedule).hexdigest()
    host("uploadImpairmentFile", schedule, digest=digest)
    host("setImpairment", {"schedule": digest}, container="web", place="eth0/in", start_ms=1)
    assert host("setImpairment", {"delay_us": 100_000, "bits_per_s": 10**9, "limit_frames": 1}, **link)["warnings"]
    host("setImpairment", {"delay_us": 1000}, **link)

    host("setImpairmentRules", [{"to": ["10.5.0.99"], "impairment": {"delay_us": 2000}}], **link)
    assert host("setImpairmentRules", [{"to": ["10.5.0.98"], "impairment": {}}], dry_run=True, **link)["warnings"]
    assert len(host("listImpairments", inbound=True, rules=True)) == 3
    host("removeImpairmentRule", to="10.5.0.99", **link)
    host("removeImpairment", **link)
    targets = [{"container": link["container"], "interface": link["place"], "to": ["10.5.0.99"]}]
    assert host("setImpairments", {"targets": targets, "impairment": {"delay_us": 100_000, "bits_per_s": 10**9, "limit_frames": 1}})["warnings"]
    host("removeImpairments", targets)
    host("setImpairments", {"targets": targets, "impairment": {"delay_us": 1000}})
    host("setLink", up=False, **link)
    assert host("removeImpairments", targets)["warnings"]
    host("setLink", up=True, **link)
    host("migratePorts", container="web")

    entry = {"network": "blue", "mac": "02:00:00:00:00:99", "container": "web"}
    host("addFdbEntry", entry)
    assert host("listFdbEntries", network="blue")
    host("removeFdbEntry", entry)
    host("flushFdb", {"network": "blue"})


def wait_until_settled(host, count):
    def is_settled(nodes):
        return len(nodes) == count and all(node["state"] == "ready" and node["role"] == node["wanted"] for node in nodes)

    eventually(lambda: host("listNodes"), is_settled)


def join(first, second):
    token = eventually(lambda: first("getJoinToken", role="voter"))
    request = {"addresses": [token["address"]], "token": token["token"]}
    eventually(lambda: second("joinCluster", request), done_if="conflict")
    wait_until_settled(first, 2)


def cluster_ports(first, second):
    """Publishes a port that a program on the other node is using, which makes each of these operations warn."""
    eventually(lambda: first("createNetwork", {"name": "shared", "driver": "overlay"}), done_if="conflict")
    run(second, "occupant", "host", SERVER)
    eventually(lambda: second("forwardPort", container="occupant", port=8000, **UPGRADE))
    eventually(lambda: run(first, "service", "shared", IDLE), done_if="conflict")

    assert first("publishPorts", {"ports": [port(8000, mode="cluster")]}, container="service")["warnings"]
    assert first("restartContainer", container="service", timeout_s=0)["warnings"]
    first("stopContainer", container="service", timeout_s=0)
    assert first("startContainer", container="service")["warnings"]

    eventually(lambda: second("listProblems"), bool)
    assert first("runDoctor", all_paths=True)["findings"]
    second("removeContainer", container="occupant", force=True, unclaimed=True)
    eventually(lambda: second("retryPort", port=8000, protocol="tcp"))


def reports(host):
    for name in ["getVersion", "getInfo", "getLimits", "getStats", "getMetrics", "listNetworks", "listPorts", "verifyState"]:
        assert host(name)
    info = host("getInfo")
    brief = host("getInfo", brief=True)
    for key in ["Name", "BootID", "DataDir", "Socket"]:
        assert brief[key] == info[key] != "", key
    assert brief["Ports"] == 0 < info["Ports"]
    for row in host("listContainers", all=True):
        host("inspectContainer", container=row["ID"])
        host("listInterfaces", container=row["ID"], check=True)
    host("listInterfaces", container="web", check=True, interface="eth0", mac="02:00:00:00:00:01")
    host("listProcesses", container="web")
    host("inspectNetwork", network="blue")
    assert "container" in host("inspectObject", object="web")
    assert "network" in host("inspectObject", object="blue")
    host("getTopology", local=False)
    host("getClusterStatus", stale=True)
    host("tracePacket", to="adopted", tcp=80, **{"from": "web"})
    eventually(lambda: host("listFlows", container="talker"), lambda found: found["flows"])
    eventually(lambda: host("listDrops", after=0), lambda found: found["drops"])

    lines = host("streamEvents", since_ms=1, until_ms=int(time.time() * 1000)).splitlines()
    events = [json.loads(line.removeprefix("data:")) for line in lines if line.startswith("data:")]
    assert events
    for event in events:
        host.document.validate(event, {"$ref": "#/components/schemas/Event"})


def membership(first, second):
    for name in ["getClusterStatus", "getClusterHealth", "getClusterHash", "getProtocolLevels", "raiseProtocolLevel"]:
        eventually(lambda: first(name))
    eventually(lambda: first("setNodeAddress", {"address": "10.8.0.2:7946"}, node="host1"))
    eventually(lambda: first("transferLeader"))
    eventually(lambda: first("demoteNode", node="host1"))
    wait_until_settled(first, 2)
    eventually(lambda: first("promoteNode", node="host1"))
    wait_until_settled(first, 2)
    eventually(lambda: first("demoteNode", node="host1"))
    wait_until_settled(first, 2)
    eventually(lambda: first("removeNode", node="host1", force=True))
    eventually(lambda: second("leaveCluster", force=True))

    eventually(lambda: first("rotateJoinToken", role="learner"))
    eventually(lambda: first("rotateCertificateAuthority", finish=False))
    snapshot = eventually(lambda: first("saveSnapshot"))
    assert second("inspectSnapshot", snapshot)["networks"] == ["shared"]
    second("restoreSnapshot", snapshot, advertise_addr="10.8.0.2:7946")


def main():
    document = Document(sys.argv[1])
    first = Daemon(document, sys.argv[2])
    second = Daemon(document, sys.argv[3])

    first("getClusterStatus")
    networks(first)
    containers(first)
    streams(first)
    routing(first)
    links(first)
    first("initCluster")
    join(first, second)
    cluster_ports(first, second)
    reports(first)
    membership(first, second)

    assert not document.unseen(), f"no request received these responses: {document.unseen()}"


main()
