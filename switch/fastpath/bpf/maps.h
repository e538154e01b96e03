/* The maps, their keys and values, and the constants that the programs share with the daemon.
 *
 * src/layout.rs has the same definitions in Rust, and a test compares the two. Read the notes there before you change a map,
 * because maps outlive an upgrade of the daemon. Some constants are in other Rust modules;
 * src/layout/tests.rs compares them all. */
#pragma once

#include "headers.h"

enum shared_constant {
	PORTS_MAX = 4096,
	REMOTE_ENDPOINTS_MAX = 16384,
	REPLIES_MAX = 16384,
	TRANSLATIONS_MAX = 32768,
	TUNNEL_TAPS_MAX = 1024,
	LAN_MEMBERS_MAX = 16384,

	TUNNEL_SLOT = PORTS_MAX,	/* index of this host's VXLAN counters in `counters` */
	RELAY_FLAG = PORTS_MAX,		/* index of the relay's flag in `delivery_flags` */
	LOOPBACK = 1,			/* interface index of `lo` in every namespace */
	NAT_LINK = (1 << 30) - 1,	/* interface index, in the fabric, of the veth pair to the host */
	FAR_END = 0xfffffffe,		/* port number that stands for the end of a wire on another host */
	ONLY_ANSWERS = 0xffff,		/* port.host_guard: the port is on the slow path, but keeps its NAT connections */
	LAN_MEMBER = 1,			/* port.lan: the port's network has a LAN port on this host */
	LAN_PORT = 2,			/* port.lan: the port leads to a parent interface (lan.h) */
	LAN_KEY = 2,			/* endpoint_key.is_wire: the key names the LAN port of its network */

	INBOUND_SCOPE = 0xffff0000,	/* flow_key.scope of inbound NAT packets, combined with their EtherType */
	UDP_SCOPE = 0x80000000,		/* bit that is flipped in flow_key.scope for UDP */
	NOT_OFFLOADED = 4,		/* nat_entry.flags: a worker translates the connection's packets */
	SEEN = 0x100,			/* direction.ended: a packet arrived while the connection was not offloaded */
	DEFAULT_TTL = 64,

	TUNNELED_ETHERTYPE = 0x88b5,	/* marks the prefix of a frame from a tunnel to a worker */
	PROBE_ROUTE_AT = 40,		/* offset of `struct probe_route` in a probe */
	UNTAGGED_SYN = 0xffffffff,	/* record_header.interface: the connection cannot use kernel NAT */
	RELEASED_TTL = 199,		/* TTL of a SYN that a worker has already seen and reinjected */
};

/* A switch port on this host. */
struct port {
	__u16 slot;		/* index of this entry in `ports` */
	__u16 lan;		/* LAN_MEMBER, LAN_PORT or 0 */
	__u32 port;		/* number of the switch port (not a TCP or UDP port), which is never reused */
	__u32 host_end;		/* interface index of the veth whose peer is in the container */
	__u32 tap;		/* interface index of the TAP that a worker reads */
	__u32 network;		/* VNI of the port's network, or 0 while the port is on the slow path */
	__u32 mtu;
	__u8 mac[ETH_ALEN];
	__u16 host_guard;	/* if not 0, the port receives only TCP and UDP to the numbers in `open_host_ports` */
	__be32 ipv4;		/* registered addresses, or all zeros if there is none */
	__u32 vni;		/* like `network`, but stays set on the slow path; only the daemon reads it */
	__be32 ipv6[4];
	__u32 wire;		/* in a wire (a point-to-point network), the port number of the other end plus 1; otherwise 0 */
};

/* Names the receiver of a frame within one network. */
struct endpoint_key {
	__u32 vni;
	__u8 id[ETH_ALEN];	/* the receiver's MAC address; in a wire, the sender's port number */
	__u16 is_wire;
};

/* The leading part of `struct bpf_tunnel_key`. */
struct tunnel_key {
	__u32 vni;
	__u32 vtep[4];		/* the other host's address; an IPv4 address is in native byte order, followed by zeros */
	__u8 tos;
	__u8 ttl;
	__u16 padding;
	__u32 label;
};

/* An address of a VXLAN tunnel endpoint (VTEP), encoded like tunnel_key.vtep. */
struct vtep {
	__u32 words[4];
};

/* The whole of `struct bpf_tunnel_key`, which Linux 6.0 and later support. */
struct outer_headers {
	struct tunnel_key tunnel;
	struct vtep local;	/* this host's address */
};

/* An endpoint on another host. */
struct remote_endpoint {
	struct tunnel_key tunnel;
	__u32 is_ipv6;		/* whether the VTEP has an IPv6 address */
	__be32 ipv4;		/* registered addresses, as in `struct port` */
	__u32 flags;		/* for bpf_skb_set_tunnel_key() */
	__be32 ipv6[4];
	__u32 device;		/* interface index of the VXLAN device */
	__u32 padding;
};

