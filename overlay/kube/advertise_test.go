package kube

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"

	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay"
)

type values = map[string]string

// withData returns the Node a with these data.
func withData(data values) *corev1.Node {
	n := apiNode("a", 1)
	n.Annotations = values{"other.example/key": "foreign"}
	for key, value := range data {
		n.Annotations[DataAnnotationPrefix+key] = value
	}
	return n
}

func TestDataComeFromAnnotations(t *testing.T) {
	t.Parallel()
	for name, b := range kinds() {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			want := overlayNode("a", 1)
			want.Data = values{"publicKey": "old", "endpoint": "x"}
			a := newAPIServer(t, b, withData(want.Data))
			r := start(t, a.config(), Options{})
			r.requireReplace(want)
			for _, data := range []values{{"publicKey": "new", "endpoint": "x"}, {"endpoint": "x"}, {"b": ""}, nil} {
				a.Put(heartbeat(withData(want.Data), 1), withData(data))
				want.Data = data
				r.requireUpsert(want)
			}
		})
	}
}

func TestUnchangedDataAreNotCopied(t *testing.T) {
	r, n := &reader{keys: keysOf(Options{})}, withData(values{"a": "1", "b": "2"})
	old := r.read(n, overlay.Node{})
	require.Zero(t, testing.AllocsPerRun(10, func() { r.read(n, old) }))
}

func TestOnlyDifferentDataAreAdvertised(t *testing.T) {
	d := newWriteFixture(t)
	for _, tc := range []struct {
		has, want  values
		patch, err string
	}{
		{values{"a": "1"}, nil, "", ""},
		{values{"a": "1"}, values{"a": "1"}, "", ""},
		{nil, values{"a": ""}, `{"data.cnikit.io/a":""}`, ""},
		{values{"a": "1"}, values{}, `{"data.cnikit.io/a":null}`, ""},
		{
			values{"a": "1", "b": "2", "c": "3"}, values{"a": "1", "b": "new"},
			`{"data.cnikit.io/b":"new","data.cnikit.io/c":null}`, "",
		},
		{nil, values{"a": "1", "b/c": "2"}, `{"data.cnikit.io/a":"1"}`, `Node "a": data "b/c": is not a valid key`},
		{values{"a": "1"}, values{"a": "1", "b": strings.Repeat("x", 1025)}, "", `data "b": its value has 1025 bytes`},
	} {
		d.mirror.replaceNodes("1", withData(tc.has))
		d.Advertise(Advertisement{Node: "a", Data: tc.want})
		clear(tc.want) // the caller may reuse its map
		sent, err := d.writeAnnotations(t.Context(), d.api, d.mirror)
		if tc.err == "" {
			require.NoError(t, err)
		} else {
			require.ErrorContains(t, err, tc.err)
		}
		require.Equal(t, tc.patch != "", sent)
		if sent {
			require.Equal(t, `/api/v1/nodes/a/status {"metadata":{"annotations":`+tc.patch+`}}`, <-d.got)
		}
	}
}

func TestAnErrorWithoutARequestIsReportedOnceAndNotRepeated(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		invalid := errors.New("invalid")
		results, reports := make(chan error, 1), make(chan error, 10)
		w := writer{
			wake:    make(chan struct{}, 1),
			write:   func(context.Context, *apiClient, *mirror) (bool, error) { return false, <-results },
			onError: func(err error) { reports <- err },
		}
		go w.run(t.Context(), slog.New(slog.DiscardHandler), nil, nil)
		for _, result := range []error{invalid, invalid, nil} {
			results <- result
			time.Sleep(time.Hour)
			require.Len(t, results, 1, "it waits for a change")
			wait.Notify(w.wake)
			synctest.Wait()
		}
		require.Equal(t, []error{invalid, nil}, []error{<-reports, <-reports})
		require.Empty(t, reports)
	})
}
