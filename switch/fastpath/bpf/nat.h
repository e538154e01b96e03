/* Kernel NAT: translates the packets of TCP connections and UDP flows that a worker has approved.
 *
 *   container -> from_container -> nat_outbound() ==> to_uplink -> external interface
 *   container <- to_container <====================== from_uplink <- external interface
 *
 * The double arrows are the veth pair between the fabric and the host's namespace. The program before the pair puts the index of
 * the output interface into the packet's mark, and the program behind the pair sends the packet there.
 *
 * The programs never create a NAT entry, so the first SYN of a connection always goes to a worker.
 *
 * When a container connects to an external host:
 * 1. nat_outbound_ip() sends the SYN to the slow path.
 * 2. The worker applies the egress policy, reserves a port number on the host, adds a `struct nat_entry` with one flow key for
 *    each direction, and sends the translated SYN itself.
 * 3. The SYN-ACK reaches from_uplink(). translate_inbound() finds the entry, and replaces the host's address and port with the
 *    container's. to_container() delivers it.
 * 4. translate_outbound() does the reverse for the container's later packets, and to_uplink() sends them.
 *
 * While the entry has the flag NOT_OFFLOADED, the worker translates the packets of steps 3 and 4, so that they pass through the
 * host's firewall. A new connection starts that way if the firewall might drop it. See switch/gateway/src/offload/tcp/bypass.rs.
 *
 * When an external client connects to a published port:
 * 1. nat_inbound_ip() tags the SYN with syn_tag() and leaves it to the host, so that the host's firewall sees it.
 * 2. The SYN reaches the port's listening socket, whose filter (sockets.h) queues it for a worker instead.
 * 3. The worker adds the NAT entry and writes the translated SYN to the container's TAP.
 * 4. The container's SYN-ACK and all later packets are translated as above. */
#pragma once

#include "checks.h"
#include "delivery.h"

/* The packet continues to the interface's other filters, and then to the host's network stack. */
#define LEAVE_TO_HOST TC_ACT_UNSPEC

#define TCP false
#define UDP true

#define ICMP_HEADER_BYTES 8
#define ICMP_CHECKSUM_AT 2
#define ICMP_DEST_UNREACH 3
#define ICMP_TIME_EXCEEDED 11
#define ICMPV6_LAST_ERROR 4

#define PAYLOAD_BYTES_MAX (1 << 18)
#define KEEPALIVE_PATIENCE_NS 1000000000

#define ip_source_at(is_ipv6) ((is_ipv6) ? offsetof(struct ipv6hdr, saddr) : offsetof(struct iphdr, saddr))
#define ip_destination_at(is_ipv6) (ip_source_at(is_ipv6) + address_bytes(is_ipv6))
#define inbound_scope(is_ipv6) (INBOUND_SCOPE | ((is_ipv6) ? ETH_P_IPV6 : ETH_P_IP))

static __always_inline bool same_flow(const struct flow_key *first, const struct flow_key *second)
{
	const __u64 *a = (void *)first, *b = (void *)second;

	return a[0] == b[0] && a[1] == b[1] && a[2] == b[2] && a[3] == b[3] && a[4] == b[4];
}

static __always_inline struct nat_entry *find_nat_entry(struct flow_key key, bool is_inbound)
{
	__u32 *slot = bpf_map_lookup_elem(&nat_flows, &key);
	struct nat_entry *nat = likely(slot) ? lookup_index(&nat_entries, *slot) : NULL;

	/* The kernel immediately reuses the memory of a removed hash map entry, so the slot may belong to another connection. */
	return nat && CHECK(FLOW_KEY, same_flow(&key, is_inbound ? &nat->inbound : &nat->outbound)) ? nat : NULL;
}

/* Returns whether a port's NAT entries may be used. A port on the slow path with ONLY_ANSWERS still receives translated packets,
 * but its own packets go to a worker. */
static __always_inline bool keeps_nat_connections(const struct port *port)
{
	return READ_ONCE(port->network) || port->host_guard == ONLY_ANSWERS;
}

/* Returns whether a UDP packet may bypass the flow's socket on the host. See src/nat/datagrams.rs. */
static __always_inline bool may_bypass_socket(struct __sk_buff *skb, struct direction *direction)
{
	__u64 now = bpf_ktime_get_ns(), keepalive_at = direction->keepalive_at;

	if (!CHECK(EXPIRY, now <= direction->expires_at))
		return false;
	/* Wait a while for a packet without GSO, because later packets would overtake all segments of a GSO packet. */
	if (now < keepalive_at || (skb->gso_size && now <= keepalive_at + KEEPALIVE_PATIENCE_NS))
		return true;
	direction->keepalive_at = ~0ULL;	/* until the worker schedules the next keepalive */
	return CHECK(KEEPALIVE, false);	/* false, unless a test omits this check */
}

