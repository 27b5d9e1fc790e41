// A TC hook that counts TCP and UDP packets by their destination port and by their pod, and drops those that a map
// marks. It ignores IPv6 packets with extension headers, so it is not a firewall.

#include "bpf.h"

enum { ETHERNET = 14, TCP = 6, UDP = 17 };

// The process adds the ports to count.
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, 1024);
	__type(key, __u16);
	__type(value, __u64);
} packets SEC(".maps");

// The process adds the ports to drop.
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, 1024);
	__type(key, __u16);
	__type(value, __u8);
} dropped SEC(".maps");

struct pod {
	__u64 packets, dropped;
};

// The hooks of all pods share the maps, so the key is the index of a pod's link. The hook adds a pod, and the process
// deletes it.
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, 1024); // the process may change it
	__type(key, __u32);
	__type(value, struct pod);
} pods SEC(".maps");

struct name {
	__u8 text[128]; // "namespace/name", cut off or padded with zeros
};

// Only the process uses this map. Cilium names a pod just once, so the name must outlast a restart.
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, 1024); // more than a node runs at once; the entries are too large to follow -pods
	__type(key, __u32);
	__type(value, struct name);
} names SEC(".maps");

__u64 untracked; // packets for pods that did not fit into the map

volatile const __u8 dry_run; // the process may change it

// transport returns the offset of the TCP or UDP header, or 0.
static int transport(struct __sk_buff *skb) {
	__u8 frame[ETHERNET + 10], *ip = frame + ETHERNET;
	if (bpf_skb_load_bytes(skb, 0, frame, sizeof frame))
		return 0;
	int type = frame[12] << 8 | frame[13], later_fragment = (ip[6] & 0x1f) | ip[7];
	if (type == 0x0800 && (ip[9] == TCP || ip[9] == UDP) && !later_fragment)
		return ETHERNET + 4 * (ip[0] & 0xf);
	if (type == 0x86dd && (ip[6] == TCP || ip[6] == UDP))
		return ETHERNET + 40;
	return 0;
}

static void count_for_pod(__u32 link, int drop) {
	struct pod *pod = bpf_map_lookup_elem(&pods, &link), first = {};
	if (!pod) {
		bpf_map_update_elem(&pods, &link, &first, BPF_NOEXIST); // another processor may be faster
		pod = bpf_map_lookup_elem(&pods, &link);
	}
	if (!pod) {
		__sync_fetch_and_add(&untracked, 1);
		return;
	}
	__sync_fetch_and_add(&pod->packets, 1);
	if (drop)
		__sync_fetch_and_add(&pod->dropped, 1);
}

SEC("tc") int filter(struct __sk_buff *skb) {
	__u8 bytes[2];
	int offset = transport(skb);
	if (!offset || bpf_skb_load_bytes(skb, offset + 2, bytes, sizeof bytes))
		return TC_ACT_UNSPEC; // the next hook runs
	__u16 port = bytes[0] << 8 | bytes[1];
	__u64 *count = bpf_map_lookup_elem(&packets, &port);
	if (!count)
		return TC_ACT_UNSPEC;
	__sync_fetch_and_add(count, 1);
	int drop = bpf_map_lookup_elem(&dropped, &port) != 0;
	count_for_pod(skb->ifindex, drop);
	return drop && !dry_run ? TC_ACT_SHOT : TC_ACT_UNSPEC;
}

// The kernel allows bpf_printk and some other helpers only with a GPL-compatible license, such as "Dual BSD/GPL".
char _license[] SEC("license") = "Apache-2.0";
