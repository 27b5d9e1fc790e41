package main

import (
	"archive/tar"
	"compress/gzip"
	"encoding/json"
	"errors"
	"io"
	"maps"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
)

func unpack(t *testing.T, name string) map[string]string {
	t.Helper()
	file, err := os.Open(name)
	require.NoError(t, err)
	defer file.Close()
	plain, err := gzip.NewReader(file)
	require.NoError(t, err)
	files := map[string]string{}
	for archive := tar.NewReader(plain); ; {
		header, err := archive.Next()
		if errors.Is(err, io.EOF) {
			return files
		}
		require.NoError(t, err)
		text, err := io.ReadAll(archive)
		require.NoError(t, err)
		files[strings.TrimPrefix(header.Name, "cnikit-dump/")] = string(text)
	}
}

func TestDumpHasNoSecrets(t *testing.T) {
	const key = "-----BEGIN EC PRIVATE KEY-----\nSESAME\nSESAME\n-----END EC PRIVATE KEY-----"
	c := newCluster(3)
	c.nodes[2].Name = "../../x"
	c.nodes[0].Annotations = map[string]string{"a": "SESAME"}
	pod := &c.agents[0]
	pod.Annotations = map[string]string{corev1.LastAppliedConfigAnnotation: "SESAME"}
	pod.Spec.Containers[0].Env = []corev1.EnvVar{{Name: "A", Value: "SESAME"}}
	pod.Spec.Containers[0].Args = []string{"-login=$(A)", "-pin", "$(A)"}
	pod.Spec.Containers = append(pod.Spec.Containers, corev1.Container{Name: "sidecar", Image: "other"})
	crashLoop(pod, "SESAME")
	pod.Status.ContainerStatuses[0].Name = "sidecar"
	pod.Status.ContainerStatuses = append(pod.Status.ContainerStatuses, c.agents[1].Status.ContainerStatuses...)
	crashLoop(&c.agents[1], key)
	c.log = "kept \x1b[2J " + key + ` eyJSESAME.a.b Bearer SESAME password="a SESAME" https://a:SESAME@b token: SESAME` +
		" privateKey=" + key + " secret_access_key=SESAME -login=open SESAME"
	c.agent = answers("status", prints(`{"flags":["-login=a \"SESAME","-pin","a\"SESAME","-token","SESAME",`+
		`"-mtu=1400"]}`, 0))
	name := filepath.Join(t.TempDir(), "dump.tar.gz")
	code, _, stderr := c.run(t.Context(), t, "dump", "--file", name)
	require.Equal(t, exitOK, code, stderr)

	files := unpack(t, name)
	assert.Equal(t, []string{
		"node-..%2F..%2Fx/versions.json",
		"node-node1/check.txt", "node-node1/log-agent.txt",
		"node-node1/status.json", "node-node1/status.txt", "node-node1/versions.json",
		"node-node2/log-agent-previous.txt", "node-node2/versions.json",
		"status.json", "status.txt", "version.txt",
	}, slices.Sorted(maps.Keys(files)))
	for name, text := range files {
		assert.NotContains(t, text, "SESAME", name)
		assert.NotContains(t, text, "\x1b", name)
		assert.True(t, filepath.Ext(name) != ".json" || json.Valid([]byte(text)), text)
	}
	assert.Contains(t, files["node-node1/log-agent.txt"], "kept")
	assert.Contains(t, files["node-node1/status.json"], "-mtu=1400")
	info, err := os.Stat(name)
	require.NoError(t, err)
	assert.True(t, runtime.GOOS == "windows" || info.Mode() == 0o600, info.Mode())

	code, _, _ = c.run(t.Context(), t, "dump", "--file", name)
	assert.Equal(t, exitUnknown, code)
	assert.Equal(t, files, unpack(t, name))
}

func TestFailedDumpLeavesNoFile(t *testing.T) {
	c := newCluster(1)
	c.forbidden = "GET nodes"
	name := filepath.Join(t.TempDir(), "dump.tar.gz")
	code, _, _ := c.run(t.Context(), t, "dump", "--file", name)
	assert.Equal(t, exitUnknown, code)
	assert.NoFileExists(t, name)
}
