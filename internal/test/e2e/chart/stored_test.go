package chart

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// withStoredValues returns a copy of the chart with the values that Helm has stored for a release of a commit; see
// testdata/README.md. That is how "helm upgrade --reuse-values" renders it.
func (s tools) withStoredValues(commit string) tools {
	chart := s.TempDir()
	require.NoError(s, os.CopyFS(chart, os.DirFS(s.chart)))
	s.copy("testdata/values-"+commit+".json", filepath.Join(chart, "values.yaml"))

	s.chart = chart
	return s
}

// storedChart returns a chart that leaves the same values and manifest in Helm's storage as the one of 4992cb1f42.
func (s tools) storedChart() string {
	chart := s.TempDir()
	require.NoError(s, os.Mkdir(filepath.Join(chart, "templates"), 0o700))

	s.copy(filepath.Join(s.chart, "Chart.yaml"), filepath.Join(chart, "Chart.yaml"))
	s.copy("testdata/values-4992cb1f42.json", filepath.Join(chart, "values.yaml"))
	s.copy("testdata/manifest-4992cb1f42.yaml", filepath.Join(chart, "templates", "manifest.yaml"))
	return chart
}

func (s tools) copy(from, to string) {
	content, err := os.ReadFile(from)
	require.NoError(s, err)
	require.NoError(s, os.WriteFile(to, content, 0o600))
}

// Stored values lack those that later charts have added.
func TestStoredValuesKeepTheirMeaning(t *testing.T) {
	t.Parallel()
	const shared = "-source=kube -network-policy -network-policy-own-node -network-policy-cluster " +
		"-bin-dir=/opt/cni/bin -conflist-template=/etc/cnikit/conflist.template "

	for commit, want := range map[string]string{
		"4992cb1f42": "-accept-forward=false -flowtable -plugin=bridge -keep-plugin -network-policy-publish=false",
		"891295216a": "-accept-forward=false -plugin=auto -keep-plugin -network-policy-publish=false",
		"11ec3462ba": "-accept-forward -plugin=auto -keep-plugin -network-policy-publish",
		"7395ffa00e": "-accept-forward -plugin=auto -keep-plugin -network-policy-publish",
	} {
		t.Run(commit, func(t *testing.T) {
			t.Parallel()
			s := newTools(t).withStoredValues(commit)

			// Helm drops a value that the user has set to null, so it is absent too.
			for _, values := range []string{"", "keepPlugin=null"} {
				require.Equal(t, shared+want, strings.Join(s.pod(values).Containers[0].Args, " "), values)
			}
		})
	}
}
