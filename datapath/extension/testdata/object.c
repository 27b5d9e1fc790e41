// Hooks with the features that need care in a loader.

#include "../../testdata/bpf.h"

#ifndef ENTRIES
#define ENTRIES 1
#endif

struct {
	UINT(type, MAP_ARRAY);
	UINT(max_entries, 1);
	TYPE(key, u32);
	TYPE(value, int);
	UINT(pinning, 1);
} shared SEC(".maps");

struct {
	UINT(type, MAP_ARRAY);
	UINT(max_entries, ENTRIES);
	TYPE(key, u32);
	TYPE(value, int);
} own SEC(".maps");

volatile const int constant;

static NOINLINE int value_of(void *map) {
	u32 key = 0;
	int *value = map_lookup_elem(map, &key);
	return value ? *value : 0;
}

SEC("tc") int from_shared(struct __sk_buff *skb) { return value_of(&shared); }
SEC("tc") int from_own(struct __sk_buff *skb) { return value_of(&own); }
SEC("tc") int from_constant(struct __sk_buff *skb) { return constant; }
SEC("tc") int unsafe(struct __sk_buff *skb) { return *(int *)(long)skb->data; }
SEC("xdp") int without_frags(struct xdp_md *ctx) { return PROCEED; }

SEC("tc") int callee(struct __sk_buff *skb) { return 42; }
PROG_ARRAY(calls, struct __sk_buff, 0, callee);

SEC("tc") int calling(struct __sk_buff *skb) {
	tail_call(skb, &calls, 0);
	return TC_SHOT;
}

struct iphdr {
	u32 daddr;
} __attribute__((preserve_access_index));

// It returns the offset of the field in the kernel's type: 16.
SEC("tc") int relocated(struct __sk_buff *skb) { return __builtin_preserve_field_info(((struct iphdr *)0)->daddr, 0); }

#ifdef DESCRIPTOR
SEC("tc") int descriptor(struct __sk_buff *skb) {
	asm volatile(".byte 0x18, 0x11, 0, 0\n.long 3, 0, 0" ::: "r1"); // r1 = the map with the descriptor 3
	return PROCEED;
}
#endif

char _license[] SEC("license") = "GPL";
