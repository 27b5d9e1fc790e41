package kube

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

func TestMain(m *testing.M) {
	testenv.LoopbackUp()
	m.Run()
}

// The e2e tier runs the command on a real API server; this test has the answers of a large and changing cluster.
func TestCleanupReadsAllPagesAndContinuesAfterErrors(t *testing.T) {
	const node = `{"metadata": {"name": %q, "annotations": {"cnikit.io/tunnel": "vni=1", "other": "a"}}}`
	api := http.NewServeMux()
	api.HandleFunc("GET /", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, `{}`) })
	api.HandleFunc("GET /api/v1/nodes", func(w http.ResponseWriter, r *http.Request) {
		if r.FormValue("continue") == "" {
			fmt.Fprintf(w, `{"metadata": {"continue": "2"}, "items": [`+node+`,`+node+`]}`, "refused", "deleted")
			return
		}
		fmt.Fprintf(w, `{"items": [`+node+`]}`, "last")
	})
	api.HandleFunc("PATCH /api/v1/nodes/{name}/status", func(w http.ResponseWriter, r *http.Request) {
		codes := map[string]int{"refused": http.StatusForbidden, "deleted": http.StatusNotFound, "last": http.StatusOK}
		w.WriteHeader(codes[r.PathValue("name")])
	})
	server := httptest.NewServer(api)
	defer server.Close()
	kubeconfig := filepath.Join(t.TempDir(), "kubeconfig")
	require.NoError(t, os.WriteFile(kubeconfig, fmt.Appendf(nil, `current-context: c
contexts: [{name: c, context: {cluster: c}}]
clusters: [{name: c, cluster: {server: %q}}]`, server.URL), 0o600))

	var out strings.Builder
	c, err := newCleaner(&Cluster{Kubeconfig: kubeconfig}, &out)
	require.NoError(t, err)
	err = c.run(t.Context(), agents{"kube-system", "app=mynet"}, 0)
	require.Regexp(t, "1 of 3 nodes .* nodes/refused", err)
	require.Equal(t, `nodes/last: removed annotation cnikit.io/tunnel="vni=1"`+"\n", out.String())
}
