// The hook of another process.

struct __sk_buff { unsigned int len; };

__attribute__((section("tc")))
int drop(struct __sk_buff *skb)
{
	return 2; // TC_ACT_SHOT
}
