/* Socket filters that pass TCP packets from sockets on the host to a worker. The packets have passed the host's firewall.
 *
 * A socket filter sees a packet from its TCP header onward, and returns the number of bytes that the socket receives. */
#pragma once

#include "nat.h"

#define HIDE_FROM_SOCKET 0
#define LEAVE_TO_SOCKET (-1)

#define TCP_HEADER_BYTES_MAX 60

/* One worker's queue. The daemon chooses its size. */
struct {
	__uint(type, BPF_MAP_TYPE_RINGBUF);
} worker_queue SEC(".maps");

/* Precedes each packet in the queue. A SYN includes its IP header, and other segments start at the TCP header. */
struct record_header {
	__u64 socket;		/* the socket's cookie */
	__u32 length;
	__u32 interface;	/* for a SYN, the interface that it arrived on or UNTAGGED_SYN; otherwise 0 */
};

/* Selects the SYNs that are queued for the worker.
 *
 * A connection can use kernel NAT only if its SYN has a valid syn_tag(). Clients on this host, clients on an interface without
 * from_uplink() and clients that the host's NAT rewrites have none. Their SYNs can be queued too, so that the worker can check
 * whether the container is listening before the socket accepts the client. */
enum hold {
	HOLD_TAGGED,
	HOLD_ALL,
	HOLD_LOCAL,
	HOLD_LOCAL_AND_TAGGED,
};

static __always_inline bool holds_untagged_syn(struct __sk_buff *skb, void *ip, bool is_ipv6, enum hold hold)
{
	if (hold == HOLD_TAGGED || (hold != HOLD_ALL && skb->ifindex != LOOPBACK))
		return false;
	/* When the worker reinjects the SYN, it has lost its firewall mark, which may select the route of the reply
	 * (tcp_fwmark_accept), and the interface of a link-local client. */
	return !skb->mark && !(is_ipv6 && *(__u8 *)ip_source(ip, IPV6) == 0xfe) && ip_ttl(ip, is_ipv6) != RELEASED_TTL;
}

static __always_inline bool queue_syn_ip(struct __sk_buff *skb, __u64 tcp_bytes, bool is_ipv6, enum hold hold)
{
	struct { struct record_header header; __u8 ip[sizeof(struct ipv6hdr) + TCP_HEADER_BYTES_MAX]; } record;
	__u64 length = ip_header_bytes(is_ipv6) + tcp_bytes;
	__u8 flags;

	if (bpf_skb_load_bytes_relative(skb, ip_header_bytes(is_ipv6) + TCP_FLAGS_AT, &flags, 1, BPF_HDR_START_NET) ||
	    !opens_connection(flags))
		return false;
	__builtin_memset(&record, 0, sizeof(record));
	if (bpf_skb_load_bytes_relative(skb, 0, record.ip, length, BPF_HDR_START_NET))
		return false;
	if (is_ipv6 ? ip_protocol(record.ip, IPV6) != IPPROTO_TCP : has_options(record.ip, IPV4))
		return false;

	if (hold != HOLD_LOCAL && skb->tc_index == syn_tag(record.ip, is_ipv6))
		record.header.interface = skb->ifindex;
	else if (holds_untagged_syn(skb, record.ip, is_ipv6, hold))
		record.header.interface = UNTAGGED_SYN;
	else
		return false;
	record.header.socket = bpf_get_socket_cookie(skb);
	record.header.length = length;
	return bpf_ringbuf_output(&worker_queue, &record, sizeof(record), 0) == 0;
}

/* Queues the packet if it is a SYN that `hold` selects and that is no longer than a TCP header can be. Returns whether it did. */
static __always_inline bool queue_syn(struct __sk_buff *skb, enum hold hold)
{
	__u64 length = skb->len;

	barrier_var(length);	/* makes clang check the register that it uses later, so that the verifier knows its range */
	if (length > TCP_HEADER_BYTES_MAX)
		return false;
	barrier_var(length);
	if (length < sizeof(struct tcphdr))
		return false;
	if (skb->protocol == bpf_htons(ETH_P_IP))
		return queue_syn_ip(skb, length, IPV4, hold);
	return skb->protocol == bpf_htons(ETH_P_IPV6) && queue_syn_ip(skb, length, IPV6, hold);
}

/* Queues a segment if it has at most `capacity` bytes, and returns whether it has. The verifier requires a constant capacity. */
static __always_inline bool queue_segment(struct __sk_buff *skb, __u64 length, const __u64 capacity)
{
	struct record_header *header;

	if (length > capacity)
		return false;
	header = bpf_ringbuf_reserve(&worker_queue, sizeof(*header) + capacity, 0);
	if (!header)
		return true;
	*header = (struct record_header){ .socket = bpf_get_socket_cookie(skb), .length = length };
	if (bpf_skb_load_bytes(skb, 0, header + 1, length))
		bpf_ringbuf_discard(header, 0);
	else
		bpf_ringbuf_submit(header, 0);
	return true;
}

/* Filter for the listening socket of a published port. If the queue is full, the socket handles the SYN. */
SEC("socket")
int filter_listener(struct __sk_buff *skb)
{
	return queue_syn(skb, settings.hold) ? HIDE_FROM_SOCKET : LEAVE_TO_SOCKET;
}

/* Queues a segment that from_uplink() left to the host, because it was fragmented or its connection is not offloaded. */
static __always_inline int queue_untranslated(struct __sk_buff *skb)
{
	__u64 length = skb->len;

	barrier_var(length);
	/* The largest capacity is for segments that GRO has merged. */
	if (length >= sizeof(struct tcphdr) && !queue_segment(skb, length, 128) && !queue_segment(skb, length, 1500) &&
	    !queue_segment(skb, length, 9000))
		queue_segment(skb, length, 65535);
	return HIDE_FROM_SOCKET;
}

/* Filter for a socket that only reserves the addresses and ports of a connection that a container opened. */
SEC("socket")
int filter_outbound_reservation(struct __sk_buff *skb)
{
	return queue_untranslated(skb);
}

/* Filter for a socket that only reserves the addresses and ports of a client's connection. The client may reconnect. */
SEC("socket")
int filter_inbound_reservation(struct __sk_buff *skb)
{
	return queue_syn(skb, HOLD_TAGGED) ? HIDE_FROM_SOCKET : queue_untranslated(skb);
}

SEC("socket")
int filter_everything(struct __sk_buff *skb)
{
	return HIDE_FROM_SOCKET;
}
