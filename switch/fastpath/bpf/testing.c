/* The programs as the mutation tests need them, with one check omitted. The daemon does not contain this object. */

#define CHECK(name, condition) (settings.omitted_check == CHECK_##name || (condition))

#include "fastpath.c"

MAP(program_under_test, PROG_ARRAY, __u32, __u32, 1, 0);

/* Stands in for the VXLAN device, because the frame of a test run has no tunnel key. cb[1] holds the VNI, cb[2] the source
 * address and cb[3] the destination address. The kernel reports a key's local address as the remote one, and vice versa. */
SEC("classifier")
int decapsulate(struct __sk_buff *skb)
{
	struct bpf_tunnel_key key = { .tunnel_id = skb->cb[1], .local_ipv4 = skb->cb[2], .remote_ipv4 = skb->cb[3] };

	if (bpf_skb_set_tunnel_key(skb, &key, sizeof(key), 0) == 0)
		bpf_tail_call(skb, &program_under_test, 0);
	return TC_ACT_SHOT;
}

/* Puts the types that no map uses into the object's type information (BTF), so that a test can compare them with Rust's. */
struct {
	enum shared_constant constant;
	enum check check;
	enum hold hold;
	enum lan_mode lan_mode;
	struct tunnel_prefix prefix;
	struct probe_route route;
	struct record_header header;
} shared_types;
