/* The conditions that a frame must meet for the fast path. A frame from a container or a tunnel that fails one goes to a worker.
 * A frame from an external interface that fails one is left to the host, except that to_container() drops it.
 *
 * One flow takes one path: a valid frame must not fail a check because of its length, its payload or its offloads, or because it
 * is a fragment. The rest of its flow would overtake it, and Linux discards a datagram once 64 fragments have overtaken one of its
 * own. docs/linux.md lists the exceptions. */
#pragma once

#include "maps.h"

enum check {
	CHECK_TAG,			/* the frame has no VLAN tag in its metadata */
	CHECK_SOURCE_MAC,		/* the source MAC address is the sender's registered address */
	CHECK_HAIRPIN,			/* the receiving port is not the sending port */
	CHECK_ETHER_TYPE,		/* the frame is not ARP and has no inline VLAN tag */
	CHECK_OPTIONS,			/* the IPv4 header has no options, so the TCP or UDP ports are at a fixed offset */
	CHECK_SOURCE_IP,		/* the source IP address is the sender's registered address */
	CHECK_DHCP,			/* the packet is not addressed to a DHCP client */
	CHECK_NEIGHBOR_DISCOVERY,	/* the packet is not a neighbor discovery message */
	CHECK_EXTENSIONS,		/* TCP, UDP or ICMPv6 directly follows the IPv6 header or its fragment header */
	CHECK_FIRST_FRAGMENT,		/* the first fragment of an IPv6 packet includes the port numbers or the ICMPv6 type */
	CHECK_MTU,			/* the packet fits the network's MTU */
	CHECK_SEGMENTS,			/* each segment of a GSO frame fits the network's MTU */
	CHECK_SEGMENT_COUNT,		/* a GSO frame has no more segments than a worker accepts */
	CHECK_VTEP,			/* a frame from a tunnel comes from the host where its sender is registered */
	CHECK_HOST,			/* a frame to the host's own switch port cannot reach vswitchd or be routed onward */
	CHECK_FLOW_KEY,			/* the NAT entry has exactly the packet's addresses and ports */
	CHECK_GATEWAY,			/* an outbound packet is addressed to the gateway's MAC address */
	CHECK_PATH_MTU,			/* an outbound packet fits the path MTU */
	CHECK_TTL,			/* an outbound UDP packet has the default TTL or hop limit */
	CHECK_UPLINK,			/* an inbound packet arrives on the interface through which its connection leaves */
	CHECK_EXPIRY,			/* a worker has recently renewed the offload of the UDP flow */
	CHECK_KEEPALIVE,		/* the UDP flow is not due to send a packet through the slow path */
	CHECK_PACKET_TYPE,		/* an inbound packet is addressed to the host interface that received it */
	CHECK_RECEIVER_MAC,		/* a translated inbound packet is addressed to the port that receives it */
	CHECK_ERROR_RECEIVER,		/* an ICMP error is addressed to the sender of the packet that it quotes */
	CHECK_LAN_SOURCE,		/* a frame from a LAN has a unicast source MAC address that no container has */
	CHECK_LAN_RECEIVER,		/* a frame to a LAN has a unicast destination MAC address that no container has */
};

/* CHECK(NAME, condition) is simply `condition`. The name lets testing.c omit one check, to show which frames it stops. */
#ifndef CHECK
#define CHECK(name, condition) likely(condition)
#endif

/* Returned instead of a tc action for a frame that goes to a worker. */
#define SLOW_PATH (-2)

#define AF_INET 2
#define AF_INET6 10

#define DHCP_CLIENT_PORT 68
#define DHCPV6_CLIENT_PORT 546
#define NDISC_FIRST_TYPE 133	/* Router Solicitation (RFC 4861 section 4) */
#define NDISC_LAST_TYPE 137	/* Redirect */

/* Maximum number of segments in a GSO frame that a worker accepts. */
#define SEGMENTS_MAX 2048

/* Only UDP has segments below TCP's minimum size. It sends up to 128 at once, and the limit leaves room for the headers. */
#define TCP_MIN_GSO_SIZE 8
#define TINY_SEGMENTS_MAX 256

/* The kernel inserts a hop-by-hop header into a TCP frame larger than 64 KiB (BIG TCP), but not into its segments. The header
 * starts with these bytes: TCP follows, and the only option is the jumbo payload length (RFC 2675). */
#define JUMBO_HEADER_START 0x0600c204
#define JUMBO_HEADER_BYTES 8

/* Only the first fragment of a datagram has port numbers, and the receiver cannot reassemble the datagram without it. A later
 * fragment starts at byte 8 or beyond, so it cannot overwrite them either. */
