/* The fast path of vswitch: tc programs that forward frames between registered endpoints without leaving the kernel.
 *
 * A switch port is a veth pair. One end is in the container. The other, the *host end*, is in the *fabric*, a network namespace
 * that belongs to the daemon. Each port also has a TAP there, which a *worker* thread of the daemon reads and writes. The
 * programs forward only the obvious cases, and pass every other frame to a worker (the *slow path*).
 *
 *   container -> host end -> from_container -+-> local container
 *                                            +-> VXLAN device -> other host
 *                                            +-> external interface (nat.h)
 *                                            +-> LAN port -> parent interface (lan.h)
 *                                            +-> TAP -> worker
 *   other host -> VXLAN device -> from_tunnel -+-> local container
 *                                              +-> TAP -> worker
 *   worker -> TAP -> from_worker -> local container
 *
 * Why a frame cannot cross from one network to another:
 *
 * 1. The sender cannot choose its network. from_container() finds the sending port by the interface that the frame arrived on,
 *    and takes the network's identifier (VNI) from `port.network`, which only the daemon writes.
 * 2. A receiver is found only by a `struct endpoint_key`, which contains that VNI. The same MAC address in another network is
 *    a different key. A port on the slow path has the VNI 0, which matches no key.
 * 3. A frame to another host carries the same VNI in its VXLAN header. There, from_tunnel() uses it in the receiver's key, after
 *    checking that the sender is registered in that network on the host that the packet came from. (The header's VNI comes from
 *    `remote_endpoint.tunnel`, which the daemon must set to the VNI in that entry's key.)
 * 4. NAT translates only connections that a worker has approved. An outbound flow key contains the number of the sending switch
 *    port, and an inbound packet goes only to the switch port named in its connection's entry.
 * 5. No frame from a container continues into the fabric's own network stack: each one is redirected, dropped or taken by the
 *    relay (delivery.h), which sends it to the receiver that has already been chosen.
 * 6. from_worker() checks nothing, so the worker must keep the networks apart for frames on the slow path.
 * 7. A LAN port belongs to one network like any other port. The daemon gives each VLAN of a parent interface to at most one
 *    network, and to_parent() drops a frame with a tag of its own.
 *
 * After changing a file in this directory, run `make bpf` and commit the objects. */

#include "checks.h"
#include "delivery.h"
#include "lan.h"
#include "nat.h"
#include "sockets.h"
#include "xdp.h"

/* bpf_check_mtu() and other helpers require a GPL-compatible license. */
char LICENSE[] SEC("license") = "Dual MIT/GPL";

static __always_inline int forward_locally(struct __sk_buff *skb, const struct port *sender, const struct port *receiver,
					   bool is_to_own_mac)
{
	count_sent(skb, sender->slot, 1);
	count_received(skb, receiver->slot, 1);
	return deliver(skb, receiver, is_to_own_mac);
}

/* Sets the VNI and the addresses of the outer headers, which the VXLAN device adds. */
static __always_inline long set_outer_headers(struct __sk_buff *skb, const struct tunnel_key *tunnel, __u64 flags)
{
	struct vtep *local = lookup_index(&source_vtep, 0);
	struct outer_headers outer;

	if (!likely(local))
		return -1;
	outer = (struct outer_headers){ *tunnel, *local };
	return bpf_skb_set_tunnel_key(skb, (void *)&outer, sizeof(outer), flags);
}

static __always_inline int forward_to_host(struct __sk_buff *skb, const struct port *sender, struct remote_endpoint *receiver)
{
	if (set_outer_headers(skb, &receiver->tunnel, receiver->flags))
		return SLOW_PATH;
	count_sent(skb, sender->slot, 1);
	count_sent(skb, TUNNEL_SLOT, skb->gso_segs ?: 1);
	skb->cb[0] = receiver->device;	/* lets tests see where the frame goes */
	return bpf_redirect(receiver->device, 0);
}

/* Forwards a frame for a machine on the LAN to the network's LAN port. */
static __always_inline int forward_to_lan(struct __sk_buff *skb, struct ethernet *eth, const struct port *sender, __u32 vni)
{
	struct endpoint_key key = { .vni = vni, .is_wire = LAN_KEY };
	struct port *lan = local_endpoint(&key);

	if (!lan || may_overwrite_headers(skb, eth))
		return SLOW_PATH;
	return forward_locally(skb, sender, lan, true);
}

