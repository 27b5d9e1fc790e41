// The hooks of the scripted extension: a pre and a post hook for each type of entrypoint.

#define SEC(name) __attribute__((section(name), used))

// The kernel compares only the names of contexts.
struct __sk_buff {};
struct xdp_md {};
struct bpf_sock {};
struct bpf_sock_addr {};
struct bpf_sock_ops {};
struct bpf_sk_lookup {};

volatile const _Bool deny;
unsigned long long runs;

#define BODY(proceed, denied) { __sync_fetch_and_add(&runs, 1); return deny ? denied : proceed; }

#define HOOKS(name, section, context, proceed, denied) \
	SEC(section) int name##_pre(struct context *ctx) BODY(proceed, denied) \
	SEC(section) int name##_post(struct context *ctx, int verdict) BODY(proceed, denied)

HOOKS(tc, "freplace", __sk_buff, -1, 2)
HOOKS(xdp, "xdp.frags", xdp_md, -1, 1)
HOOKS(skb, "freplace", __sk_buff, 1, 0)
HOOKS(sock, "freplace", bpf_sock, 1, 0)
HOOKS(addr, "freplace", bpf_sock_addr, 1, 0)
HOOKS(ops, "freplace", bpf_sock_ops, 1, 0)
HOOKS(lookup, "freplace", bpf_sk_lookup, 1, 0)

char _license[] SEC("license") = "Apache-2.0";
