package main

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/datapathtest"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/extension/extensiontest"
	"github.com/cnikit/cnikit/examples/internal/wire"
)

func requireFilters(t *testing.T, f *filter, program *ebpf.Program) {
	v4, v6 := netip.MustParseAddr("192.0.2.1"), netip.MustParseAddr("2001:db8::1")
	for _, ip := range []datapathtest.Layer{datapathtest.IPv4{Src: v4, Dst: v4}, datapathtest.IPv6{Src: v6, Dst: v6}} {
		for _, port := range []uint16{53, 69, 80} {
			for _, transport := range []datapathtest.Layer{
				datapathtest.UDP{Src: 69, Dst: port}, datapathtest.TCP{Src: 69, Dst: port},
			} {
				result := datapathtest.Run(t, program, datapathtest.Packet(datapathtest.Ethernet{}, ip, transport))
				require.Equal(t, port == 69, result.Verdict == wire.Drop, "%T %+v", ip, transport)
			}
		}
	}
	require.Regexp(t, "(?m)^port 53: 4 packets\nport 69: 4 packets\n\\z", f.counts())
}

func newFilter() *filter { return &filter{count: []uint16{53}, drop: []uint16{69}, maxPods: 8} }

func (f *filter) serveAt(ctx context.Context, socket string) error {
	return f.serve(ctx, extension.Server{Socket: socket})
}

func TestExtension(t *testing.T) {
	f := newFilter()
	subject := extensiontest.Subject{
		Serve: f.serveAt,
		Check: func(t *testing.T, h *extension.Host) {
			c, err := h.Collection(t.Context(), "pod")
			require.NoError(t, err)
			defer c.Close()
			requireFilters(t, f, c.Programs["cil_to_container"])
		},
	}
	if !cnitest.Everything(t) {
		subject.Attachments = []extension.Attachment{extensiontest.Datapath(extension.Pod)}
	}
	extensiontest.Run(t, subject)
}

// The source behaves like the embedded object, also with the maps of a version that dropped another port.
func TestSource(t *testing.T) {
	cnitest.NeedRoot(t)
	c := datapathtest.Load(t, datapathtest.Compile(t, "bpf/ports.c"))
	require.NoError(t, setPorts(c.Maps["packets"], []uint16{80}))
	require.NoError(t, setPorts(c.Maps["dropped"], []uint16{80}))
	f := newFilter()
	require.NoError(t, f.configure(t.Context(), c))
	requireFilters(t, f, c.Programs["filter"])
	require.Contains(t, f.counts(), "link 1: 8 packets, 4 dropped\n")
}

func (f *filter) await(t *testing.T, code int, body, counts string) {
	t.Helper()
	require.EventuallyWithT(t, func(c *assert.CollectT) {
		page := httptest.NewRecorder()
		f.serveReadiness(page, nil)
		assert.Equal(c, code, page.Code)
		assert.Contains(c, page.Body.String(), body)
		assert.Equal(c, counts, f.counts())
	}, time.Minute, 10*time.Millisecond)
}

func TestPodsAndVersions(t *testing.T) {
	socket, root := filepath.Join(t.TempDir(), "s"), extensiontest.BPFFS(t)
	w, err := wire.New(t.Context())
	require.NoError(t, err)
	defer w.Close()
	first := newFilter()
	extensiontest.Start(t, socket, first.serveAt)
	first.await(t, http.StatusServiceUnavailable, "has not reported", "")
	h, _ := extensiontest.StartHost(t, extension.Options{
		Root: root, Limits: extension.Limits{MapBytes: 1 << 20},
		Sources: []extension.Source{extension.Static{{Name: "ports", Socket: socket, Policy: extension.Always, Link: true}}},
	})
	for name, index := range map[string]int{"server": w.Server, "honeypot": w.Honeypot} {
		points := attach.Points{attach.Clsact{NetNS: w.NetNS, Interface: index, Egress: true}: "to_pod"}
		spec, err := attach.PassAll(points)
		require.NoError(t, err)
		require.NoError(t, h.Attach(t.Context(), extension.Attachment{
			Name: name, Context: extension.Context{Kind: extension.Pod, PodNamespace: "shop", PodName: name},
			Spec: spec, Points: points,
		}))
	}
	const format = "pod shop/server: %d packets, %d dropped\nport 53: 1 packets\nport 69: %[2]d packets\n"
	require.NoError(t, w.Send(io.Discard, wire.DNS, wire.TFTP, wire.SNMP))
	first.await(t, http.StatusOK, "", fmt.Sprintf(format, 2, 1))

	tooLarge := newFilter()
	tooLarge.maxPods, tooLarge.drop = 1<<16, nil
	extensiontest.Start(t, socket, tooLarge.serveAt)
	tooLarge.await(t, http.StatusServiceUnavailable, "bytes in maps", "")
	var out strings.Builder
	require.NoError(t, w.Send(&out, wire.TFTP))

	larger := newFilter()
	larger.maxPods, larger.dryRun = 16, true
	extensiontest.Start(t, socket, larger.serveAt)
	larger.await(t, http.StatusOK, "", fmt.Sprintf(format, 3, 2))
	require.NoError(t, w.Send(&out, wire.TFTP))
	require.Equal(t, "port 69: dropped\nport 69: received by the server\n", out.String())

	require.NoError(t, h.Detach(t.Context(), "server"))
	larger.await(t, http.StatusOK, "", "port 53: 1 packets\nport 69: 3 packets\n")
}

// The bytes of an object depend on the version of clang. TestSource covers the other versions.
func TestGeneratedFilesAreCurrent(t *testing.T) {
	cnitest.NeedRoot(t) // not in the unit tier, which also runs with other versions of bpf2go
	const generatedWith = "clang version 14."
	version, err := exec.Command(cnitest.Tool(t, "clang"), "--version").Output()
	require.NoError(t, err)
	cnitest.Tool(t, "llvm-strip")
	source, err := os.ReadFile("main.go")
	require.NoError(t, err)
	dir, args := t.TempDir(), strings.Fields(string(regexp.MustCompile(`//go:generate go (.*)`).FindSubmatch(source)[1]))
	generate := exec.Command(cnitest.Tool(t, "go"), slices.Insert(args, 2, "-output-dir", dir, "-go-package", "main")...)
	generate.Env = append(os.Environ(), "CGO_ENABLED=0")
	out, err := generate.CombinedOutput()
	require.NoError(t, err, "%s", out)
	files := []string{"ports_bpfel.go", "ports_bpfeb.go"}
	if strings.Contains(string(version), generatedWith) {
		files = append(files, "ports_bpfel.o", "ports_bpfeb.o")
	}
	for _, name := range files {
		want, err := os.ReadFile(filepath.Join(dir, name))
		require.NoError(t, err)
		got, err := os.ReadFile(name)
		require.NoError(t, err)
		assert.True(t, slices.Equal(want, got), "%s differs from its source: run go generate with %s", name, generatedWith)
	}
}
