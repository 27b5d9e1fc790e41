package interop_test

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	gocni "github.com/containerd/go-cni"
	"github.com/cri-o/ocicni/pkg/ocicni"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// library is a runtime's library after its start. Its functions work on container c1 in network "net";
// gc treats every attachment as stale.
type library map[string]func(context.Context) error

// stage has the configurations, plugins and container for one library.
type stage struct {
	t          *testing.T
	name       string // of the library, in scenes
	dir, netns string
	start      func(*stage) (library, error)
	library    library
}

const libcniCache = "/var/lib/cni" // go-cni cannot use another

func openGoCNI(s *stage) (library, error) {
	c, err := gocni.New(gocni.WithPluginConfDir(s.dir), gocni.WithPluginDir([]string{s.dir}))
	require.NoError(s.t, err)
	return library{
		"add": func(ctx context.Context) error {
			_, err := c.Setup(ctx, "c1", s.netns, labels("c1"),
				gocni.WithCapabilityPortMap([]gocni.PortMapping{{HostPort: 8080, ContainerPort: 80, Protocol: "tcp"}}))
			return err
		},
		"check":  func(ctx context.Context) error { return c.Check(ctx, "c1", s.netns) },
		"del":    func(ctx context.Context) error { return c.Remove(ctx, "c1", s.netns) },
		"status": func(context.Context) error { return c.Status() },
	}, c.Load(gocni.WithDefaultConf)
}

func openOCICNI(s *stage) (library, error) {
	c, err := ocicni.InitCNINoInotify("net", s.dir, libcniCache, s.dir)
	pod := podNetwork("c1", s.netns)
	return library{
		"add": func(ctx context.Context) error {
			pod := pod
			pod.RuntimeConfig = map[string]ocicni.RuntimeConfig{"net": {PortMappings: []ocicni.PortMapping{{
				HostPort: 8080, ContainerPort: 80, Protocol: "tcp",
			}}}}
			_, err := c.SetUpPodWithContext(ctx, pod)
			return err
		},
		"check":  func(ctx context.Context) error { _, err := c.GetPodNetworkStatusWithContext(ctx, pod); return err },
		"del":    func(ctx context.Context) error { return c.TearDownPodWithContext(ctx, pod) },
		"status": func(context.Context) error { return c.Status() },
		"gc":     func(ctx context.Context) error { return c.GC(ctx, nil) },
	}, err
}

func (s *stage) runner() chain.Runner {
	return chain.Runner{
		Path: []string{s.dir}, CacheDir: s.dir + "/cache",
		LibcniDirs: []string{libcniCache, libcniCache + "/multus"}, Retries: 1,
	}
}

func openChain(s *stage) (library, error) {
	r, pod := s.runner(), chain.Attachment{ContainerID: "c1", NetNS: s.netns, IfName: "eth0"}
	l, err := chain.LoadNetwork(s.dir, "net")
	return library{
		"add": func(ctx context.Context) error {
			pod := pod
			pod.Capabilities = map[string]any{
				"portMappings": json.RawMessage(`[{"hostPort":8080,"containerPort":80,"protocol":"tcp"}]`),
			}
			_, err := r.Add(ctx, l, pod)
			return err
		},
		"check":  func(ctx context.Context) error { return r.Check(ctx, l, pod) },
		"del":    func(ctx context.Context) error { return r.Del(ctx, l, pod) },
		"status": func(ctx context.Context) error { return r.Status(ctx, l) },
		"gc":     func(ctx context.Context) error { return r.GC(ctx, l, nil) },
	}, err
}

func newStage(t *testing.T, start func(*stage) (library, error)) *stage {
	require.NoError(t, os.RemoveAll(libcniCache)) // of the test's own node
	pod, err := cnitest.CreateNamespace("/run/netns", "c1")
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, pod.Remove()) })
	command(t, "ip", "-n", "c1", "link", "set", "lo", "down") // as in a runtime's new namespace
	return &stage{t: t, dir: t.TempDir(), netns: pod.Path(), start: start}
}

// write replaces DIR in the text.
func (s *stage) write(name, text string) {
	path := filepath.Join(s.dir, name)
	require.NoError(s.t, os.MkdirAll(filepath.Dir(path), 0o700))
	require.NoError(s.t, os.WriteFile(path, []byte(strings.ReplaceAll(text, "DIR", s.dir)), 0o700))
}

// note appends to the transcript, like the plugins.
func (s *stage) note(text string) {
	f, err := os.OpenFile(s.dir+"/transcript", os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o600)
	if assert.NoError(s.t, err) {
		fmt.Fprintln(f, text)
		assert.NoError(s.t, f.Close())
	}
}

