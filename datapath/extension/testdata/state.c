// An extension with state, in several versions.

#include "../../testdata/bpf.h"

#ifndef FIELDS
#define FIELDS packets, bytes
#endif

struct stats {
	unsigned long long FIELDS;
};

struct {
	UINT(type, 1); // a hash map
	UINT(max_entries, 8);
	TYPE(key, u32);
	TYPE(value, struct stats);
} flows SEC(".maps");

#ifdef MORE
u32 added; // it moves the other variable
#endif
unsigned long long runs;
volatile const int verdict = PROCEED;

SEC("tc") int count(struct __sk_buff *skb) {
	u32 key = 0;
	struct stats *s = map_lookup_elem(&flows, &key);
	if (s)
		s->packets++;
#ifdef MORE
	added++;
#endif
	__sync_fetch_and_add(&runs, 1);
	return verdict;
}

SEC("tc") int unsafe(struct __sk_buff *skb) { return *(int *)(long)skb->data; }

#ifdef MORE
extern int LINUX_KERNEL_VERSION __attribute__((section(".kconfig")));

SEC("tc") int version(struct __sk_buff *skb) { return LINUX_KERNEL_VERSION >> 16; }
#endif

char _license[] SEC("license") = "GPL";