/* A set of TCP and UDP port numbers. */
struct port_numbers {
	__u8 bits[65536 / 8];
};

struct counts {
	__u64 sent_frames, sent_bytes;
	__u64 received_frames, received_bytes;
};

/* One direction of a TCP connection or UDP flow. An IPv4 address is followed by zeros. */
struct flow_key {
	__u32 scope;		/* the VNI within a network, the sender's port.port for outbound NAT, or INBOUND_SCOPE */
	__be16 source_port, destination_port;
	__be32 source[4], destination[4];
} __attribute__((aligned(8)));

/* The state of one direction of a NAT connection. Workers read it to see when the connection is idle or closed. */
struct direction {
	__u64 packets;
	__u64 bytes;				/* payload only */
	union {
		struct {			/* TCP */
			__be32 acknowledged;	/* last acknowledgment number */
			__u32 ended;		/* TCP_FIN, TCP_RST and SEEN */
			__be32 reset_at;	/* sequence number of the last RST */
			__u32 finished_at;	/* sequence number after the last FIN */
		};
		struct {			/* UDP, in nanoseconds of the monotonic clock */
			__u64 keepalive_at;	/* when one packet must take the slow path, to refresh conntrack */
			__u64 expires_at;	/* when all packets return to the slow path, unless a worker renews the offload */
		};
	};
};

struct nat_entry {
	struct flow_key outbound;	/* container -> remote peer, before translation */
	struct flow_key inbound;	/* remote peer -> host, before translation */
	__u8 container_mac[ETH_ALEN], gateway_mac[ETH_ALEN];
	__be16 ethertype;
	__u16 padding;
	__u32 host_end;			/* the container's port.host_end */
	__u32 uplink;			/* index of the host interface that leads to the remote peer */
	__u32 mtu;			/* path MTU to the remote peer */
	__u32 flags;
	struct direction sent, received;
};

/* The container's interface at one end of a wire. The daemon sets the first two fields, and watch_wire_end() sets the others. */
struct wire_end {
	__u64 socket;		/* cookie of the rtnetlink socket that watches the interface, or 0 */
	__u32 index;		/* interface index in the container */
	__u32 mtu;		/* 0 while the MTU or the MAC address is unknown */
	__u8 mac[ETH_ALEN];
	__u16 padding;
};

enum lan_mode {
	LAN_REGISTERED,		/* the switch takes only the frames for MAC addresses in `lan_members` */
	LAN_LEARNING,		/* the switch also gets a copy of each frame for an unknown MAC address */
	LAN_WIRE,		/* the switch takes all frames */
};

/* Parameters of the programs that connect one network to its parent interface. */
struct lan_settings {
	__u32 vni;
	__u32 mode;
	__u32 pair;		/* interface index, on the host, of the veth pair of the LAN port */
	__u32 parent;		/* interface index of the parent, or 0 while there is none */
	__u8 parent_mac[ETH_ALEN];
	__u16 vlan;		/* the VLAN ID that the programs add and remove, or 0 */
};

/* Parameters that the daemon sets when it loads a program. The verifier treats them as constants. */
const volatile struct settings {
	__u32 local_vtep[4];		/* this host's VTEP address, encoded like tunnel_key.vtep */
	__u32 is_ipv6;			/* whether that is an IPv6 address */
	__u32 vxlan_device;
	__u32 nat_link;			/* interface index, on the host, of the veth pair to the fabric */
	__u32 hold;			/* see `enum hold` */
	__u32 omitted_check;		/* only testing.c reads this */
	__u32 tap_count;
	__u32 taps[TUNNEL_TAPS_MAX];	/* the TAPs on which workers receive frames from tunnels */
	struct lan_settings lan;
} settings = {};