static __always_inline bool is_plain_ipv4(struct __sk_buff *skb, const struct iphdr *ip, const __be32 *registered)
{
	const struct udphdr *udp = (void *)(ip + 1);

	if (!CHECK(OPTIONS, !has_options(ip, IPV4)) || !CHECK(SOURCE_IP, ip->saddr == *registered))
		return false;
	if (ip->protocol != IPPROTO_UDP || is_later_ipv4_fragment(ip))
		return true;
	return read_frame(skb, ports_end(IPV4)) && CHECK(DHCP, udp->dest != bpf_htons(DHCP_CLIENT_PORT));
}

/* Checks the first four bytes of the upper-layer header in an IPv6 packet. */
static __always_inline bool is_plain_ipv6_message(__u8 protocol, const void *header)
{
	const struct udphdr *udp = header;
	const __u8 *icmp_type = header;

	if (protocol == IPPROTO_TCP)
		return true;
	if (protocol == IPPROTO_UDP)
		return CHECK(DHCP, udp->dest != bpf_htons(DHCPV6_CLIENT_PORT));
	return CHECK(EXTENSIONS, protocol == IPPROTO_ICMPV6) &&
	       CHECK(NEIGHBOR_DISCOVERY, *icmp_type < NDISC_FIRST_TYPE || *icmp_type > NDISC_LAST_TYPE);
}

/* As with IPv4, only the first fragment needs inspection. The receiver ignores any bytes beyond the length in the IPv6 header, so
 * that length must cover the inspected bytes (RFC 7112). */
static __always_inline bool is_plain_ipv6_fragment(struct __sk_buff *skb, const struct ipv6hdr *ip)
{
	const struct frag_hdr *fragment = (void *)(ip + 1);
	__u16 length = bpf_ntohs(ip->payload_len);
	__u8 protocol = fragment->nexthdr;
	struct udphdr header;

	/* The later fragments of other protocols follow their first fragment to a worker. */
	if (fragment->frag_off & bpf_htons(IP6_OFFSET))
		return length > sizeof(*fragment) &&
		       (protocol == IPPROTO_UDP || protocol == IPPROTO_TCP || protocol == IPPROTO_ICMPV6);

	return CHECK(FIRST_FRAGMENT, length >= sizeof(*fragment) + sizeof(header)) &&
	       !bpf_skb_load_bytes(skb, transport_at(IPV6) + sizeof(*fragment), &header, sizeof(header)) &&
	       is_plain_ipv6_message(protocol, &header);
}

static __always_inline bool is_plain_ipv6(struct __sk_buff *skb, const struct ipv6hdr *ip, const __be32 *registered)
{
	if (!CHECK(SOURCE_IP, same_address(&ip->saddr, registered, IPV6)))
		return false;
	if (likely(ip->nexthdr != IPPROTO_FRAGMENT))
		return is_plain_ipv6_message(ip->nexthdr, ip + 1);
	return is_plain_ipv6_fragment(skb, ip);
}

/* Returns whether a frame carries its sender's registered IP address, and nothing that port security must inspect: no ARP,
 * neighbor discovery or DHCP reply, and no header behind which those could hide. */
static __always_inline bool is_plain_packet(struct __sk_buff *skb, struct ethernet *eth, const __be32 *ipv4, const __be32 *ipv6)
{
	if (likely(eth->type == bpf_htons(ETH_P_IP)))
		return read_frame(skb, transport_at(IPV4)) && is_plain_ipv4(skb, (void *)(eth + 1), ipv4);
	if (eth->type == bpf_htons(ETH_P_IPV6))
		return read_frame(skb, ports_end(IPV6)) && is_plain_ipv6(skb, (void *)(eth + 1), ipv6);
	return CHECK(ETHER_TYPE, eth->type != bpf_htons(ETH_P_ARP) && eth->type != bpf_htons(ETH_P_8021Q) &&
				 eth->type != bpf_htons(ETH_P_8021AD));
}

/* Returns whether a frame is a GSO frame with an acceptable number of segments. Its headers count as payload here. */
static __always_inline bool has_few_segments(struct __sk_buff *skb)
{
	__u32 size = skb->gso_size;

	return skb->len <= size * (likely(size >= TCP_MIN_GSO_SIZE) ? SEGMENTS_MAX : TINY_SEGMENTS_MAX);
}

static __always_inline bool fits_mtu(struct __sk_buff *skb, const struct port *port)
{
	__u32 mtu = 0;

	if (!skb->gso_size)
		return CHECK(MTU, skb->len - ETH_HLEN <= port->mtu);
	/* The helper accounts for the headers that each segment repeats, including those of a tunnel inside the container. */
	return CHECK(SEGMENT_COUNT, has_few_segments(skb)) &&
	       CHECK(SEGMENTS, bpf_check_mtu(skb, port->host_end, &mtu, 0, BPF_MTU_CHK_SEGS) == 0);
}

