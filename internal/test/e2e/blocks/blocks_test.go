package blocks

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	typed "k8s.io/client-go/kubernetes/typed/core/v1"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/test/e2e/binaries"
	"github.com/cnikit/cnikit/internal/test/e2e/cluster"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

const (
	example    = "../../../../examples/block-ipam"
	blocksPath = "/apis/examples.cnikit.io/v1/addressblocks"
	patience   = 5 * time.Minute
)

// TestAPIServer runs each scenario with its own Nodes and blocks.
func TestAPIServer(t *testing.T) {
	s := start(t)
	for range testenv.Scale(t, 1) {
		s.run("three nodes at once, kills, a node deleted", (*scene).testAtOnce)
	}
	s.run("a kill between claim and record", (*scene).testKilled)
	s.run("the API server is away", (*scene).testAway)
	s.run("a lost disk, a new Node of the same name, a lost block", (*scene).testLosses)
	s.run("a former node returns", (*scene).testReturn)
	s.run("small blocks beside a large one", (*scene).testSmall)
	s.run("many blocks", (*scene).testMany)
}

// scene is a scenario on the shared API server.
type scene struct {
	*testing.T
	cluster *cluster.Cluster
	core    typed.CoreV1Interface
	plugin  string

	ranges    string
	blockSize int // 0: the default
	nodes     []*node
}

func start(t *testing.T) *scene {
	testenv.Root(t)
	s := &scene{T: t, plugin: filepath.Join(t.TempDir(), "block-ipam")}
	build := exec.CommandContext(t.Context(), "go", "build", "-C", example, "-ldflags=-w", "-o", s.plugin, ".")
	build.Env = append(os.Environ(), "CGO_ENABLED=0")
	out, err := build.CombinedOutput()
	require.NoError(t, err, "%s", out)
	set, err := binaries.Ensure(t.Context(), binaries.Options{Log: t.Output()})
	require.NoError(t, err)
	s.cluster, err = cluster.Start(t.Context(), cluster.Options{Binaries: set, APIOnly: true, Log: t.Output()})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, s.cluster.Close(context.WithoutCancel(t.Context()))) })
	s.core = typed.NewForConfigOrDie(s.cluster.Config())
	manifest, err := filepath.Abs(example + "/block-ipam.yaml")
	require.NoError(t, err)
	out, err = s.cluster.Kubectl(t.Context(), "create", "--validate=false", "--cache-dir="+t.TempDir(), "-f", manifest).
		CombinedOutput()
	require.NoError(t, err, "%s", out)
	require.EventuallyWithT(t, func(c *assert.CollectT) {
		assert.NoError(c, s.core.RESTClient().Get().AbsPath(blocksPath).SetHeader("Impersonate-User", "system:node:a").
			SetHeader("Impersonate-Group", "system:nodes").Do(t.Context()).Error())
	}, patience, 50*time.Millisecond)
	return s
}

func (s *scene) run(name string, scenario func(*scene)) {
	s.Run(name, func(t *testing.T) {
		s := &scene{T: t, cluster: s.cluster, core: s.core, plugin: s.plugin, blockSize: 64}
		require.NoError(t, s.core.Nodes().DeleteCollection(t.Context(), metav1.DeleteOptions{}, metav1.ListOptions{}))
		s.deleteBlocks()
		scenario(s)
	})
}

func (s *scene) deleteBlocks() {
	require.NoError(s, s.core.RESTClient().Delete().AbsPath(blocksPath).Do(s.Context()).Error())
}

// blocks returns the node of each block.
func (s *scene) blocks() map[netip.Prefix]string {
	body, err := s.core.RESTClient().Get().AbsPath(blocksPath).SetHeader("Accept", "application/json").DoRaw(s.Context())
	require.NoError(s, err)
	var list struct {
		Items []struct{ Spec struct{ Block, Node string } }
	}
	require.NoError(s, json.Unmarshal(body, &list))
	blocks := map[netip.Prefix]string{}
	for _, b := range list.Items {
		blocks[netip.MustParsePrefix(b.Spec.Block)] = b.Spec.Node
	}
	require.Len(s, blocks, len(list.Items))
	return blocks
}

