package testenv

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// Release returns the version of the running Linux, as "uname -r" prints it, or "" on another system.
func Release() string {
	release, _ := os.ReadFile("/proc/sys/kernel/osrelease")
	return strings.TrimSpace(string(release))
}

// Before reports whether the running kernel is older than a version. Such a kernel may still have a later feature as a
// backport, so don't assert that it lacks one.
func Before(major, minor int) bool {
	have := make([]int, 2)
	_, err := fmt.Sscanf(Release(), "%d.%d", &have[0], &have[1])
	return err == nil && slices.Compare(have, []int{major, minor}) < 0
}

// Since declares that the test needs a feature that came with a version of Linux. On an older kernel it is skipped,
// even with CI=true. Prefer [Probed] if the feature is easy to try.
func Since(t testing.TB, major, minor int, feature string) {
	t.Helper()
	if Before(major, minor) {
		requirement{what: fmt.Sprintf("Linux %d.%d", major, minor), remedy: useOtherKernel}.skip(t, "it uses "+feature)
	}
}

// Probed is [Since] for a feature that the caller has tried, with the result err. The test also runs on an older
// kernel that has the feature, and fails on a newer one that lacks it.
func Probed(t testing.TB, major, minor int, feature string, err error) {
	t.Helper()
	if err == nil {
		return
	}

	Since(t, major, minor, feature)
	t.Fatalf("Linux %s must have %s: %v", Release(), feature, err)
}

// Optional declares that the test needs a feature that any kernel may be built without; err is the result of trying it.
// Without it the test is skipped, even with CI=true, so the given part of "make soak" must run it in a guest.
func Optional(t testing.TB, feature, part string, err error) {
	t.Helper()
	if err != nil {
		requirement{"a kernel with " + feature, runSoakPart, part}.skip(t, err)
	}
}

// WithoutFallbackTunnels drops the names of the links that a tunnel's driver, once loaded, adds to every namespace.
// Docker Desktop's kernel has these drivers built in.
func WithoutFallbackTunnels(links []string) []string {
	fallbacks := strings.Fields("tunl0 sit0 gre0 gretap0 erspan0 ip_vti0 ip6_vti0 ip6tnl0 ip6gre0")
	return slices.DeleteFunc(links, func(name string) bool { return slices.Contains(fallbacks, name) })
}

// HasBridgeNetfilter reports whether br_netfilter works in the namespaces that tests create. The kernel doesn't load it
// on demand, and neither do tests: the machine's firewall would start to filter its bridges.
func HasBridgeNetfilter() bool {
	ns, err := netns.New()
	if err != nil {
		return false
	}
	defer func() { _ = ns.Close() }()

	return ns.Do(findBridgeSysctls) == nil
}

// findBridgeSysctls looks for the sysctls of br_netfilter in the network namespace of the calling thread.
func findBridgeSysctls() error {
	conn, err := nl.Open()
	if err != nil {
		return err
	}
	defer conn.Close()

	_, err = conn.Sysctl("net/bridge/bridge-nf-call-iptables")
	return err
}

// BridgeNetfilter declares that the test needs br_netfilter.
func BridgeNetfilter(t testing.TB) {
	t.Helper()
	NetAdmin(t)

	switch {
	case HasBridgeNetfilter():
	case findBridgeSysctls() == nil: // the machine's own namespace has it
		requirement{what: "root on the host, for br_netfilter", remedy: becomeRoot}.unmet(t,
			"since Linux 7.4 the module does nothing in a user namespace")
	default:
		requirement{what: "the module br_netfilter", remedy: loadBrNetfilter}.unmet(t, "load it with modprobe")
	}
}