#define MAP(name, map_type, key_type, value_type, entries, flags)	\
	struct {							\
		__uint(type, BPF_MAP_TYPE_##map_type);			\
		__type(key, key_type);					\
		__type(value, value_type);				\
		__uint(max_entries, entries);				\
		__uint(map_flags, flags);				\
	} name SEC(".maps")

/* Interface index of a host end or TAP -> slot of its port. */
MAP(interfaces, HASH, __u32, __u32, 2 * PORTS_MAX, 0);
/* Endpoint on this host -> slot of its port. Ports on the slow path are not listed. */
MAP(local_endpoints, HASH, struct endpoint_key, __u32, PORTS_MAX, 0);
MAP(remote_endpoints, HASH, struct endpoint_key, struct remote_endpoint, REMOTE_ENDPOINTS_MAX, 0);
/* The source address of VXLAN packets. Without it, the kernel would choose any address of this host. */
MAP(source_vtep, ARRAY, __u32, struct vtep, 1, 0);
/* The set of all endpoints in networks with a LAN port, including those on the slow path and those behind tunnels. */
MAP(lan_members, HASH, struct endpoint_key, __u32, LAN_MEMBERS_MAX, BPF_F_NO_PREALLOC);
MAP(ports, ARRAY, __u32, struct port, PORTS_MAX, 0);
/* The port numbers that the host's own switch ports accept: all except those of vswitchd. */
MAP(open_host_ports, ARRAY, __u32, struct port_numbers, 1, 0);
MAP(counters, PERCPU_ARRAY, __u32, struct counts, PORTS_MAX + 1, 0);
/* The set of TCP connections whose replies must pass through a worker, and the size of that set. */
MAP(diverted_flows, HASH, struct flow_key, __u32, REPLIES_MAX, 0);
MAP(diverted_count, ARRAY, __u32, __u32, 1, 0);
/* Either direction of a NAT connection -> index in `nat_entries`. */
MAP(nat_flows, HASH, struct flow_key, __u32, 2 * TRANSLATIONS_MAX, BPF_F_NO_PREALLOC);
MAP(nat_entries, ARRAY, __u32, struct nat_entry, TRANSLATIONS_MAX, BPF_F_MMAPABLE);
/* Slot of a port -> whether its container is known to have no native XDP program. RELAY_FLAG -> whether the relay exists. */
MAP(delivery_flags, ARRAY, __u32, __u32, PORTS_MAX + 1, 0);
/* Slot of a port -> its container's interface, if the port is an end of a wire. */
MAP(wire_ends, ARRAY, __u32, struct wire_end, PORTS_MAX, 0);
/* Slot of a port -> number of the last frame that deliver_in_wire() has put into this CPU's backlog queue, or 0 if all those
 * frames are known to have left the queue. */
MAP(last_queued, PERCPU_ARRAY, __u32, __u32, PORTS_MAX, 0);
/* Holds deliver_directly() while a daemon runs. */
MAP(direct_delivery, PROG_ARRAY, __u32, __u32, 1, 0);
/* No program uses this map. The daemon updates it to wait until all running programs have finished (an RCU grace period). */
MAP(grace_period, ARRAY_OF_MAPS, __u32, __u32, 1, 0);

static __always_inline void *lookup_index(void *map, __u32 index)
{
	return bpf_map_lookup_elem(map, &index);
}

/* Returns the port that a host end or TAP belongs to. */
static __always_inline struct port *port_of_interface(__u32 ifindex)
{
	__u32 *slot = lookup_index(&interfaces, ifindex);

	return likely(slot) ? lookup_index(&ports, *slot) : NULL;
}

static __always_inline struct port *local_endpoint(const struct endpoint_key *key)
{
	__u32 *slot = bpf_map_lookup_elem(&local_endpoints, key);

	return likely(slot) ? lookup_index(&ports, *slot) : NULL;
}

static __always_inline struct endpoint_key mac_key(__u32 vni, const __u8 *mac)
{
	struct endpoint_key key = { .vni = vni };

	*(__u32 *)key.id = *(__u32 *)mac;
	*(__u16 *)(key.id + 4) = *(__u16 *)(mac + 4);
	return key;
}

static __always_inline bool is_lan_member(__u32 vni, const __u8 *mac)
{
	struct endpoint_key key = mac_key(vni, mac);

	return bpf_map_lookup_elem(&lan_members, &key);
}

static __always_inline struct endpoint_key wire_key(__u32 vni, __u32 sending_port)
{
	struct endpoint_key key = { .vni = vni, .is_wire = true };

	*(__u32 *)key.id = sending_port;
	return key;
}

/* Returns the flow key of a TCP or UDP packet, or of a reply to that packet. */
static __always_inline struct flow_key flow_key(__u32 scope, void *ip, bool is_ipv6, bool of_reply)
{
	const __be16 *port_numbers = ip + ip_header_bytes(is_ipv6);
	struct flow_key key = {
		.scope = scope, .source_port = port_numbers[of_reply], .destination_port = port_numbers[!of_reply]
	};

	copy_address(of_reply ? key.destination : key.source, ip_source(ip, is_ipv6), is_ipv6);
	copy_address(of_reply ? key.source : key.destination, ip_destination(ip, is_ipv6), is_ipv6);
	return key;
}

static __always_inline void count_sent(struct __sk_buff *skb, __u32 slot, __u32 frames)
{
	struct counts *counts = lookup_index(&counters, slot);

	if (counts) {
		counts->sent_frames += frames;
		counts->sent_bytes += skb->len;
	}
}

static __always_inline void count_received(struct __sk_buff *skb, __u32 slot, __u32 frames)
{
	struct counts *counts = lookup_index(&counters, slot);

	if (counts) {
		counts->received_frames += frames;
		counts->received_bytes += skb->len;
	}
}
