/* Connects a network to the LAN of a host interface, its *parent*.
 *
 * The LAN port is an ordinary switch port. The other end of its veth pair is on the host, where three programs join it to the
 * parent. The host keeps its addresses and routes, and counts as one of the machines on the LAN.
 *
 *   container == from_container == LAN port == pair -- to_parent ---> parent ==> LAN
 *                                                   <- from_parent -- parent <== LAN
 *                                                   <- from_host ---- the host's own network stack
 *
 * A frame that the switch does not need continues to the next filter and to the host. */
#pragma once

#include "checks.h"

#define VLAN_ID_MASK 0xfff
/* Value of skb->tc_index for the host's copy of a multicast frame from the switch, which must not return to the switch. */
#define FROM_SWITCH 0x7673

/* What the switch does with a frame on the parent interface. */
enum interest { IGNORE, COPY, TAKE };

static __always_inline bool is_parent_mac(const __u8 *mac)
{
	const volatile __u8 *parent = settings.lan.parent_mac;

	return *(__u32 *)mac == *(const volatile __u32 *)parent && *(__u16 *)(mac + 4) == *(const volatile __u16 *)(parent + 4);
}

static __always_inline bool has_tag(struct __sk_buff *skb, const struct ethernet *eth)
{
	return skb->vlan_present || eth->type == bpf_htons(ETH_P_8021Q) || eth->type == bpf_htons(ETH_P_8021AD);
}

/* Returns whether a frame may answer an ARP probe or a DHCP request, which the daemon sends before a container is a member. */
static __always_inline bool may_answer_daemon(struct __sk_buff *skb, const struct ethernet *eth)
{
	struct { struct iphdr ip; struct udphdr udp; } packet;

	if (eth->type != bpf_htons(ETH_P_IP))
		return eth->type == bpf_htons(ETH_P_ARP);
	return !bpf_skb_load_bytes(skb, ETH_HLEN, &packet, sizeof(packet)) && packet.ip.protocol == IPPROTO_UDP &&
	       packet.udp.dest == bpf_htons(DHCP_CLIENT_PORT);
}

static __always_inline enum interest interest(struct __sk_buff *skb, const struct ethernet *eth)
{
	if (settings.lan.mode == LAN_WIRE)
		return TAKE;
	if (is_multicast(eth->destination))
		return COPY;
	if (is_lan_member(settings.lan.vni, eth->destination))
		return TAKE;
	return settings.lan.mode == LAN_LEARNING || may_answer_daemon(skb, eth) ? COPY : IGNORE;
}

/* Runs on the parent, for every frame that it receives. */
SEC("classifier")
int from_parent(struct __sk_buff *skb)
{
	__u32 is_tagged = skb->vlan_present, tag = is_tagged ? skb->vlan_tci : 0;
	struct ethernet *eth = read_frame(skb, ETH_HLEN);
	enum interest wanted;

	if (settings.lan.mode == LAN_WIRE && !settings.lan.vlan)
		return bpf_redirect_peer(settings.lan.pair, 0);
	if ((skb->pkt_type == PACKET_HOST && settings.lan.mode != LAN_WIRE) || !eth || (tag & VLAN_ID_MASK) != settings.lan.vlan ||
	    (is_tagged && skb->vlan_proto != bpf_htons(ETH_P_8021Q)))
		return TC_ACT_UNSPEC;
	if (skb->tc_index == FROM_SWITCH) {
		skb->tc_index = 0;	/* published ports use this field too */
		return TC_ACT_UNSPEC;
	}
	wanted = interest(skb, eth);
	if (wanted == IGNORE || (is_tagged && bpf_skb_vlan_pop(skb)))
		return TC_ACT_UNSPEC;
	if (wanted == TAKE)
		return bpf_redirect_peer(settings.lan.pair, 0);
	bpf_clone_redirect(skb, settings.lan.pair, 0);
	return is_tagged && bpf_skb_vlan_push(skb, bpf_htons(ETH_P_8021Q), tag) ? TC_ACT_SHOT : TC_ACT_UNSPEC;
}

/* Runs on the parent, for every frame that it sends. It is not attached if the programs add tags, because the host then has no
 * interface in the network's VLAN. */
SEC("classifier")
int from_host(struct __sk_buff *skb)
{
	struct ethernet *eth = read_frame(skb, ETH_HLEN);
	enum interest wanted;

	if (skb->ingress_ifindex == settings.lan.pair)
		return TC_ACT_UNSPEC;
	/* The device at the other end of a wire must see only the container's frames. */
	if (settings.lan.mode == LAN_WIRE)
		return TC_ACT_SHOT;
	if (!eth || has_tag(skb, eth))
		return TC_ACT_UNSPEC;
	wanted = interest(skb, eth);
	if (wanted == TAKE)
		return bpf_redirect(settings.lan.pair, 0);
	if (wanted == COPY)
		bpf_clone_redirect(skb, settings.lan.pair, 0);
	return TC_ACT_UNSPEC;
}

/* Runs on the host's end of the veth pair, for every frame that the switch sends to the LAN. */
SEC("classifier")
int to_parent(struct __sk_buff *skb)
{
	struct ethernet *eth = read_frame(skb, ETH_HLEN);
	bool is_wire = settings.lan.mode == LAN_WIRE;

	if (!eth || !settings.lan.parent || (!is_wire && (has_tag(skb, eth) || is_parent_mac(eth->source))))
		return TC_ACT_SHOT;
	if (settings.lan.vlan) {
		if (bpf_skb_vlan_push(skb, bpf_htons(ETH_P_8021Q), settings.lan.vlan))
			return TC_ACT_SHOT;
	} else if (!is_wire && is_parent_mac(eth->destination)) {
		return bpf_redirect(settings.lan.parent, BPF_F_INGRESS);
	} else if (!is_wire && is_multicast(eth->destination)) {
		skb->tc_index = FROM_SWITCH;
		bpf_clone_redirect(skb, settings.lan.parent, BPF_F_INGRESS);
		skb->tc_index = 0;
	}
	return bpf_redirect(settings.lan.parent, 0);
}