/* Replaces is_plain_packet() and fits_mtu() for IPv6 with hop-by-hop options, of which only BIG TCP takes the fast path.
 * bpf_check_mtu() would count the hop-by-hop header in every segment. */
static __always_inline bool is_plain_big_tcp(struct __sk_buff *skb, const struct ipv6hdr *ip, const struct port *sender)
{
	const __be32 *options = (void *)(ip + 1);
	const struct tcphdr *tcp = (void *)options + JUMBO_HEADER_BYTES;

	return read_frame(skb, transport_at(IPV6) + JUMBO_HEADER_BYTES + sizeof(*tcp)) &&
	       CHECK(SOURCE_IP, same_address(&ip->saddr, sender->ipv6, IPV6)) &&
	       CHECK(EXTENSIONS, *options == bpf_htonl(JUMBO_HEADER_START)) &&
	       CHECK(SEGMENT_COUNT, has_few_segments(skb)) &&
	       CHECK(SEGMENTS, sizeof(*ip) + tcp_header_bytes(tcp) + skb->gso_size <= sender->mtu);
}

/* Returns whether a local port is clearly allowed to send a frame. */
static __always_inline bool may_send(struct __sk_buff *skb, struct ethernet *eth, const struct port *sender)
{
	const struct ipv6hdr *ip = (void *)(eth + 1);

	if (!CHECK(TAG, !skb->vlan_present) || !CHECK(SOURCE_MAC, same_mac(eth->source, sender->mac)))
		return false;
	if (eth->type == bpf_htons(ETH_P_IPV6) && read_frame(skb, transport_at(IPV6)) && ip->nexthdr == IPPROTO_HOPOPTS)
		return is_plain_big_tcp(skb, ip, sender);
	return is_plain_packet(skb, eth, &sender->ipv4, sender->ipv6) && fits_mtu(skb, sender);
}

/* Replaces may_send() for the LAN port. Machines on the LAN may send packets from any IP address. */
static __always_inline bool may_send_from_lan(struct __sk_buff *skb, struct ethernet *eth, const struct port *lan)
{
	void *ip = eth + 1;

	return CHECK(TAG, !skb->vlan_present) &&
	       CHECK(LAN_SOURCE, !is_multicast(eth->source) && !is_zero(eth->source) &&
				 !is_lan_member(lan->network, eth->source)) &&
	       is_plain_packet(skb, eth, ip_source(ip, IPV4), ip_source(ip, IPV6)) && fits_mtu(skb, lan);
}

/* Returns whether a frame, or each of its segments, fits the tunnel of a wire to another host. A VLAN tag in the metadata
 * counts, because the tunnel inserts it into the frame. */
static __always_inline bool fits_wire_tunnel(struct __sk_buff *skb, const struct port *sender)
{
	__u32 interface_mtu = 0, longest = skb->len - ETH_HLEN;
	long result = bpf_check_mtu(skb, sender->host_end, &interface_mtu, 0, BPF_MTU_CHK_SEGS);

	if (longest > interface_mtu)
		longest = interface_mtu;
	return CHECK(SEGMENTS, result == 0) && CHECK(MTU, longest + skb->vlan_present * 4 <= sender->mtu);
}

static __always_inline bool is_tcp_or_udp(__u8 protocol)
{
	return protocol == IPPROTO_TCP || protocol == IPPROTO_UDP;
}

/* Returns whether the TCP or UDP header at this offset is addressed to a port number that vswitchd does not use. */
static __always_inline bool is_to_open_port(struct __sk_buff *skb, __u32 header_at)
{
	const struct port_numbers *open = lookup_index(&open_host_ports, 0);
	__u8 bytes[2];
	__u32 number;

	if (!open || bpf_skb_load_bytes(skb, header_at + sizeof(__be16), bytes, sizeof(bytes)))
		return false;
	number = bytes[0] * 256 + bytes[1];
	/* The compiler turns this into a byte swap, after which older verifiers do not know the number's range. */
	asm volatile("" : "+r"(number));
	number &= 0xffff;
	return (open->bits[number / 8] >> (number % 8)) & 1;
}

static __always_inline bool may_host_receive_ipv4(struct __sk_buff *skb, const struct iphdr *ip, const struct port *host)
{
	if (!host->ipv4 || ip->daddr != host->ipv4 || !is_tcp_or_udp(ip->protocol))
		return false;
	return is_later_ipv4_fragment(ip) || is_to_open_port(skb, transport_at(IPV4));
}