/* Records a packet's length and TCP state. */
static __always_inline void track(struct __sk_buff *skb, struct direction *direction, void *ip, bool is_ipv6, bool is_udp)
{
	const struct tcphdr *tcp = ip + ip_header_bytes(is_ipv6);
	/* Use the length in the IP header, because short frames are padded. It is 0 in a packet larger than 64 KiB. */
	__u64 payload = bpf_ntohs(*(__be16 *)IP_FIELD(ip, is_ipv6, tot_len, payload_len));
	__u8 flags;

	if (!is_ipv6)
		payload = (payload ?: skb->len - ETH_HLEN) - sizeof(struct iphdr);
	payload -= is_udp ? sizeof(struct udphdr) : tcp_header_bytes(tcp);
	if (payload >= PAYLOAD_BYTES_MAX)
		payload = 0;
	__sync_fetch_and_add(&direction->bytes, payload);
	__sync_fetch_and_add(&direction->packets, 1);
	if (is_udp)
		return;

	flags = tcp_flags(tcp) & (TCP_FIN | TCP_RST);
	if (flags) {
		direction->ended |= flags;
		if (flags & TCP_RST) {
			direction->reset_at = tcp->seq;
			return;
		}
		direction->finished_at = bpf_ntohl(tcp->seq) + payload + 1;
	}
	direction->acknowledged = tcp->ack_seq;
}

/* Updates the checksums that cover an address in the outer IP header: that of the IPv4 header, or else the NIC's checksum of
 * the whole packet (CHECKSUM_COMPLETE). bpf_l4_csum_replace() subtracts a pseudo-header change from the latter as if there were
 * an IP header checksum. IPv6 has none, so the change is added back. */
static __always_inline void update_ip_checksum(struct __sk_buff *skb, __s64 difference, bool is_ipv6)
{
	if (is_ipv6)
		bpf_csum_update(skb, difference);
	else
		bpf_l3_csum_replace(skb, ETH_HLEN + offsetof(struct iphdr, check), 0, difference, 0);
}

/* Replaces the container's address and port with the host's in the source of an outbound packet, or does the reverse in the
 * destination of an inbound packet. */
static __always_inline void rewrite(struct __sk_buff *skb, struct nat_entry *nat, bool is_inbound, bool is_ipv6, bool is_udp)
{
	__be32 *container = nat->outbound.source, *host = nat->inbound.destination;
	__be16 *container_port = &nat->outbound.source_port, *host_port = &nat->inbound.destination_port;
	__be32 *old = is_inbound ? host : container, *new = is_inbound ? container : host;
	__be16 *old_port = is_inbound ? host_port : container_port, *new_port = is_inbound ? container_port : host_port;
	__u32 address_at = ETH_HLEN + (is_inbound ? ip_destination_at(is_ipv6) : ip_source_at(is_ipv6));
	__u32 port_at = transport_at(is_ipv6) + (is_inbound ? offsetof(struct udphdr, dest) : offsetof(struct udphdr, source));
	__u32 checksum_at = transport_at(is_ipv6) + (is_udp ? offsetof(struct udphdr, check) : offsetof(struct tcphdr, check));
	__u64 flags = is_udp ? BPF_F_MARK_MANGLED_0 : 0;	/* a UDP checksum of zero means "none", and stays zero */
	__s64 difference = bpf_csum_diff(old, address_bytes(is_ipv6), new, address_bytes(is_ipv6), 0);

	bpf_l4_csum_replace(skb, checksum_at, 0, difference, flags | BPF_F_PSEUDO_HDR);
	update_ip_checksum(skb, difference, is_ipv6);
	bpf_l4_csum_replace(skb, checksum_at, *old_port, *new_port, flags | sizeof(__be16));
	bpf_skb_store_bytes(skb, address_at, new, address_bytes(is_ipv6), 0);
	bpf_skb_store_bytes(skb, port_at, new_port, sizeof(__be16), 0);
}