/* Forwards a frame by its destination MAC address, within the sender's network. */
static __always_inline int forward_in_network(struct __sk_buff *skb, const struct port *sender, bool with_nat)
{
	struct ethernet *eth = pull_headers(skb);
	struct remote_endpoint *remote;
	struct endpoint_key key;
	struct port *receiver;
	__u32 vni;

	if (!eth || !(likely(sender->lan != LAN_PORT) ? may_send(skb, eth, sender) : may_send_from_lan(skb, eth, sender)))
		return SLOW_PATH;
	vni = READ_ONCE(sender->network);
	if (sender->lan == LAN_MEMBER &&
	    CHECK(LAN_RECEIVER, !is_multicast(eth->destination) && !is_lan_member(vni, eth->destination)))
		return forward_to_lan(skb, eth, sender, vni);

	key = mac_key(vni, eth->destination);
	receiver = local_endpoint(&key);
	if (receiver) {
		if (!CHECK(HAIRPIN, receiver->slot != sender->slot) || !may_receive(skb, eth, receiver) ||
		    is_diverted(skb, eth, key.vni))
			return SLOW_PATH;
		return forward_locally(skb, sender, receiver, true);
	}
	remote = bpf_map_lookup_elem(&remote_endpoints, &key);
	if (remote)
		return forward_to_host(skb, sender, remote);
	return with_nat ? nat_outbound(skb, eth, sender) : SLOW_PATH;
}

/* Forwards a frame to the other end of a wire (a point-to-point network), whatever the frame contains. */
static __always_inline int forward_in_wire(struct __sk_buff *skb, const struct port *sender)
{
	struct endpoint_key key = wire_key(READ_ONCE(sender->network), sender->port);
	struct ethernet *eth = read_frame(skb, ETH_HLEN);
	struct remote_endpoint *remote;
	struct port *receiver;

	if (!eth || !CHECK(SEGMENT_COUNT, !skb->gso_size || has_few_segments(skb)))
		return SLOW_PATH;

	receiver = local_endpoint(&key);
	if (receiver && !likely(receiver->lan != LAN_PORT))
		/* A checksum could overwrite the VLAN tag that the parent interface inserts. */
		return may_overwrite_headers(skb, eth) ? SLOW_PATH : forward_locally(skb, sender, receiver, true);
	if (receiver && !likely(sender->lan != LAN_PORT))
		return forward_locally(skb, sender, receiver, same_mac(eth->destination, receiver->mac));
	if (receiver) {
		count_sent(skb, sender->slot, 1);
		count_received(skb, receiver->slot, 1);
		return deliver_in_wire(skb, eth, receiver);
	}
	remote = bpf_map_lookup_elem(&remote_endpoints, &key);
	return remote && fits_wire_tunnel(skb, sender) ? forward_to_host(skb, sender, remote) : SLOW_PATH;
}

static __always_inline int forward(struct __sk_buff *skb, bool with_nat)
{
	struct port *sender = port_of_interface(skb->ifindex);
	int action;

	/* The program is also attached to `lo`, where the next daemon finds it. */
	if (!sender)
		return skb->ifindex == LOOPBACK ? from_queue(skb) : TC_ACT_SHOT;
	action = sender->wire ? forward_in_wire(skb, sender) : forward_in_network(skb, sender, with_nat);
	return action == SLOW_PATH ? bpf_redirect(sender->tap, 0) : action;
}

/* Runs on the host end of each port, for every frame that the container sends. */
SEC("classifier")
int from_container(struct __sk_buff *skb)
{
	return forward(skb, true);
}

/* Replaces from_container() on a kernel that rejects the NAT code. */
SEC("classifier")
int from_container_without_nat(struct __sk_buff *skb)
{
	return forward(skb, false);
}

/* Runs on the TAP of each port, for every frame that a worker has decided to send to the container. */
SEC("classifier")
int from_worker(struct __sk_buff *skb)
{
	struct port *receiver = port_of_interface(skb->ifindex);
	struct ethernet *eth = read_frame(skb, ETH_HLEN);

	return receiver && eth ? deliver(skb, receiver, same_mac(eth->destination, receiver->mac)) : TC_ACT_SHOT;
}

static __always_inline bool same_vtep(const volatile __u32 *a, const __u32 *b)
{
	return a[0] == b[0] && a[1] == b[1] && a[2] == b[2] && a[3] == b[3];
}

static __always_inline bool is_from_host_of(const struct remote_endpoint *sender, const struct tunnel_key *origin)
{
	return CHECK(VTEP, same_vtep(sender->tunnel.vtep, origin->vtep) && sender->is_ipv6 == settings.is_ipv6);
}

static __always_inline int deliver_from_tunnel(struct __sk_buff *skb, const struct port *receiver, bool is_to_own_mac)
{
	count_received(skb, receiver->slot, 1);
	count_received(skb, TUNNEL_SLOT, skb->gso_segs ?: 1);
	return deliver(skb, receiver, is_to_own_mac);
}