// verify checks that each address has one pod and lies in a block of its node, and that the disks do not have
// further leases. It returns the number of addresses.
func (s *scene) verify() int {
	s.Helper()
	blocks, pods := s.blocks(), map[netip.Addr]string{}
	for _, n := range s.nodes {
		before := len(pods)
		for pod, addrs := range n.pods {
			for _, addr := range addrs {
				require.Empty(s, pods[addr], "%s is given twice, also to %s on %s", addr, pod, n.name)
				pods[addr] = pod + " on " + n.name
				require.Equal(s, n.name, blocks[netip.PrefixFrom(addr, addr.BitLen()-6).Masked()], "block of %s", addr)
			}
		}
		leases, err := filepath.Glob(n.disk() + "/pods/[1f]*")
		require.NoError(s, err)
		require.Len(s, leases, len(pods)-before, "leases of %s", n.name)
	}
	return len(pods)
}

// wave starts pods on nodes at once. It repeats an ADD that was killed, and returns the number of these ADDs and of
// the pods for which the cluster did not have an address.
func (s *scene) wave(name string, each int, nodes ...*node) (killed, refused int32) {
	var all sync.WaitGroup
	for i := range each * len(nodes) {
		all.Go(func() {
			n, pod := nodes[i%len(nodes)], fmt.Sprint(name, i)
			err := n.add(pod)
			for tries := 0; errors.As(err, new(*exec.ExitError)) && tries < 10; tries++ {
				atomic.AddInt32(&killed, 1)
				err = n.add(pod)
			}
			if err != nil && assert.Equal(s, cni.CodeNotAvailable, cni.AsError(err).Code, err) {
				atomic.AddInt32(&refused, 1)
			}
		})
	}
	all.Wait()
	return killed, refused
}

// testAtOnce uses six blocks. The excluded addresses leave 40 in each, so that each node needs two.
func (s *scene) testAtOnce() {
	var exclude []string
	for i := range 6 {
		at := func(offset int) string { return fmt.Sprintf("10.244.%d.%d", i/4, i%4*64+offset) }
		exclude = append(exclude, at(0)+"/28", at(56)+"/29")
	}
	text, err := json.Marshal(exclude)
	require.NoError(s, err)
	s.ranges = fmt.Sprintf(`[[{"subnet": "10.244.0.0/23", "rangeEnd": "10.244.1.127", "exclude": %s}],
		[{"subnet": "fd00:244::/64"}]]`, text)
	a, b, c := s.join("a"), s.join("b"), s.join("c")
	a.kills.Store(1)
	c.kills.Store(1)
	var killer sync.WaitGroup
	killer.Go(func() { // while plugins write their leases
		assert.Eventually(s, func() bool {
			leases, _ := filepath.Glob(b.disk() + "/pods/10.*")
			return len(leases) > 8
		}, patience, 10*time.Millisecond)
		b.kill()
	})
	killed, refused := s.wave("first", 64, a, b, c)
	killer.Wait()
	s.Logf("%d ADDs were killed", killed)
	require.GreaterOrEqual(s, killed, int32(2))
	require.Zero(s, refused)
	require.Equal(s, 2*3*64, s.verify())
	require.Len(s, s.blocks(), 6+3, "a node claims only the blocks that it needs")

	c.unregister()
	s.nodes = []*node{a, b}
	a.kills.Store(1) // after it has taken a block of c
	_, refused = s.wave("second", 58, a, b)
	assert.EqualValues(s, 2*2, refused)
	assert.Equal(s, 2*6*40, s.verify(), "every address of the cluster is in use")
}

// twoBlocks has the addresses 10.244.0.62 to 10.244.0.65.
const twoBlocks = `[[{"subnet": "10.244.0.0/24", "rangeStart": "10.244.0.62", "rangeEnd": "10.244.0.65"}]]`

func (s *scene) testKilled() {
	s.ranges = twoBlocks
	a := s.join("a")
	a.kills.Store(1)
	require.ErrorContains(s, a.add("web"), "killed")
	claimed := s.blocks()
	require.Len(s, claimed, 1)
	a.del("web")
	require.NoError(s, a.add("db"))
	assert.Equal(s, claimed, s.blocks())
	s.verify()
}

func (s *scene) testAway() {
	s.ranges = twoBlocks
	a := s.join("a")
	require.NoError(s, a.add("first"))
	a.silent.Store(true)
	require.NoError(s, a.add("second"))
	a.silent.Store(false)
	a.away.Store(true)
	assert.Equal(s, cni.CodeTryAgain, cni.AsError(a.add("third")).Code)

	a.requests.Store(0)
	a.del("first")
	_, err := a.call(cni.CommandStatus, "")
	require.NoError(s, err)
	assert.Zero(s, a.requests.Load())
	require.NoError(s, a.add("third"))
	a.away.Store(false)
	require.NoError(s, a.add("fourth"))
	assert.Equal(s, 3, s.verify())
}

