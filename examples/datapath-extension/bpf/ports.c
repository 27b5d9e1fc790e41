// A TC hook that counts TCP and UDP packets by their destination port, and drops those that the map marks. It ignores IPv6
// packets with extension headers, so it is not a firewall.

#define SEC(name) __attribute__((section(name), used))

typedef unsigned char u8;
typedef unsigned short u16;
typedef unsigned long long u64;

struct __sk_buff {};

static void *(*const map_lookup_elem)(void *map, const void *key) = (void *)1;
static long (*const skb_load_bytes)(const void *skb, int offset, void *to, int length) = (void *)26;

enum { PROCEED = -1, DROP = 2, ETHERNET = 14, TCP = 6, UDP = 17, HASH = 1 };

#define BY_PORT(name, value_type) \
	struct { int (*type)[HASH]; int (*max_entries)[1024]; u16 *key; value_type *value; } name SEC(".maps")

BY_PORT(packets, u64);
BY_PORT(dropped, u8);

// transport returns the offset of the TCP or UDP header, or 0.
static int transport(struct __sk_buff *skb) {
	u8 frame[ETHERNET + 10], *ip = frame + ETHERNET;
	if (skb_load_bytes(skb, 0, frame, sizeof frame))
		return 0;
	int type = frame[12] << 8 | frame[13], later_fragment = (ip[6] & 0x1f) | ip[7];
	if (type == 0x0800 && (ip[9] == TCP || ip[9] == UDP) && !later_fragment)
		return ETHERNET + 4 * (ip[0] & 0xf);
	if (type == 0x86dd && (ip[6] == TCP || ip[6] == UDP))
		return ETHERNET + 40;
	return 0;
}

SEC("tc") int filter(struct __sk_buff *skb) {
	u8 bytes[2];
	int offset = transport(skb);
	if (!offset || skb_load_bytes(skb, offset + 2, bytes, sizeof bytes))
		return PROCEED;
	u16 port = bytes[0] << 8 | bytes[1];
	u64 *count = map_lookup_elem(&packets, &port);
	if (count)
		__sync_fetch_and_add(count, 1);
	return map_lookup_elem(&dropped, &port) ? DROP : PROCEED;
}

char _license[] SEC("license") = "Apache-2.0";
