package extensions

import (
	"errors"
	"fmt"
	"io/fs"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"

	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/internal/advice"
	"github.com/cnikit/cnikit/internal/codes"
)

func TestAdviceForOperatorsKeepsTheCause(t *testing.T) {
	err := newAdviser(Options{Source: "kube"}).rewriteHints(errors.Join(
		fmt.Errorf("%w: %w", fs.ErrPermission, advice.AllowLink), advice.Takeover(7), advice.Takeover(8),
	))
	assert.EqualError(t, err, "permission denied: set spec.link in its DatapathExtension\n"+
		"detach the program 7 with the tool that attached it, "+omitPlace+"\n"+
		"detach the program 8 with the tool that attached it, "+omitPlace)
	assert.ErrorIs(t, err, fs.ErrPermission)
}

func TestEachFailureIsOneFinding(t *testing.T) {
	place := extension.AttachmentStatus{
		Name: "device", State: extension.Waiting, Err: fs.ErrInvalid,
		Extensions: []extension.Use{{Name: "a", Err: extension.ErrUnavailable}, {Name: "b", Err: advice.AllowLink}},
	}
	found := New(Options{}).loadFailures(extension.Status{Attachments: []extension.AttachmentStatus{place, place}})
	var got [][2]string
	for _, f := range found {
		got = append(got, [2]string{f.Code, f.Subject})
	}
	assert.Equal(t, [][2]string{
		{codes.ExtensionDown, "a"}, {codes.ExtensionRefused, "b"}, {codes.EntrypointsNotAttached, "device"},
	}, got)
}

func TestIdleExtensionOnANodeWithoutPods(t *testing.T) {
	s := extension.Status{
		Extensions:  []extension.Health{{Extension: extension.Extension{Name: "x"}, Idle: true}},
		Attachments: []extension.AttachmentStatus{{Name: "device"}},
	}
	idle, now, withPods := idleness{}, time.Now(), []extension.Kind{extension.Pod, extension.Device}
	assert.Len(t, idle.findings(s, withPods, now), 1)
	assert.Empty(t, idle.findings(s, withPods, now.Add(withoutPods)))
	assert.Len(t, idle.findings(s, withPods[1:], now.Add(withoutPods)), 1, "pods cannot get hooks")
	s.Attachments[0].Context.Kind = extension.Pod
	assert.Len(t, idle.findings(s, withPods, now.Add(withoutPods)), 1)
}

func TestOptionalExtensionWithoutHooks(t *testing.T) {
	findings := func(kind extension.Kind, state extension.UseState) int {
		return len(idleness{}.findings(extension.Status{
			Extensions: []extension.Health{{Extension: extension.Extension{Name: "x", Policy: extension.Eventually}}},
			Attachments: []extension.AttachmentStatus{
				{Extensions: []extension.Use{{Name: "x", State: extension.Unused}, {Name: "y", State: extension.Attached}}},
				{Context: extension.Context{Kind: kind}, Extensions: []extension.Use{{Name: "x", State: state}}},
			},
		}, []extension.Kind{extension.Pod, extension.Device}, time.Now()))
	}

	assert.Equal(t, 1, findings(extension.Pod, extension.Unused))
	assert.Zero(t, findings(extension.Pod, extension.Attached))
	assert.Zero(t, findings(extension.Pod, extension.Omitted), "its failure is the finding")
	assert.Zero(t, findings(extension.Device, extension.Unused), "it may wait for the first pod")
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
	x, chained := New(Options{Source: sourceDirectory}), []byte(`{"plugins": [{"type": "bridge"}, {"type": "bandwidth"}]}`)
	assert.Empty(t, x.bandwidthConflict(chained))
	x.lacksTCX.Store(true)
	assert.Equal(t, codes.BandwidthPluginConflict, x.bandwidthConflict(chained)[0].Code)
	assert.Empty(t, x.bandwidthConflict([]byte(`{"plugins": [{"type": "bridge", "name": "bandwidth"}]}`)))
	assert.Empty(t, x.bandwidthConflict(nil))
	x.points = "device"
	assert.Empty(t, x.bandwidthConflict(chained))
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
