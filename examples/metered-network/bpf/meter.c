#include <linux/bpf.h>
#include <linux/pkt_cls.h>
#include <bpf/bpf_helpers.h>

// Both maps have an amount of bytes for each pod, by the index of its link.
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, 4096);
	__type(key, __u32);
	__type(value, __u64);
} usage SEC(".maps"), quotas SEC(".maps");

SEC("tc")
int meter(struct __sk_buff *skb)
{
	__u32 link = skb->ifindex;
	__u64 *used = bpf_map_lookup_elem(&usage, &link);
	__u64 *quota = bpf_map_lookup_elem(&quotas, &link);

	if (!used)
		return TC_ACT_UNSPEC;
	if (quota && *used + skb->len > *quota)
		return TC_ACT_SHOT;

	__sync_fetch_and_add(used, skb->len);
	return TC_ACT_UNSPEC; // the next hook runs
}

char _license[] SEC("license") = "Dual BSD/GPL";