func (s *stage) transcript() string {
	text, _ := os.ReadFile(s.dir + "/transcript")
	return strings.ReplaceAll(strings.TrimSpace(string(text)), "\n", ", ")
}

// do restarts the library, runs commands, and notes their failures.
func (s *stage) do(verbs ...string) {
	var err error
	if s.library, err = s.start(s); err != nil {
		s.note("*load fails*")
		return
	}
	for _, verb := range verbs {
		s.call(s.t.Context(), verb)
	}
}

func (s *stage) call(ctx context.Context, verb string) {
	defer func() {
		if recover() != nil {
			s.note("*" + verb + " panics*")
		}
	}()
	if s.library[verb] == nil {
		s.note("*lacks " + verb + "*")
	} else if err := s.library[verb](ctx); err != nil {
		s.t.Log(err)
		s.note("*" + verb + " fails*")
	}
}

// TestLibraries plays each scene with the three libraries and compares the transcripts with the table in
// testdata/libraries.md, which docs/sdk/run-plugins.md summarizes. A scene has a reason exactly if its
// transcripts differ. CNIKIT_LIBRARIES=write rewrites the table.
func TestLibraries(t *testing.T) {
	if !onNode(t) {
		return
	}
	t.Setenv("SECRET", "of the runtime")
	table := "| case | go-cni | ocicni | cni/chain | reason |\n|---|---|---|---|---|\n"
	var alike []string
	for _, scene := range scenes {
		var got [3]string
		for i, start := range []func(*stage) (library, error){openGoCNI, openOCICNI, openChain} {
			t.Run(scene.name, func(t *testing.T) {
				s := newStage(t, start)
				s.name = []string{"go-cni", "ocicni", "chain"}[i]
				got[i] = scene.playOn(s)
			})
		}
		same := got[0] == got[1] && got[1] == got[2]
		assert.Equal(t, same, scene.reason == "", "%s: %q", scene.name, got)
		if same {
			alike = append(alike, fmt.Sprintf("| %s | %s |\n", scene.name, got[0]))
		} else {
			table += fmt.Sprintf("| %s | %s | %s |\n", scene.name, strings.Join(got[:], " | "), scene.reason)
		}
	}
	table += "\n| case | all three |\n|---|---|\n" + strings.Join(alike, "")
	documented, replace := testenv.Section(t, "testdata/libraries.md", "<!-- libraries: begin -->\n",
		"<!-- libraries: end -->")
	if os.Getenv("CNIKIT_LIBRARIES") == "write" {
		replace(table)
	} else {
		assert.Equal(t, documented, table)
	}
}

// TestTakeOver attaches a container through each library with the reference plugins, and continues with cni/chain.
// Their portmap, a drop-in here, removes its rules only if it gets the capabilities of the ADD.
func TestTakeOver(t *testing.T) {
	if !onNode(t) {
		return
	}
	reference := testenv.Peers(t, referencePlugins()...)
	rules := func() string { return command(t, "iptables", "-t", "nat", "-S") }
	for name, start := range map[string]func(*stage) (library, error){"go-cni": openGoCNI, "ocicni": openOCICNI} {
		for _, end := range []string{"del", "gc"} {
			t.Run(name+"/"+end, func(t *testing.T) {
				s := newStage(t, start)
				for _, plugin := range []string{"bridge", "host-local", "portmap"} {
					require.NoError(t, os.Symlink(filepath.Join(reference, plugin), filepath.Join(s.dir, plugin)))
				}
				const config = `{"cniVersion": "1.0.0", "name": "net", "plugins": [
					{"type": "bridge", "isGateway": true, "ipam": {"type": "host-local", "dataDir": "DIR/leases", "subnet": "10.1.0.0/24"}}]}`
				s.write("10.conflist", config)
				s.write("net/portmap.conf", `{"type": "portmap", "backend": "iptables", "capabilities": {"portMappings": true}}`)
				s.do("add")
				require.FileExists(t, s.dir+"/leases/net/10.1.0.2")
				require.Contains(t, rules(), "8080")

				s.write("10.conflist", strings.Replace(config, "leases", "moved", 1))
				cached, err := s.runner().Cached(nil)
				require.NoError(t, err)
				require.Len(t, cached, 1)
				assert.Equal(t, "10.1.0.2/24", cached[0].Result.IPs[0].Address.String())
				assert.Contains(t, cached[0].Args.String(), "K8S_POD_NAME=c1")
				s.start = openChain
				s.do("add", "check", end)
				assert.Equal(t, "*add fails*", s.transcript())
				assert.NoFileExists(t, s.dir+"/leases/net/10.1.0.2")
				assert.NoFileExists(t, libcniCache+"/results/net-c1-eth0")
				assert.NotContains(t, rules(), "8080")
			})
		}
	}
}
