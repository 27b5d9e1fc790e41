package remote_test

import (
	"context"
	"os"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/remote/server"
)

const wantsAnnotations = `"agent":{"annotations":["example.com/quota","example.com/tier"]}`

func passing(annotations string) string {
	return `"runtimeConfig":{"io.kubernetes.cri.pod-annotations":` + annotations + `}`
}

func TestNoticesTellUnknownAnnotationsFromNone(t *testing.T) {
	t.Parallel()
	annotated := passing(`{"example.com/quota":"7","secret":"password"}`)
	for name, k := range map[string]struct {
		members []string
		want    map[string]string
	}{
		"some": {
			[]string{wantsAnnotations, annotated}, map[string]string{"example.com/quota": "7", "example.com/tier": ""},
		},
		"none": {
			[]string{wantsAnnotations, passing(`{}`)}, map[string]string{"example.com/quota": "", "example.com/tier": ""},
		},
		"not passed":     {[]string{wantsAnnotations}, map[string]string{}},
		"passed as null": {[]string{wantsAnnotations, passing(`null`)}, map[string]string{}},
		"not named":      {[]string{annotated}, nil},
	} {
		t.Run(name, func(t *testing.T) {
			got := make(chan map[string]string, 1)
			note := func(_ context.Context, a server.Attachment) error { got <- a.Annotations; return nil }
			c, notices := newClient(t), &server.Notices{Dir: t.TempDir(), Added: note, Removed: note}
			start(t, c, server.Server{Notices: notices})

			require.NoError(t, call(t, c.Notices(), add, "a", append(k.members, withResult)...))
			assert.Equal(t, k.want, <-got)
			record, err := os.ReadFile(files(notices.Dir)[0])
			require.NoError(t, err)
			assert.NotContains(t, string(record), "password")

			require.NoError(t, notices.Restore(t.Context(), nil))
			assert.Equal(t, k.want, <-got, "in the replay")
			require.NoError(t, call(t, c.Notices(), del, "a"))
			assert.Equal(t, k.want, <-got, "for Removed")
		})
	}
}

func TestGatedPluginRecordsAnnotationsWithoutTheAgent(t *testing.T) {
	t.Parallel()
	r := newGateRig(t)
	r.shut()

	inv := invocation(add, "a", withResult, passing(`{"a":"1","b":"2"}`), `"agent":{"gate":true,"annotations":["a"]}`)
	inv.Args = podArgs
	_, err := r.client.GatedNotices(nil).Handle(t.Context(), inv)
	require.NoError(t, err)

	want := podA()
	want.Annotations = map[string]string{"a": "1"}
	r.requireRecords(want)
}

func TestAnnotationsMustBeAList(t *testing.T) {
	t.Parallel()
	err := call(t, newClient(t).Notices(), add, "a", withResult, `"agent":{"annotations":"a"}`)
	requireCode(t, err, 7, "is not a list of keys")
}
