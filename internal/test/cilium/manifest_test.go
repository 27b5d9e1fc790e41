package cilium

import (
	"maps"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"gopkg.in/yaml.v3"
)

// TestManifestSuitsCilium compares the example's manifest with the CRD and the chart in Cilium's module.
func TestManifestSuitsCilium(t *testing.T) {
	out, err := exec.CommandContext(t.Context(), "go", "mod", "download", "-json", "github.com/cilium/cilium").Output()
	require.NoError(t, err, "%s", out)
	var module any
	require.NoError(t, yaml.Unmarshal(out, &module))
	dir := at[string](t, module, "Dir")

	crd := readYAML(t, dir, "pkg/k8s/apis/cilium.io/client/crds/v2alpha1/ciliumdatapathplugins.yaml")[0]
	values := readYAML(t, dir, "install/kubernetes/cilium/values.yaml")[0]
	ours := readYAML(t, "../../../examples/datapath-extension", "datapath-extension-cilium.yaml")
	plugin, daemonSet := ours[0], ours[1]
	name := at[string](t, plugin, "metadata.name")

	t.Run("resource", func(t *testing.T) {
		version := at[[]any](t, crd, "spec.versions")[0]
		apiVersion := at[string](t, crd, "spec.group") + "/" + at[string](t, version, "name")
		assert.Equal(t, apiVersion, at[string](t, plugin, "apiVersion"))
		assert.Equal(t, at[string](t, crd, "spec.names.kind"), at[string](t, plugin, "kind"))
		assert.Regexp(t, `^[a-z0-9]+$`, name)

		schema := at[any](t, version, "schema.openAPIV3Schema.properties.spec")
		spec := at[map[string]any](t, plugin, "spec")
		assert.ElementsMatch(t, at[any](t, schema, "required"), slices.Collect(maps.Keys(spec)))
		assert.Contains(t, at[any](t, schema, "properties.attachmentPolicy.enum"), spec["attachmentPolicy"])
		assert.NotEmpty(t, at[string](t, spec, "version"))
	})
	t.Run("paths", func(t *testing.T) {
		pod := at[any](t, daemonSet, "spec.template.spec")
		container := at[[]any](t, pod, "containers")[0]
		socketDir := path.Join(at[string](t, values, "datapathPlugins.stateDir"), name)
		assert.Contains(t, at[any](t, container, "args"), "-socket="+socketDir+"/plugin.sock")

		volumes, mounts := at[[]any](t, pod, "volumes"), at[[]any](t, container, "volumeMounts")
		for i, want := range []string{socketDir, at[string](t, values, "bpf.root")} {
			assert.Equal(t, at[string](t, volumes[i], "name"), at[string](t, mounts[i], "name"))
			assert.Equal(t, want, at[string](t, volumes[i], "hostPath.path"))
			assert.Equal(t, want, at[string](t, mounts[i], "mountPath"))
		}
	})
	t.Run("the Helm value that the reader must turn on", func(t *testing.T) {
		assert.False(t, at[bool](t, values, "datapathPlugins.enabled"))
	})
}

// readYAML returns the documents of a file.
func readYAML(t *testing.T, dir, name string) (documents []any) {
	t.Helper()
	content, err := os.ReadFile(filepath.Join(dir, name))
	require.NoError(t, err)

	for text := range strings.SplitSeq(string(content), "\n---\n") {
		var document any
		require.NoError(t, yaml.Unmarshal([]byte(text), &document), name)
		documents = append(documents, document)
	}
	return documents
}

// at returns a field of a document, such as "spec.group".
func at[T any](t *testing.T, document any, field string) T {
	t.Helper()
	for key := range strings.SplitSeq(field, ".") {
		object, _ := document.(map[string]any)
		document = object[key]
	}

	value, ok := document.(T)
	require.True(t, ok, "%s is %#v", field, document)
	return value
}