static __always_inline int translate_outbound(struct __sk_buff *skb, struct ethernet *eth, const struct port *sender,
					      bool is_ipv6, bool is_udp)
{
	void *ip = eth + 1;
	const struct tcphdr *tcp = ip + ip_header_bytes(is_ipv6);
	struct nat_entry *nat = find_nat_entry(flow_key(sender->port ^ (is_udp ? UDP_SCOPE : 0), ip, is_ipv6, false), false);
	__u64 longest = skb->len - ETH_HLEN;
	__be32 first_word = *(__be32 *)ip;

	if (!nat || !CHECK(GATEWAY, same_mac(eth->destination, nat->gateway_mac) && eth->type == nat->ethertype))
		return SLOW_PATH;
	/* If the path MTU is below the container's MTU, a worker must clamp the MSS in the container's SYN-ACK. */
	if (!is_udp && (tcp_flags(tcp) & TCP_SYN) && nat->mtu < sender->mtu)
		return SLOW_PATH;
	if (skb->gso_size)
		longest = ip_header_bytes(is_ipv6) + (is_udp ? sizeof(struct udphdr) : tcp_header_bytes(tcp)) + skb->gso_size;
	if (!CHECK(PATH_MTU, longest <= nat->mtu))
		return SLOW_PATH;
	/* The slow path decrements the TTL of UDP packets, unless it has the default value. This code never changes the TTL. */
	if (is_udp && !(CHECK(TTL, ip_ttl(ip, is_ipv6) == DEFAULT_TTL) && may_bypass_socket(skb, &nat->sent)))
		return SLOW_PATH;

	/* Track first, so that a worker sees a connection close even while its packets take the slow path. */
	track(skb, &nat->sent, ip, is_ipv6, is_udp);
	if (!READ_ONCE(sender->network) || (nat->flags & NOT_OFFLOADED) || (!is_udp && may_overwrite_headers(skb, eth)))
		return SLOW_PATH;
	count_sent(skb, sender->slot, 1);
	if (is_udp && is_ipv6) {
		/* Clear the flow label, as the flow's socket does. Another label could lead to another anycast server. */
		first_word &= bpf_htonl(0xfff00000);
		bpf_skb_store_bytes(skb, ETH_HLEN, &first_word, sizeof(first_word), 0);
	}
	rewrite(skb, nat, false, is_ipv6, is_udp);
	skb->mark = nat->uplink;
	return bpf_redirect_peer(NAT_LINK, 0);
}

static __always_inline int nat_outbound_ip(struct __sk_buff *skb, struct ethernet *eth, const struct port *sender, bool is_ipv6)
{
	void *ip = eth + 1;

	if (!read_frame(skb, transport_at(is_ipv6) + sizeof(struct udphdr)) || is_ipv4_fragment(ip, is_ipv6))
		return SLOW_PATH;
	if (ip_protocol(ip, is_ipv6) == IPPROTO_UDP) {
		/* A worker counts the datagrams that it gets, so they must not reach track(). */
		if (!READ_ONCE(sender->network) || may_overwrite_headers(skb, eth))
			return SLOW_PATH;
		eth = read_frame(skb, transport_at(is_ipv6) + sizeof(struct udphdr));
		return eth ? translate_outbound(skb, eth, sender, is_ipv6, UDP) : SLOW_PATH;
	}
	if (ip_protocol(ip, is_ipv6) != IPPROTO_TCP || !read_frame(skb, transport_at(is_ipv6) + sizeof(struct tcphdr)))
		return SLOW_PATH;
	if (opens_connection(tcp_flags(ip + ip_header_bytes(is_ipv6))))
		return SLOW_PATH;
	return translate_outbound(skb, eth, sender, is_ipv6, TCP);
}

/* Handles a frame that has passed may_send(), and whose destination is not a registered endpoint. */
static __always_inline int nat_outbound(struct __sk_buff *skb, struct ethernet *eth, const struct port *sender)
{
	if (!keeps_nat_connections(sender))
		return SLOW_PATH;
	if (eth->type == bpf_htons(ETH_P_IP))
		return nat_outbound_ip(skb, eth, sender, IPV4);
	return eth->type == bpf_htons(ETH_P_IPV6) ? nat_outbound_ip(skb, eth, sender, IPV6) : SLOW_PATH;
}

/* Runs in the host's namespace, on the veth pair to the fabric (not on a port's host end). It sends a translated packet, using
 * the host's routes to find the next hop. */
