// A limiter whose tokens come from a periodic callback, in several versions.

#include "../../testdata/bpf.h"

static long (*const timer_init)(void *timer, void *map, u64 flags) = (void *)169;
static long (*const timer_set_callback)(void *timer, void *callback) = (void *)170;
static long (*const timer_start)(void *timer, u64 after, u64 flags) = (void *)171;

struct bpf_timer {
	u64 opaque[2];
} __attribute__((aligned(8)));

struct clock {
	struct bpf_timer timer;
};

struct clocks {
	UINT(type, MAP_ARRAY);
	UINT(max_entries, 1);
	TYPE(key, u32);
	TYPE(value, struct clock);
} clocks SEC(".maps");

#ifndef ENTRIES
#define ENTRIES 1
#endif

struct {
	UINT(type, MAP_ARRAY);
	UINT(max_entries, ENTRIES);
	TYPE(key, u32);
	TYPE(value, u64);
} ticks SEC(".maps");

#ifndef STEP
#define STEP 1
#endif
#ifndef BURST
#define BURST 2
#endif
#ifndef DENIAL
#define DENIAL TC_SHOT
#endif

volatile const int denial = DENIAL; // only the packets read it
volatile const int burst = BURST;
u32 tokens, started;
#ifdef MORE
u32 added;
#endif

static NOINLINE int tick(void)
{
	u32 zero = 0;
	u64 *count = map_lookup_elem(&ticks, &zero);

	if (count)
		*count += STEP;
	return 0;
}

static int refill(void *map, u32 *key, struct clock *c)
{
	tokens = burst;
	tick();
	timer_start(&c->timer, 1000000, 0);
	return 0;
}

static int spend(u32 round, void *data) { return tokens-- < DENIAL; }

SEC("tc") int limit(struct __sk_buff *skb)
{
	u32 zero = 0;
	struct clock *c = map_lookup_elem(&clocks, &zero);

	if (c && !started) {
		started = 1;
		timer_init(&c->timer, &clocks, 1 /* CLOCK_MONOTONIC */);
		timer_set_callback(&c->timer, refill);
		timer_start(&c->timer, 0, 0);
	}
	if (!tokens)
		return denial;
	loop(1, spend, 0, 0);
	return PROCEED;
}

char _license[] SEC("license") = "GPL";