static __always_inline bool may_host_receive_ipv6(struct __sk_buff *skb, const struct ipv6hdr *ip, const struct port *host)
{
	const struct frag_hdr *fragment = (void *)(ip + 1);

	if (!*(__u64 *)host->ipv6 || !same_address(&ip->daddr, host->ipv6, IPV6))
		return false;
	/* Only is_plain_big_tcp() lets this header pass. A worker would get the frame's segments, which do not have it. */
	if (ip->nexthdr == IPPROTO_HOPOPTS)
		return is_to_open_port(skb, transport_at(IPV6) + JUMBO_HEADER_BYTES);
	if (ip->nexthdr != IPPROTO_FRAGMENT)
		return is_tcp_or_udp(ip->nexthdr) && is_to_open_port(skb, transport_at(IPV6));

	if (!is_tcp_or_udp(fragment->nexthdr))
		return false;
	/* A later fragment has no port numbers, so it needs only a complete fragment header. */
	if (fragment->frag_off & bpf_htons(IP6_OFFSET))
		return skb->len >= transport_at(IPV6) + sizeof(*fragment);
	return is_to_open_port(skb, transport_at(IPV6) + sizeof(*fragment));
}

/* Returns whether a frame has a partial checksum whose position was chosen by a program, through a packet socket or a TAP device.
 * The interface that completes such a checksum might overwrite a field that has been checked. No helper reports the position, so
 * a worker must check it. Earlier pointers into the frame become invalid. */
static __always_inline bool may_overwrite_headers(struct __sk_buff *skb, const struct ethernet *eth)
{
	const struct bpf_sock *socket = skb->sk;
	__u16 first_bytes = *(__u16 *)eth;

	if (!socket || likely(socket->family == AF_INET || socket->family == AF_INET6))
		return false;
	/* This helper changes the two bytes unless the frame's checksum is partial. */
	if (bpf_l4_csum_replace(skb, 0, 0, 1, 0) || !(eth = read_frame(skb, ETH_HLEN)) || *(__u16 *)eth == first_bytes)
		return true;
	return bpf_skb_store_bytes(skb, 0, &first_bytes, sizeof(first_bytes), 0);
}

/* Returns whether a port is clearly allowed to receive a frame. Only the host's own switch port is restricted: it accepts
 * TCP and UDP to its address in the network, except to vswitchd. The frame must have passed the sender's checks, which rule out
 * IP options. */
static __always_inline bool may_receive(struct __sk_buff *skb, struct ethernet *eth, const struct port *receiver)
{
	void *ip = eth + 1;

	if (likely(!receiver->host_guard))
		return true;
	if (eth->type == bpf_htons(ETH_P_IP))
		return CHECK(HOST, read_frame(skb, transport_at(IPV4)) && may_host_receive_ipv4(skb, ip, receiver));
	return CHECK(HOST, eth->type == bpf_htons(ETH_P_IPV6) && read_frame(skb, ports_end(IPV6)) &&
			   may_host_receive_ipv6(skb, ip, receiver));
}

/* Reads the port numbers of an IPv6 packet that has passed the checks, and returns whether it has a TCP header. */
static __always_inline bool read_ipv6_tcp_ports(struct __sk_buff *skb, const struct ipv6hdr *ip, struct flow_key *key)
{
	const struct frag_hdr *extension = (void *)(ip + 1);
	__u32 ports_at = transport_at(IPV6);

	if (ip->nexthdr == IPPROTO_HOPOPTS)
		ports_at += JUMBO_HEADER_BYTES;
	else if (ip->nexthdr == IPPROTO_FRAGMENT && extension->nexthdr == IPPROTO_TCP && !(extension->frag_off & bpf_htons(IP6_OFFSET)))
		ports_at += sizeof(*extension);
	else if (ip->nexthdr != IPPROTO_TCP)
		return false;
	return !bpf_skb_load_bytes(skb, ports_at, &key->source_port, sizeof(key->source_port) + sizeof(key->destination_port));
}

/* Returns whether a frame may be a reply that must pass through a worker, because its client connected through a published
 * port of the host. See src/replies.rs. */
static __always_inline bool is_diverted(struct __sk_buff *skb, struct ethernet *eth, __u32 vni)
{
	__u32 *count = lookup_index(&diverted_count, 0);
	void *ip = eth + 1;
	struct flow_key key;

	if (likely(count && !*count))
		return false;
	if (eth->type == bpf_htons(ETH_P_IP)) {
		if (!read_frame(skb, ports_end(IPV4)) || ip_protocol(ip, IPV4) != IPPROTO_TCP || is_later_ipv4_fragment(ip))
			return false;
		key = flow_key(vni, ip, IPV4, false);
	} else {
		if (eth->type != bpf_htons(ETH_P_IPV6) || !read_frame(skb, ports_end(IPV6)))
			return false;
		key = flow_key(vni, ip, IPV6, false);
		if (!read_ipv6_tcp_ports(skb, ip, &key))
			return false;
	}
	return bpf_map_lookup_elem(&diverted_flows, &key);
}