SEC("classifier")
int to_uplink(struct __sk_buff *skb)
{
	__u32 uplink = skb->mark, mtu = 0;

	skb->mark = 0;	/* routing rules may match on the mark */
	if (!uplink || bpf_check_mtu(skb, uplink, &mtu, 0, BPF_MTU_CHK_SEGS))
		return TC_ACT_SHOT;
	return bpf_redirect_neigh(uplink, NULL, 0, 0);
}

/* Like read_frame(), but first pulls the bytes into the linear part of the buffer if necessary. Some drivers put only the
 * Ethernet header there. Earlier pointers into the frame become invalid. */
static __always_inline struct ethernet *pull_frame(struct __sk_buff *skb, __u32 bytes)
{
	if (!read_frame(skb, bytes))
		bpf_skb_pull_data(skb, bytes);
	return read_frame(skb, bytes);
}

/* Addresses a translated packet from the gateway to the container, and sends it to to_container(). */
static __always_inline int enter_fabric(struct __sk_buff *skb, struct nat_entry *nat)
{
	bpf_skb_store_bytes(skb, 0, nat->container_mac, sizeof(nat->container_mac) + sizeof(nat->gateway_mac), 0);
	skb->mark = nat->host_end;
	return bpf_redirect_peer(settings.nat_link, 0);
}

static __always_inline int translate_inbound(struct __sk_buff *skb, void *ip, bool is_ipv6, bool is_udp)
{
	__u32 scope = inbound_scope(is_ipv6) ^ (is_udp ? UDP_SCOPE : 0);
	struct nat_entry *nat = find_nat_entry(flow_key(scope, ip, is_ipv6, false), true);

	/* Packets from any other interface are left to the host's reverse path filter. */
	if (!nat || !CHECK(UPLINK, skb->ifindex == nat->uplink))
		return LEAVE_TO_HOST;
	if (is_udp && !may_bypass_socket(skb, &nat->received))
		return LEAVE_TO_HOST;
	if (!is_udp && (nat->flags & NOT_OFFLOADED)) {
		nat->received.ended |= SEEN;
		return LEAVE_TO_HOST;
	}
	track(skb, &nat->received, ip, is_ipv6, is_udp);
	rewrite(skb, nat, true, is_ipv6, is_udp);
	return enter_fabric(skb, nat);
}

/* Forwards an ICMP error about a translated TCP packet to the container, with the quoted packet restored to what the container
 * sent. Errors about UDP packets go to the flow's socket on the host. */
static __always_inline int translate_icmp_error(struct __sk_buff *skb, bool is_ipv6)
{
	const __u32 checksum_at = transport_at(is_ipv6) + ICMP_CHECKSUM_AT, quoted_at = transport_at(is_ipv6) + ICMP_HEADER_BYTES;
	const __u32 quoted_tcp_at = quoted_at + ip_header_bytes(is_ipv6), bytes = address_bytes(is_ipv6);
	struct ethernet *eth = pull_frame(skb, quoted_tcp_at + 8);
	void *ip = eth + 1, *quoted = (void *)eth + quoted_at;
	struct nat_entry *nat;
	__s64 difference;
	__u8 type;

	if (!eth)
		return LEAVE_TO_HOST;
	type = *(__u8 *)(ip + ip_header_bytes(is_ipv6));
	if (is_ipv6 ? type > ICMPV6_LAST_ERROR : type != ICMP_DEST_UNREACH && type != ICMP_TIME_EXCEEDED)
		return LEAVE_TO_HOST;
	if (has_options(quoted, is_ipv6) || ip_protocol(quoted, is_ipv6) != IPPROTO_TCP)
		return LEAVE_TO_HOST;
	nat = find_nat_entry(flow_key(inbound_scope(is_ipv6), quoted, is_ipv6, true), true);
	if (!nat || !CHECK(ERROR_RECEIVER, same_address(ip_destination(ip, is_ipv6), nat->inbound.destination, is_ipv6)))
		return LEAVE_TO_HOST;

	difference = bpf_csum_diff(nat->inbound.destination, bytes, nat->outbound.source, bytes, 0);
	update_ip_checksum(skb, difference, is_ipv6);
	if (is_ipv6) {
		/* The ICMPv6 checksum covers the address twice: in the pseudo-header and in the quoted header. */
		bpf_l4_csum_replace(skb, checksum_at, 0, difference, BPF_F_PSEUDO_HDR);
		bpf_l4_csum_replace(skb, checksum_at, 0, difference, 0);
	} else {
		/* In the ICMP checksum, the changes to the quoted address and to the quoted header's checksum cancel out. */
		bpf_l3_csum_replace(skb, quoted_at + offsetof(struct iphdr, check), 0, difference, 0);
	}
	bpf_l4_csum_replace(skb, checksum_at, nat->inbound.destination_port, nat->outbound.source_port, sizeof(__be16));
	bpf_skb_store_bytes(skb, ETH_HLEN + ip_destination_at(is_ipv6), nat->outbound.source, bytes, 0);
	bpf_skb_store_bytes(skb, quoted_at + ip_source_at(is_ipv6), nat->outbound.source, bytes, 0);
	bpf_skb_store_bytes(skb, quoted_tcp_at, &nat->outbound.source_port, sizeof(__be16), 0);
	return enter_fabric(skb, nat);
}

