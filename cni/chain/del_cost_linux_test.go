package chain

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// idlePlugin takes no time, so that a benchmark measures the Runner.
type idlePlugin struct{}

func (idlePlugin) Execute(context.Context, string, cni.Invocation) ([]byte, error) {
	return []byte(`{"cniVersion":"1.0.0","ips":[{"address":"10.0.0.2/24"}]}`), nil
}

// BenchmarkDel deletes a running container's attachment, whose cost must not depend on the other records. Set TMPDIR to
// a tmpfs to leave out the disk.
func BenchmarkDel(b *testing.B) {
	testenv.Root(b)
	path := filepath.Join(b.TempDir(), "c1")
	ns, err := netns.Create(path)
	require.NoError(b, err)
	defer netns.Remove(path)
	defer ns.Close()

	conn, err := nl.OpenIn(ns)
	require.NoError(b, err)
	defer conn.Close()
	require.NoError(b, conn.AddLink(&netlink.Veth{LinkAttrs: netlink.LinkAttrs{Name: "eth0"}, PeerName: "peer0"}))

	l, a := conflist(b, "1.0.0", "a"), Attachment{ContainerID: "c1", NetNS: path, IfName: "eth0"}
	for _, others := range []int{0, 1000} {
		k := newKit(b, false, nil)
		k.Executor = idlePlugin{}
		for i := range others {
			require.NoError(b, k.attach(b.Context(), l, fmt.Sprint("other", i)))
		}

		_, err := k.Add(b.Context(), l, a)
		require.NoError(b, err)
		file := k.cache().path(key{"net", "c1", "eth0"})
		added, err := os.ReadFile(file)
		require.NoError(b, err)

		for _, passed := range []string{path, ""} {
			b.Run(fmt.Sprintf("others=%d/path=%t", others, passed != ""), func(b *testing.B) {
				for b.Loop() {
					require.NoError(b, os.WriteFile(file, added, 0o600))
					require.NoError(b, k.Del(b.Context(), l, Attachment{ContainerID: "c1", NetNS: passed, IfName: "eth0"}))
				}
			})
		}
	}
}