/* Delivers a frame from another host to the local end of a wire, if its VNI is that of a wire. */
static __always_inline int receive_in_wire(struct __sk_buff *skb, struct ethernet *eth, const struct tunnel_key *origin)
{
	struct endpoint_key key = wire_key(origin->vni, FAR_END);
	struct port *receiver = local_endpoint(&key);
	struct remote_endpoint *sender;

	if (!receiver)
		return SLOW_PATH;
	/* The only valid sender is the endpoint to which the local end sends its own frames. */
	key = wire_key(origin->vni, receiver->port);
	sender = bpf_map_lookup_elem(&remote_endpoints, &key);
	if (!sender || !is_from_host_of(sender, origin))
		return SLOW_PATH;
	return deliver_from_tunnel(skb, receiver, same_mac(eth->destination, receiver->mac));
}

/* Delivers a frame from another host, within the network that its VXLAN header names. */
static __always_inline int receive(struct __sk_buff *skb, const struct tunnel_key *origin)
{
	struct ethernet *eth = pull_headers(skb);
	struct remote_endpoint *sender;
	struct endpoint_key key;
	struct port *receiver;

	if (!eth)
		return SLOW_PATH;
	key = mac_key(origin->vni, eth->source);
	sender = bpf_map_lookup_elem(&remote_endpoints, &key);
	if (!likely(sender))
		return receive_in_wire(skb, eth, origin);
	if (!is_from_host_of(sender, origin) || !CHECK(TAG, !skb->vlan_present) ||
	    !is_plain_packet(skb, eth, &sender->ipv4, sender->ipv6))
		return SLOW_PATH;

	key = mac_key(origin->vni, eth->destination);
	receiver = local_endpoint(&key);
	if (!receiver || !may_receive(skb, eth, receiver) || !fits_mtu(skb, receiver) || is_diverted(skb, eth, origin->vni))
		return SLOW_PATH;
	return deliver_from_tunnel(skb, receiver, true);
}

/* Precedes a frame from a tunnel on a worker's TAP. The module vswitch_datapath::frame::tunneled parses it. */
struct tunnel_prefix {
	__u8 zeros[2 * ETH_ALEN];
	__be16 ethertype;
	__u16 padding;
	struct tunnel_key origin;
	__u32 is_ipv6;
};

/* Passes a frame from a tunnel to the worker that its flow hash selects. */
static __always_inline int pass_to_worker(struct __sk_buff *skb, const struct tunnel_key *origin)
{
	struct tunnel_prefix prefix = {
		.ethertype = bpf_htons(TUNNELED_ETHERTYPE), .origin = *origin, .is_ipv6 = settings.is_ipv6
	};
	__u32 taps = settings.tap_count, hash = bpf_get_hash_recalc(skb);

	if (!taps || bpf_skb_change_head(skb, sizeof(prefix), 0) || bpf_skb_store_bytes(skb, 0, &prefix, sizeof(prefix), 0))
		return TC_ACT_SHOT;
	/* The second remainder changes nothing, but proves to the verifier that the index is in range. */
	return bpf_redirect(settings.taps[hash % taps % TUNNEL_TAPS_MAX], 0);
}

/* Runs on the VXLAN device, for every frame that it has decapsulated. */
SEC("classifier")
int from_tunnel(struct __sk_buff *skb)
{
	struct outer_headers outer;
	int action;

	/* The helper fails if the packet used the other IP version. */
	if (bpf_skb_get_tunnel_key(skb, (void *)&outer, sizeof(outer), settings.is_ipv6 ? BPF_F_TUNINFO_IPV6 : 0))
		return TC_ACT_SHOT;
	/* The device accepts packets to any address of this host, but the cluster blocks only the VTEP address for containers. A
	 * packet to another address might be forged, so clear its source, which makes a worker drop and count it. */
	if (!likely(same_vtep(settings.local_vtep, outer.local.words)))
		__builtin_memset(outer.tunnel.vtep, 0, sizeof(outer.tunnel.vtep));
	action = receive(skb, &outer.tunnel);
	return action == SLOW_PATH ? pass_to_worker(skb, &outer.tunnel) : action;
}

struct probe_route {
	__u32 flow_hash;		/* the VXLAN device derives the UDP source port from it */
	struct tunnel_key tunnel;	/* has the VNI 0 */
};

/* Runs on the first tunnel TAP. The daemon writes probes of the underlay network there, and they leave like fast path frames. */
SEC("classifier")
int send_probe(struct __sk_buff *skb)
{
	__u64 flags = BPF_F_DONT_FRAGMENT | (settings.is_ipv6 ? BPF_F_TUNINFO_IPV6 : 0);
	struct probe_route route;

	if (bpf_skb_load_bytes(skb, PROBE_ROUTE_AT, &route, sizeof(route)))
		return TC_ACT_SHOT;
	bpf_set_hash(skb, route.flow_hash);
	if (set_outer_headers(skb, &route.tunnel, flags))
		return TC_ACT_SHOT;
	return bpf_redirect(settings.vxlan_device, 0);
}
