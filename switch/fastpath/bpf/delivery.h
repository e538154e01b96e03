/* Delivers frames to containers in such a way that an XDP program on the container's interface sees all of them.
 *
 * Direct delivery skips the veth driver, and is used if the container is known to have no native XDP program. All other frames
 * go through the relay, an nftables rule on the fabric's loopback interface that transmits each frame on the host end named in
 * its mark. src/delivery.rs explains why both are needed. */
#pragma once

#include <linux/rtnetlink.h>

#include "maps.h"

#define ENOTSUPP 524
#define LINK_ATTRIBUTES_MAX 24	/* in practice, IFLA_MAX_MTU is among the first ten */

/* Hands the frame to the peer of the host end whose index is in cb[0]. */
static __always_inline int redirect_to_peer(struct __sk_buff *skb)
{
	/* The frame was not addressed to the interface that it arrived on. Since Linux 6.15, the kernel resets the type itself. */
	bpf_skb_change_type(skb, PACKET_HOST);
	return bpf_redirect_peer(skb->cb[0], 0);
}

SEC("classifier")
int deliver_directly(struct __sk_buff *skb)
{
	return redirect_to_peer(skb);
}

static __always_inline void mark_for_relay(struct __sk_buff *skb, const struct port *receiver)
{
	/* nftables restores the Ethernet header without adding it to a checksum that the NIC computed (CHECKSUM_COMPLETE), so the
	 * receiver would log a hardware fault. Changing the frame's length discards that checksum. */
	if (bpf_csum_update(skb, 0) != -ENOTSUPP && bpf_skb_change_tail(skb, skb->len + 1, 0) == 0)
		bpf_skb_change_tail(skb, skb->len - 1, 0);
	skb->mark = receiver->host_end;
}

static __always_inline bool is_flag_set(__u32 index)
{
	__u32 *flag = lookup_index(&delivery_flags, index);

	return likely(flag) && *flag;
}

/* The ends of a wire may change their MAC addresses and MTUs, and only the veth driver checks those.
 *
 * VLAN-tagged frames from another host are exempt. After decapsulation their transport header offset can be stale, and newer
 * kernels refuse to transmit such a frame if it is a GSO frame. The exemption covers all sizes, so that a flow stays in order. */
static __always_inline bool wire_needs_driver(struct __sk_buff *skb, const struct port *receiver)
{
	return receiver->wire && !(receiver->wire == FAR_END + 1 && skb->vlan_present);
}

/* Delivers a frame to a port's container. Unless the frame is addressed to the port's own MAC address, it must pass through the
 * veth driver, which classifies it as multicast or as addressed to another host. */
static __always_inline int deliver(struct __sk_buff *skb, const struct port *receiver, bool is_to_own_mac)
{
	bool may_skip_driver = is_to_own_mac && is_flag_set(receiver->slot);

	skb->cb[0] = receiver->host_end;
	/* The other end of a LAN port has only to_parent(), which needs nothing from the driver. */
	if (!likely(receiver->lan != LAN_PORT))
		return redirect_to_peer(skb);
	/* The tail call returns only if no daemon is running to keep the flags up to date. */
	if (likely(may_skip_driver && !wire_needs_driver(skb, receiver)))
		bpf_tail_call(skb, &direct_delivery, 0);
	if (is_flag_set(RELAY_FLAG)) {
		mark_for_relay(skb, receiver);
		return bpf_redirect(LOOPBACK, BPF_F_INGRESS);
	}
	return may_skip_driver ? redirect_to_peer(skb) : bpf_redirect(receiver->host_end, 0);
}

/* Like deliver(), for a frame that has arrived on the host end of a wire's other end. That interface has its own relay rule, which
 * runs after this program. */
static __always_inline int deliver_in_wire(struct __sk_buff *skb, const struct port *receiver, bool is_to_own_mac)
{
	if (!is_flag_set(RELAY_FLAG))
		return deliver(skb, receiver, is_to_own_mac);
	skb->cb[0] = receiver->host_end;
	mark_for_relay(skb, receiver);
	return TC_ACT_OK;
}

/* Socket filter for rtnetlink messages in the fabric, which keeps each port's delivery flag up to date and discards the message.
 * The veth driver lowers the maximum MTU of the host end while the container's end has a native XDP program. */
SEC("socket")
int watch_links(struct __sk_buff *skb)
{
	struct { struct nlmsghdr header; struct ifinfomsg link; } message;
	__u32 offset = sizeof(message), max_mtu, *has_no_xdp;
	struct rtattr attribute;
	struct port *port;

	if (bpf_skb_load_bytes(skb, 0, &message, sizeof(message)) || message.header.nlmsg_type != RTM_NEWLINK)
		return 0;
	port = port_of_interface(message.link.ifi_index);
	if (!port || port->host_end != (__u32)message.link.ifi_index)
		return 0;
	has_no_xdp = lookup_index(&delivery_flags, port->slot);
	if (!has_no_xdp)
		return 0;

	*has_no_xdp = false;
	for (int i = 0; i < LINK_ATTRIBUTES_MAX && !bpf_skb_load_bytes(skb, offset, &attribute, sizeof(attribute)); i++) {
		if (attribute.rta_type == IFLA_MAX_MTU) {
			if (!bpf_skb_load_bytes(skb, offset + sizeof(attribute), &max_mtu, sizeof(max_mtu)))
				*has_no_xdp = max_mtu == ETH_MAX_MTU;
			break;
		}
		offset += RTA_ALIGN(attribute.rta_len);
	}
	return 0;
}
