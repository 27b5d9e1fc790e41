package orphan

import (
	"bufio"
	"context"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/test/plugintest"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/ipam"
)

// open does not use a rig.Host, whose further handle would reveal a hidden namespace.
func open(t *testing.T) (*cnitest.Namespace, *netif.Namespace) {
	t.Helper()
	cnitest.Need(t, "veth")
	ns, err := cnitest.NewNamespace()
	require.NoError(t, err)
	t.Cleanup(func() { _ = ns.Close() })
	return ns, plugintest.Open(t, ns.Path())
}

// attachment has an address that other tests on this machine do not use.
func attachment(container, ifName string) Attachment {
	addr := netip.MustParseAddr(fmt.Sprintf("fd00:%x:%x::2", rand.N(1<<16), rand.N(1<<16)))
	return Attachment{
		Owner: ipam.Owner{ContainerID: container, IfName: ifName}, Addresses: []netip.Addr{addr},
		Written: time.Now().Add(-24 * time.Hour),
	}
}

func states(t *testing.T, host *cnitest.Namespace, n Network, attachments ...Attachment) (all []State) {
	t.Helper()
	require.NoError(t, host.Do(func() error {
		verdicts, err := Judge(t.Context(), n, attachments)
		for _, v := range verdicts {
			all = append(all, v.State)
		}
		return err
	}))
	return all
}

func TestEvidence(t *testing.T) {
	t.Parallel()
	host, node := open(t)
	pod, inside := open(t)
	listed, young, byAddress, byPath :=
		attachment("listed", "eth0"), attachment("young", "eth0"), attachment("a", "eth0"), attachment("b", "eth0")
	listed.Listed, young.Written, byPath.NetNS = true, time.Now(), pod.Path()
	require.NoError(t, inside.Named("lo").AddAddresses(netip.PrefixFrom(byAddress.Addresses[0], 128)))
	_, _, err := node.CreateVeth(netif.Veth{Name: "veth0", Peer: "eth0", Alias: "any:pods:marked:eth0"}, inside)
	require.NoError(t, err)

	n := Network{Name: "pods", Grace: time.Hour}
	require.Equal(t, []State{Listed, Young, InUse, InUse, InUse, InUse, InUse, Orphan, Orphan}, states(t,
		host, n, listed, young,
		byAddress, attachment("a", "net1"), byPath, attachment("marked", "eth0"), attachment("marked", ""),
		attachment("marked", "net1"), attachment("gone", "eth0")))
	require.Equal(t, []State{Orphan}, states(t, host, Network{Name: "other"}, attachment("marked", "eth0")))
}

func TestAnAttachmentThatMayBeStartingIsNoOrphan(t *testing.T) {
	t.Parallel()
	host, _ := open(t)
	old, young, undated := attachment("old", "eth0"), attachment("young", "eth0"), attachment("undated", "eth0")
	young.Written, undated.Written = time.Now(), time.Time{}

	n := Network{Name: "pods", Plugin: "bridge"}
	assert.Equal(t, []State{Orphan, Young, Unknown}, states(t, host, n, old, young, undated))

	n.Grace = -1
	assert.Equal(t, []State{Orphan, Orphan, Orphan}, states(t, host, n, old, young, undated))
}

func TestALinkProtectsAnOwnerWithNodeAndPod(t *testing.T) {
	a := attachment("web", "eth0")
	seen := scanResult{hostLinks: map[ipam.Owner]string{a.Owner: "veth0"}}
	a.Node, a.Pod = "a", "shop/web"
	assert.Equal(t, InUse, seen.verdict(a, "").State)
}

