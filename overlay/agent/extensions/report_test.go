package extensions

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath/extension"
)

// A message that changes in its package would silently get its old advice back.
func TestAdviceMatchesTheMessages(t *testing.T) {
	files, err := filepath.Glob("../../../datapath/[ae]*/*.go")
	require.NoError(t, err)
	var source strings.Builder
	for _, file := range files {
		if !strings.HasSuffix(file, "_test.go") {
			text, err := os.ReadFile(file)
			require.NoError(t, err)
			source.Write(text)
		}
	}
	messages := strings.ReplaceAll(regexp.MustCompile(`" ?\+\n\s*"`).ReplaceAllString(source.String(), ""), "%d", "7")
	for _, name := range []string{sourceDirectory, "kube"} {
		for _, advice := range newAdviser(name) {
			assert.True(t, advice.forProgrammers.MatchString(messages), "%s", advice.forProgrammers)
		}
	}
}

func TestAdviceKeepsTheCause(t *testing.T) {
	err := newAdviser("kube").error(fmt.Errorf("%w: allow Link in the registration", fs.ErrPermission))
	assert.EqualError(t, err, "permission denied: set spec.link in its DatapathExtension")
	assert.ErrorIs(t, err, fs.ErrPermission)
}

func TestIdleExtensionOnANodeWithoutPods(t *testing.T) {
	s := extension.Status{
		Extensions:  []extension.Health{{Extension: extension.Extension{Name: "x"}, Idle: true}},
		Attachments: []extension.AttachmentStatus{{Name: "device"}},
	}
	idle, now, withPods := idleness{}, time.Now(), []extension.Kind{extension.Pod, extension.Device}
	assert.Len(t, idle.faults(s, withPods, now), 1)
	assert.Empty(t, idle.faults(s, withPods, now.Add(withoutPods)))
	assert.Len(t, idle.faults(s, withPods[1:], now.Add(withoutPods)), 1, "pods cannot get hooks")
	s.Attachments[0].Context.Kind = extension.Pod
	assert.Len(t, idle.faults(s, withPods, now.Add(withoutPods)), 1)
}

func TestTableMarksARefusedVersion(t *testing.T) {
	s := extension.Status{
		Extensions:  []extension.Health{{Extension: extension.Extension{Name: "x", Policy: extension.Always}, Serving: "13"}},
		Attachments: []extension.AttachmentStatus{{Extensions: []extension.Use{{Name: "x", State: extension.Attached}}}},
	}
	assert.Equal(t, []string{"x", "Always", "13", "up", "attached=1"}, extensionTable(s).Rows[0])
	s.Attachments[0].Extensions[0] = extension.Use{Name: "x", State: extension.Cached, Err: fs.ErrInvalid}
	assert.Equal(t, []string{"x", "Always", "13", "refused", "cached=1"}, extensionTable(s).Rows[0])
	s.Extensions[0].Err = extension.ErrUnavailable
	assert.Equal(t, "down", extensionTable(s).Rows[0][3])
}

func TestBandwidthConflict(t *testing.T) {
	x, chained := New(Options{}), []byte(`{"plugins": [{"type": "bridge"}, {"type": "bandwidth"}]}`)
	assert.NoError(t, x.bandwidthConflict(chained))
	x.lacksTCX.Store(true)
	assert.ErrorContains(t, x.bandwidthConflict(chained), "remove pod from -extension-points")
	assert.NoError(t, x.bandwidthConflict([]byte(`{"plugins": [{"type": "bridge", "name": "bandwidth"}]}`)))
	assert.NoError(t, x.bandwidthConflict(nil))
	x.points = "device"
	assert.NoError(t, x.bandwidthConflict(chained))
}

func TestOnlyARequiredExtensionWithoutAnAnswerStopsARollout(t *testing.T) {
	down := func(name string, policy extension.Policy) extension.Health {
		return extension.Health{Extension: extension.Extension{Name: name, Policy: policy}, Err: extension.ErrUnavailable}
	}
	found := awaitedExtensions(extension.Status{
		Extensions: []extension.Health{
			down("optional", extension.Eventually), down("cached", extension.Always), down("firewall", extension.Always),
		},
		Attachments: []extension.AttachmentStatus{{Extensions: []extension.Use{
			{Name: "cached", State: extension.Cached}, {Name: "firewall", State: extension.Omitted},
		}}},
	})
	assert.Len(t, found, 1)
	assert.Regexp(t, "firewall", found)
}
