/* Access to packet headers.
 *
 * Every function is inlined and `is_ipv6` is always a constant, so the compiler generates separate code for each IP version.
 * Addresses are compared and copied in whole words, because clang would read the fields of a packed struct byte by byte. */
#pragma once

#include <stdbool.h>
#include <stddef.h>

#include <linux/bpf.h>
#include <linux/if_ether.h>
#include <linux/in.h>
#include <linux/ip.h>
#include <linux/ipv6.h>
#include <linux/pkt_cls.h>
#include <linux/tcp.h>
#include <linux/udp.h>

#include <bpf/bpf_endian.h>
#include <bpf/bpf_helpers.h>

/* Reads a value that another CPU may change, exactly once and at this point. */
#define READ_ONCE(value) (*(const volatile typeof(value) *)&(value))

/* Makes the compiler lay out the fast path without jumps. */
#define likely(condition) __builtin_expect(!!(condition), 1)

#define IPV4 false
#define IPV6 true

#define IPV4_WITHOUT_OPTIONS 0x45	/* first byte of the header: version 4, five words */
#define IP_DF 0x4000
#define IP_MF_AND_OFFSET 0x3fff
#define IP_OFFSET 0x1fff
#define IP6_OFFSET 0xfff8
#define PACKET_HOST 0

#define TCP_FLAGS_AT 13
#define TCP_FIN 0x01
#define TCP_SYN 0x02
#define TCP_RST 0x04
#define TCP_ACK 0x10

/* Like `struct ethhdr`, but not packed. */
struct ethernet {
	__u8 destination[ETH_ALEN], source[ETH_ALEN];
	__be16 type;
};

/* The IPv6 fragment header (RFC 8200 section 4.5). */
struct frag_hdr {
	__u8 nexthdr, reserved;
	__be16 frag_off;
	__be32 identification;
};

/* Loads `data` or `data_end`. Given plain C, clang may keep the field's address in a register, which the verifier rejects. */
#define FRAME_POINTER(skb, field) ({ \
	void *pointer; \
	asm volatile("%0 = *(u32 *)(%1 + %2)" : "=r"(pointer) : "r"(skb), "i"(offsetof(struct __sk_buff, field))); \
	pointer; \
})

/* Returns the start of the frame, or NULL if fewer than `bytes` bytes are directly readable. */
static __always_inline struct ethernet *read_frame(struct __sk_buff *skb, __u32 bytes)
{
	void *data = FRAME_POINTER(skb, data);

	if (!likely(data + bytes <= FRAME_POINTER(skb, data_end)))
		return NULL;
	asm volatile("");	/* keeps the comparison a branch of its own, which is the only form that the verifier follows */
	__builtin_assume(data);
	return data;
}

static __always_inline bool same_mac(const __u8 *a, const __u8 *b)
{
	return *(__u32 *)a == *(__u32 *)b && *(__u16 *)(a + 4) == *(__u16 *)(b + 4);
}

static __always_inline bool is_multicast(const __u8 *mac)
{
	return mac[0] & 1;
}

static __always_inline bool is_zero(const __u8 *mac)
{
	return !*(__u32 *)mac && !*(__u16 *)(mac + 4);
}

static __always_inline bool same_address(const void *a, const void *b, bool is_ipv6)
{
	const __u64 *a6 = a, *b6 = b;

	return is_ipv6 ? a6[0] == b6[0] && a6[1] == b6[1] : *(__u32 *)a == *(__u32 *)b;
}

static __always_inline void copy_address(void *to, const void *from, bool is_ipv6)
{
	if (is_ipv6)
		__builtin_memcpy((__u64 *)to, (const __u64 *)from, 16);
	else
		*(__u32 *)to = *(const __u32 *)from;
}

/* Fields of an IP header without options or extension headers. */
#define IP_FIELD(ip, is_ipv6, field4, field6) \
	((is_ipv6) ? (void *)&((struct ipv6hdr *)(ip))->field6 : (void *)&((struct iphdr *)(ip))->field4)
#define ip_source(ip, is_ipv6)		IP_FIELD(ip, is_ipv6, saddr, saddr)
#define ip_destination(ip, is_ipv6)	IP_FIELD(ip, is_ipv6, daddr, daddr)
#define ip_protocol(ip, is_ipv6)	(*(__u8 *)IP_FIELD(ip, is_ipv6, protocol, nexthdr))
#define ip_ttl(ip, is_ipv6)		(*(__u8 *)IP_FIELD(ip, is_ipv6, ttl, hop_limit))
#define ip_header_bytes(is_ipv6)	((is_ipv6) ? sizeof(struct ipv6hdr) : sizeof(struct iphdr))
#define address_bytes(is_ipv6)		((is_ipv6) ? 16 : 4)

/* Offsets from the start of a frame. */
#define transport_at(is_ipv6)		(ETH_HLEN + ip_header_bytes(is_ipv6))
#define ports_end(is_ipv6)		(transport_at(is_ipv6) + 2 * sizeof(__be16))

/* Length of the longest headers that the checks read: IPv6, an extension header of eight bytes, and TCP. */
#define HEADERS_BYTES_MAX		(transport_at(IPV6) + 8 + sizeof(struct tcphdr))

/* Returns the start of the frame, after making its headers directly readable as far as the port numbers. A packet socket or a
 * NIC may leave the headers of a long frame outside the linear part of the buffer, which must not change the frame's path. */
static __always_inline struct ethernet *pull_headers(struct __sk_buff *skb)
{
	struct ethernet *eth = read_frame(skb, ports_end(IPV4));

	if (likely(eth && (eth->type != bpf_htons(ETH_P_IPV6) || read_frame(skb, ports_end(IPV6)))))
		return eth;
	bpf_skb_pull_data(skb, skb->len < HEADERS_BYTES_MAX ? skb->len : HEADERS_BYTES_MAX);
	return read_frame(skb, ETH_HLEN);
}

static __always_inline bool has_options(const void *ip, bool is_ipv6)
{
	return !is_ipv6 && *(__u8 *)ip != IPV4_WITHOUT_OPTIONS;
}

/* An IPv6 fragment is recognized by its next header instead, which is neither TCP nor UDP. */
static __always_inline bool is_ipv4_fragment(const void *ip, bool is_ipv6)
{
	return !is_ipv6 && (((struct iphdr *)ip)->frag_off & bpf_htons(IP_MF_AND_OFFSET));
}

/* Returns whether a packet is a fragment other than the first, and so has payload in place of a transport header. */
static __always_inline bool is_later_ipv4_fragment(const struct iphdr *ip)
{
	return ip->frag_off & bpf_htons(IP_OFFSET);
}

static __always_inline __u8 tcp_flags(const struct tcphdr *tcp)
{
	return ((__u8 *)tcp)[TCP_FLAGS_AT];
}

static __always_inline __u32 tcp_header_bytes(const struct tcphdr *tcp)
{
	return (((__u8 *)tcp)[12] >> 4) * 4;
}

/* Returns whether TCP flags are those of the first SYN of a connection, as opposed to a SYN-ACK. */
static __always_inline bool opens_connection(__u8 flags)
{
	return (flags & (TCP_SYN | TCP_ACK)) == TCP_SYN;
}