// Only a socket keeps the container's namespace, so that it is as hidden as without the host's processes and mounts.
// A parallel scan would reveal it by its own descriptor.
func TestHiddenContainer(t *testing.T) {
	host, node := open(t)
	pod, inside := open(t)
	hidden, gone := attachment("hidden", "eth0"), attachment("gone", "eth0")
	_, _, err := node.CreateVeth(netif.Veth{Name: "veth0", Peer: "eth0"}, inside)
	require.NoError(t, err)
	require.NoError(t, inside.Named("eth0").AddAddresses(netip.PrefixFrom(hidden.Addresses[0], 64)))
	var socket int
	require.NoError(t, pod.Do(func() (err error) {
		socket, err = unix.Socket(unix.AF_INET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0)
		return err
	}))
	defer unix.Close(socket)
	inside.Close()
	require.NoError(t, pod.Close())

	require.Equal(t, []State{InUse, Orphan}, states(t, host, Network{Plugin: "bridge"}, hidden, gone))

	// A program's own name for one of our plugins counts only with the proof of a marked pair.
	require.NoError(t, node.Named("veth0").SetAlias("cnikit-ptp:pods:hidden:eth0"))
	for n, want := range map[[2]string]State{
		{"pods", "mynet-bridge"}: Orphan, {"pods", "mynet-ptp"}: Orphan,
		{"pods", "macvlan"}: Unknown, {"other", "acme-ptp"}: Unknown,
	} {
		require.Equal(t, []State{InUse, want}, states(t, host, Network{Name: n[0], Plugin: n[1]}, hidden, gone), n)
	}
}

// Any process may close a descriptor of a namespace, and reuse its number, while the scan looks at it.
func TestReusedDescriptorDoesNotFailTheScan(t *testing.T) {
	pod, _ := open(t)
	ns, err := os.Open(pod.Path())
	require.NoError(t, err)
	defer ns.Close()
	other, err := os.Open(os.DevNull)
	require.NoError(t, err)
	defer other.Close()
	reused, err := os.Open(pod.Path())
	require.NoError(t, err)
	defer reused.Close()
	path := fmt.Sprint("/proc/self/fd/", reused.Fd())
	var stat unix.Stat_t
	require.NoError(t, unix.Stat(path, &stat))
	name := fmt.Sprintf("net:[%d]", stat.Ino)

	var flipping sync.WaitGroup
	ctx, stop := context.WithCancel(t.Context())
	defer flipping.Wait()
	defer stop()
	flipping.Go(func() {
		for ctx.Err() == nil {
			assert.NoError(t, unix.Dup3(int(other.Fd()), int(reused.Fd()), unix.O_CLOEXEC))
			assert.NoError(t, unix.Dup3(int(ns.Fd()), int(reused.Fd()), unix.O_CLOEXEC))
		}
	})
	for range 500 {
		s := search{namespaces: map[string]bool{}, found: map[netip.Addr]string{}}
		require.NoError(t, s.add(name, path))
	}
}

// The container has no pair, like one of macvlan, so only its own namespace shows that it is alive.
func TestAForbiddenNamespaceIsNotGone(t *testing.T) {
	if !testenv.OwnProcess(t) {
		return
	}
	host, err := cnitest.OpenNamespace("/proc/self/ns/net")
	require.NoError(t, err)
	defer host.Close()
	pod, inside := open(t)
	alive := attachment("alive", "eth0")
	require.NoError(t, inside.Named("lo").AddAddresses(netip.PrefixFrom(alive.Addresses[0], 128)))
	byPath := attachment("named", "eth0")
	byPath.NetNS = pod.Path()
	testenv.DropSysAdmin(t)

	judge := func(plugin string, a Attachment) State { // Judge would wait for the doubt to clear
		seen, err := scan(Network{Name: "pods", Plugin: plugin})
		require.NoError(t, err)
		verdicts := make([]Verdict, 1)
		seen.classify([]Attachment{a}, verdicts)
		return verdicts[0].State
	}
	assert.Equal(t, Unknown, judge("macvlan", alive))
	assert.Equal(t, Unknown, judge("bridge", byPath))
	assert.Equal(t, []State{Orphan}, states(t, host, Network{Name: "pods", Plugin: "bridge"}, attachment("gone", "eth0")))
}

// The namespace of a running pod may be mounted on a later line.
func TestAMountTableThatCannotBeParsedFailsTheScan(t *testing.T) {
	process := t.TempDir()
	require.NoError(t, os.Mkdir(filepath.Join(process, "ns"), 0o700))
	require.NoError(t, os.Symlink("mnt:[1]", filepath.Join(process, "ns", "mnt")))
	table := "2 1 0:1 / / rw - overlay overlay rw,lowerdir=" + strings.Repeat("/layer:", 10_000) + "\n"
	require.NoError(t, os.WriteFile(filepath.Join(process, "mountinfo"), []byte(table), 0o600))

	s := search{mounts: map[string]bool{}}
	require.ErrorIs(t, s.scanMounts(process), bufio.ErrTooLong)
}