func (s *scene) testLosses() {
	s.ranges = `[[{"subnet": "10.244.0.0/16"}]]`
	a := s.join("a")
	require.NoError(s, a.add("first"))
	claimed := s.blocks()

	require.NoError(s, os.RemoveAll(a.disk()))
	clear(a.pods)
	require.NoError(s, a.add("after-the-disk"))
	assert.Equal(s, claimed, s.blocks())

	a.unregister()
	require.NoError(s, s.join("b").add("meanwhile"))
	claimed = s.blocks()
	a.register()
	require.NoError(s, a.add("after-the-node"))
	assert.Equal(s, claimed, s.blocks())

	s.deleteBlocks()
	s.wave("after-the-blocks", 1, s.nodes...)
	assert.Equal(s, claimed, s.blocks())
	assert.Equal(s, 5, s.verify())
}

func (s *scene) testReturn() {
	s.ranges = twoBlocks
	a, b := s.join("a"), s.join("b")
	require.NoError(s, a.add("web"))
	a.del("web")
	_, refused := s.wave("pod", 3, b)
	require.EqualValues(s, 1, refused, "the empty block of a Node stays")

	a.unregister()
	require.NoError(s, b.add("successor"))
	require.ErrorContains(s, a.add("web"), `ipam.node="a": the cluster does not have a Node of this name`)
	a.away.Store(true)
	assert.Equal(s, cni.CodeTryAgain, cni.AsError(a.add("web")).Code, "the record does not have the block any more")
	a.away.Store(false)
	a.register()
	require.ErrorContains(s, a.add("web"), "all other blocks of 10.244.0.62-10.244.0.65 belong to other nodes")
	assert.Equal(s, 3, s.verify())
}

func (s *scene) testSmall() {
	s.ranges = `[[{"subnet": "10.244.0.0/24"}]]`
	require.NoError(s, s.join("large").add("web"))
	s.blockSize = 0
	for i := range 8 {
		s.join(fmt.Sprint("small", i))
	}
	_, refused := s.wave("pod", 1, s.nodes...)
	require.Zero(s, refused)
	seen := map[netip.Addr]bool{}
	for _, n := range s.nodes {
		for _, addrs := range n.pods {
			seen[addrs[0]] = true
		}
	}
	assert.Len(s, seen, 1+9)
}

// testMany fills a range except for one block. With the scale 20 it has the blocks of 5,000 nodes.
func (s *scene) testMany() {
	count := min(testenv.Scale(s, 250), 16000)
	at := func(i int) string { return fmt.Sprintf("10.%d.%d.%d", 16+i/1024, i/4%256, i%4*64) }
	var all sync.WaitGroup
	for worker := range 8 {
		all.Go(func() {
			for i := 1 + worker; i <= count; i += 8 {
				body := fmt.Appendf(nil, `{"apiVersion": "examples.cnikit.io/v1", "kind": "AddressBlock",
					"metadata": {"name": %q}, "spec": {"block": "%[1]s/26", "node": "n%d", "network": "pods"}}`, at(i), i)
				assert.NoError(s, s.core.RESTClient().Post().AbsPath(blocksPath).SetHeader("Content-Type", "application/json").
					Body(body).Do(s.Context()).Error())
			}
		})
	}
	all.Wait()

	s.ranges = `[[{"subnet": "10.0.0.0/8"}]]`
	a := s.join("a")
	for _, pod := range []string{"first", "second"} {
		a.requests.Store(0)
		require.NoError(s, a.add(pod))
	}
	assert.LessOrEqual(s, a.requests.Load(), int32(1))
	assert.Less(s, a.bytes.Load(), int64(10_000), "a node does not read the blocks of others")

	s.ranges = fmt.Sprintf(`[[{"subnet": "10.16.0.0/12", "rangeEnd": %q}]]`, at(count))
	b := s.join("b")
	require.NoError(s, b.add("last"))
	assert.Equal(s, "[10.16.0.2]", fmt.Sprint(b.pods["last"]))
	assert.Less(s, b.requests.Load(), int32(20))
	s.Logf("the last of %d blocks took %d requests and %d bytes", count+1, b.requests.Load(), b.bytes.Load())
}
