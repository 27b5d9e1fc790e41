package agent

import (
	"encoding/json"
	"flag"
	"net/http"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent/internal/doctor"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
	"github.com/cnikit/cnikit/overlay/agent/internal/web"
	"github.com/cnikit/cnikit/reconcile"
)

// scripted is a feature that reports a finding with the level in the file -level-file. Its page /levels has the labels
// of the metric.
func scripted() Feature {
	var path string
	findings := func() reconcile.Findings {
		level, _ := os.ReadFile(path)
		if len(level) == 0 {
			return nil
		}
		return reconcile.Findings{{Level: reconcile.Level(level), Code: "acme", Message: "is " + string(level)}}
	}
	return Feature{
		Name:  "scripted",
		Flags: func(f *flag.FlagSet) { f.StringVar(&path, "level-file", "", "") },
		Start: func(n *Node) (Hooks, error) {
			if path == "" {
				return Hooks{}, nil
			}
			page := func(w http.ResponseWriter, _ *http.Request) {
				var series []string
				for _, m := range n.Metrics() {
					if m.Name == "cnikit_agent_findings_by_level" {
						m.Read(func(_ float64, labels ...string) { series = append(series, strings.Join(labels, " ")) })
					}
				}
				_ = json.NewEncoder(w).Encode(series)
			}
			return Hooks{
				Findings: findings, Files: map[string]func(){path: n.Refresh},
				Pages: map[string]http.Handler{"GET /levels": http.HandlerFunc(page)},
			}, nil
		},
	}
}

// complaining is a backend with a finding of each level.
type complaining struct{ plain }

func (complaining) Describe() overlay.Description {
	return overlay.Description{Findings: func() (found reconcile.Findings) {
		for _, level := range []reconcile.Level{reconcile.Blocker, reconcile.Warning, reconcile.Advisory, reconcile.Note} {
			found = append(found, reconcile.Finding{Level: level, Code: "acme-" + level.String(), Message: level.String()})
		}
		return found
	}}
}

func TestEveryOutputNamesTheSameLevel(t *testing.T) {
	t.Parallel()
	n := newTestNode(t)
	n.Run("sysctl net/ipv4/conf/eth0/forwarding=1")
	levelFile, socket := t.TempDir()+"/level", n.dir+"/status.sock"
	log, err := os.Create(t.TempDir() + "/log")
	require.NoError(t, err)
	defer log.Close()

	cmd := n.command(t, "run", "-level-file", levelFile)
	cmd.Stderr = log
	n.machine.Launch(t, cmd)
	n.await(t, func(r status.Report) bool { return r.Ready })
	require.Eventually(t, func() bool {
		_, err := status.Ask(t.Context(), socket)
		return err == nil
	}, rig.Patience, 10*time.Millisecond)

	for _, c := range []struct{ given, level, verdict string }{
		{"blocker", "blocker", "fail"},
		{"advisory", "advisory", "note"},
		{"note", "note", "note"},
		{"not-ready", "warning", "fail"}, // a feature must not get pods evicted
	} {
		message := "is " + c.given
		require.NoError(t, os.WriteFile(levelFile, []byte(c.given), 0o600))
		stored := n.await(t, func(r status.Report) bool { return slices.Contains(r.All().Strings(), message) })
		assert.True(t, stored.Ready)
		assert.Equal(t, c.level != "note", slices.Contains(stored.Findings.Strings(), message),
			"an older kubectl plugin would take a note there for a fault")

		var printed strings.Builder
		overview, err := status.Ask(t.Context(), socket)
		require.NoError(t, err)
		require.NoError(t, overview.Print(&printed))
		assert.Contains(t, printed.String(), "\n"+c.level+": "+message+" [acme]\n")

		logged, _ := os.ReadFile(log.Name())
		assert.Contains(t, string(logged), `reason="`+message+`" code=acme finding=`+c.level)

		var series []string
		require.NoError(t, status.Get(t.Context(), socket, "/levels", &series))
		assert.Contains(t, series, c.level+" acme")

		probe, err := (&http.Client{Transport: web.UnixTransport(socket)}).Get("http://agent/readyz/strict")
		require.NoError(t, err)
		probe.Body.Close()
		assert.Equal(t, c.level != "blocker", probe.StatusCode == http.StatusOK, c.given)

		var checked doctor.Report
		out, _ := n.command(t, "check", "-json").Output() // faults are an exit code
		require.NoError(t, json.Unmarshal(out, &checked))
		results := slices.DeleteFunc(checked.Results, func(r doctor.Result) bool { return r.Code != "acme" })
		require.Len(t, results, 1)
		assert.EqualValues(t, c.verdict, results[0].Verdict)
		assert.Equal(t, c.level, results[0].FindingLevel)
	}
}

func TestABackendReportsEveryLevel(t *testing.T) {
	t.Parallel()
	n := newTestNode(t)
	assert.Subset(t, n.check(t, "fail", "-backend=complaining"), []string{"acme-blocker", "acme-warning"})
	assert.Subset(t, n.check(t, "note", "-backend=complaining"), []string{"acme-advisory", "acme-note"})

	n.start(t, "-backend=complaining")
	r := n.await(t, func(r status.Report) bool { return r.Ready })
	assert.Equal(t, []string{"blocker"}, r.Blockers)
	assert.Equal(t, []string{"warning", "advisory"}, r.Warnings)
	assert.Equal(t, []string{"advisory"}, r.Advisories)
	assert.Equal(t, []string{"note"}, r.Notes)
}

func TestAFeatureCanWatchTheTopologyFile(t *testing.T) {
	t.Parallel()
	n := newTestNode(t)
	n.start(t, "-level-file", n.topology)
	n.await(t, func(r status.Report) bool { return r.Ready })

	// The nodes stay the same, so only the feature's callback can cause a refresh.
	content, err := os.ReadFile(n.topology)
	require.NoError(t, err)
	for range 3 {
		content = append(content, ' ')
		require.NoError(t, install.WriteFile(n.topology, install.File{Content: content}))
		n.await(t, func(r status.Report) bool { return slices.Contains(r.Warnings, "is "+string(content)) })
	}
}
