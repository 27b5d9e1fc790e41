// These tests use a fixture that other modules cannot import. Leave this file out when you copy the example.

package main

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/extension/extensiontest"
	"github.com/cnikit/cnikit/examples/internal/wire"
)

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

// The bytes of an object depend on the version of clang. TestObjectIsCurrent covers the other versions.
func TestGeneratedFilesAreCurrent(t *testing.T) {
	cnitest.NeedRoot(t) // not in the unit tier, which also runs with other versions of bpf2go
	const generatedWith = "clang version 14."
	version, err := exec.Command(cnitest.Tool(t, "clang"), "--version").Output()
	require.NoError(t, err)
	cnitest.Tool(t, "llvm-strip")
	dir := t.TempDir()
	generate := exec.Command("sh", "generate.sh", dir)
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