/* Returns a nonzero 16-bit hash of a SYN's addresses and ports. If the tag in a SYN's metadata still equals this hash at the
 * listening socket, then the SYN passed from_uplink() and the host's own NAT did not rewrite it. The hash depends on the order
 * of the words, because a plain sum would miss a rewrite to an address and port with the same sum. */
static __always_inline __u32 syn_tag(void *ip, bool is_ipv6)
{
	const __u32 *words = ip_source(ip, is_ipv6);	/* both addresses and both ports are contiguous */
	__u64 hash = 0;

#pragma unroll
	for (int i = 0; i < 2 * address_bytes(is_ipv6) / 4 + 1; i++)
		hash = hash * 0x5bd1e995 + words[i];
	return hash % 65521 + 1;
}

static __always_inline int nat_inbound_ip(struct __sk_buff *skb, bool is_ipv6)
{
	struct ethernet *eth = pull_frame(skb, transport_at(is_ipv6) + sizeof(struct udphdr));
	void *ip = eth + 1;

	if (!eth || !CHECK(OPTIONS, !has_options(ip, is_ipv6)) || is_ipv4_fragment(ip, is_ipv6))
		return LEAVE_TO_HOST;
	if (ip_protocol(ip, is_ipv6) == (is_ipv6 ? IPPROTO_ICMPV6 : IPPROTO_ICMP))
		return translate_icmp_error(skb, is_ipv6);
	if (ip_protocol(ip, is_ipv6) == IPPROTO_UDP)
		return translate_inbound(skb, ip, is_ipv6, UDP);
	if (ip_protocol(ip, is_ipv6) != IPPROTO_TCP || !(eth = pull_frame(skb, transport_at(is_ipv6) + sizeof(struct tcphdr))))
		return LEAVE_TO_HOST;
	ip = eth + 1;
	if (!opens_connection(tcp_flags(ip + ip_header_bytes(is_ipv6))))
		return translate_inbound(skb, ip, is_ipv6, TCP);

	/* A link-local client (fe80::/10) gets no tag. Only the host's socket can serve it, because that knows its interface. */
	if (!is_ipv6 || (*(__be16 *)ip_source(ip, IPV6) & bpf_htons(0xffc0)) != bpf_htons(0xfe80))
		skb->tc_index = syn_tag(ip, is_ipv6);
	return LEAVE_TO_HOST;
}

/* Runs on the host's external interfaces, for every frame that they receive. */
SEC("classifier")
int from_uplink(struct __sk_buff *skb)
{
	struct ethernet *eth = read_frame(skb, ETH_HLEN);

	if (!eth || !CHECK(PACKET_TYPE, skb->pkt_type == PACKET_HOST) || !CHECK(TAG, !skb->vlan_present))
		return LEAVE_TO_HOST;
	if (eth->type == bpf_htons(ETH_P_IP))
		return nat_inbound_ip(skb, IPV4);
	return eth->type == bpf_htons(ETH_P_IPV6) ? nat_inbound_ip(skb, IPV6) : LEAVE_TO_HOST;
}

/* Runs on the fabric's end of the veth pair. It delivers a translated packet to the port whose host end is in the mark. */
SEC("classifier")
int to_container(struct __sk_buff *skb)
{
	struct port *receiver = port_of_interface(skb->mark);
	struct ethernet *eth = read_frame(skb, ETH_HLEN);

	skb->mark = 0;
	if (!receiver || !eth || !keeps_nat_connections(receiver) ||
	    !CHECK(RECEIVER_MAC, same_mac(eth->destination, receiver->mac)))
		return TC_ACT_SHOT;
	count_received(skb, receiver->slot, 1);
	return deliver(skb, receiver, true);
}
