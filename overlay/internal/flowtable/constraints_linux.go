package flowtable

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// readConstraints takes the isolated pods from the table of package policy, so it also works if another process
// enforces the policies.
func (k *kernel) readConstraints(c *nl.Conn, w *nft.Conn) (found constraints, err error) {
	found.isolated = map[netip.Addr]bool{}
	policies := w.Beside(unix.NFPROTO_INET, "cnikit_policy_"+k.Network)
	for _, set := range []string{"ingress_v4", "ingress_v6", "egress_v4", "egress_v6"} {
		elements, err := policies.Elements("isolated_" + set)
		if err != nil {
			return found, err
		}
		for _, e := range elements {
			addr, _ := netip.AddrFromSlice(e.Key)
			found.isolated[addr] = true
		}
	}

	found.conflict, err = findConflict(c, w)
	return found, err
}

// findConflict returns the evidence that another program relies on the timeouts, or "". Because the keeper only
// ever replaces the default, it needs no record of the value to restore.
func findConflict(c *nl.Conn, w *nft.Conn) (string, error) {
	flowtables, err := w.Beside(unix.NFPROTO_UNSPEC, "").List(unix.NFT_MSG_GETFLOWTABLE)
	if err != nil {
		return "", err
	}
	for _, f := range flowtables {
		if table := f.Get(unix.NFTA_TABLE_NAME).Text(); !strings.HasPrefix(table, tablePrefix) {
			return fmt.Sprintf("another program has a flowtable in the table %s %s", nft.FamilyName(f.Family), table), nil
		}
	}

	for _, key := range timeoutSysctls() {
		value, err := c.Sysctl(key)
		if err != nil {
			return "", err
		}
		if value != atOnce && value != defaultTimeout {
			return fmt.Sprintf("another program has set %s to %s", key, value), nil
		}
	}
	return "", nil
}

// These are values of the timeout sysctls, in seconds. Each packet renews an offloaded connection's timeout, so the
// kernel's garbage collector, which runs once a second, removes a busy one only if the timeout is 0.
const (
	atOnce         = "0"
	defaultTimeout = "30"
)

func timeoutSysctls() []string {
	return []string{"net/netfilter/nf_flowtable_tcp_timeout", "net/netfilter/nf_flowtable_udp_timeout"}
}

func expiresAtOnce(c *nl.Conn) bool {
	return !slices.ContainsFunc(timeoutSysctls(), func(key string) bool {
		value, _ := c.Sysctl(key) // the repair reports the error
		return value != atOnce
	})
}

// replaceTimeouts changes only the timeouts that have the old value.
func replaceTimeouts(c *nl.Conn, old, value string) (all error) {
	for _, key := range timeoutSysctls() {
		present, err := c.Sysctl(key)
		if present == old {
			_, err = c.SetSysctl(key, value)
		}
		all = errors.Join(all, err)
	}
	return all
}
