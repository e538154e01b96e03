# Tries to read and to change each network namespace whose ID the kernel shows to this one, and prints one line for each.
import errno, json, socket, struct, subprocess

RTM_NEWLINK, RTM_GETLINK = 16, 18
NLMSG_ERROR = 2
NLM_F_REQUEST, NLM_F_ACK, NLM_F_CREATE = 0x1, 0x4, 0x400
IFLA_LINKINFO, IFLA_TARGET_NETNSID, IFLA_INFO_KIND = 18, 46, 1
LOOPBACK_INDEX = 1


def attribute(kind, value):
    return struct.pack("HH", 4 + len(value), kind) + value


def request(kind, flags, index, attributes):
    body = struct.pack("xxHiII", 0, index, 0, 0) + attributes
    route = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE)
    route.send(struct.pack("IHHII", 16 + len(body), kind, flags | NLM_F_REQUEST | NLM_F_ACK, 1, 0) + body)
    answer, error = struct.unpack_from("4xH10xi", route.recv(65536))
    return errno.errorcode[-error] if answer == NLMSG_ERROR and error else "allowed"


links = json.loads(subprocess.check_output(["ip", "-json", "link"]))
for nsid in {link["link_netnsid"] for link in links if "link_netnsid" in link}:
    target = attribute(IFLA_TARGET_NETNSID, struct.pack("i", nsid))
    veth = attribute(IFLA_LINKINFO, attribute(IFLA_INFO_KIND, b"veth"))
    read = request(RTM_GETLINK, 0, LOOPBACK_INDEX, target)
    change = request(RTM_NEWLINK, NLM_F_CREATE, 0, target + veth)
    print(f"read: {read}, change: {change}")
