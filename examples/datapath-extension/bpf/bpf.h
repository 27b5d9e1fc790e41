// The parts of <linux/bpf.h>, <linux/pkt_cls.h> and <bpf/bpf_helpers.h> that ports.c uses. With this file, the object
// does not depend on the headers of the machine. Your program can include the three originals instead; on Debian, they
// are in linux-libc-dev and libbpf-dev.

typedef unsigned char __u8;
typedef unsigned short __u16;
typedef unsigned int __u32;
typedef unsigned long long __u64;

#define SEC(name) __attribute__((section(name), used))
#define __uint(name, value) int (*name)[value]
#define __type(name, type) typeof(type) *name

enum { BPF_MAP_TYPE_HASH = 1, BPF_NOEXIST = 1, TC_ACT_UNSPEC = -1, TC_ACT_SHOT = 2 };

struct __sk_buff {
	__u32 len, pkt_type, mark, queue_mapping, protocol, vlan_present, vlan_tci, vlan_proto, priority, ingress_ifindex;
	__u32 ifindex;
};

static void *(*const bpf_map_lookup_elem)(void *map, const void *key) = (void *)1;
static long (*const bpf_map_update_elem)(void *map, const void *key, const void *value, __u64 flags) = (void *)2;
static long (*const bpf_skb_load_bytes)(const void *skb, __u32 offset, void *to, __u32 length) = (void *)26;
