package kube

import (
	"fmt"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"

	"github.com/cnikit/cnikit/internal/test/fakeapi"
)

// writeFixture is a server that answers all requests with one status, and the parts of a source that write to it.
type writeFixture struct {
	*Source
	api    *apiClient
	mirror *mirror
	status atomic.Int32
	got    chan string // path and body
}

func newWriteFixture(t *testing.T) *writeFixture {
	d := &writeFixture{got: make(chan string, 10)}
	d.status.Store(http.StatusOK)
	server := fakeapi.New(t)
	server.Intercept(func(r fakeapi.Request) *fakeapi.Reply {
		d.got <- r.Path + " " + r.Body
		return &fakeapi.Reply{Code: int(d.status.Load())}
	})
	var err error
	d.Source, err = New(server.Config(), Options{})
	require.NoError(t, err)
	d.mirror = newMirror(Options{})
	watcher, err := d.newWatcher(d.mirror)
	require.NoError(t, err)
	d.api = &apiClient{client: watcher.Client}
	return d
}

func TestOnlyADifferentConditionIsWritten(t *testing.T) {
	d := newWriteFixture(t)
	for _, tc := range []struct {
		has              corev1.ConditionStatus
		want             Condition
		sent, transition bool
	}{
		{"True", Condition{Node: "absent"}, false, false},
		{"True", Condition{Node: "a"}, true, true},
		{"False", Condition{Node: "a", Reason: "New"}, false, false},
		{"False", Condition{Node: "a", Unavailable: true, Reason: "Old"}, true, true},
		{"True", Condition{Node: "a", Unavailable: true, Reason: "Old"}, false, false},
		{"True", Condition{Node: "a", Unavailable: true, Reason: "New"}, true, false},
	} {
		n := apiNode("a", 1)
		n.Status.Conditions = []corev1.NodeCondition{{Type: corev1.NodeNetworkUnavailable, Status: tc.has, Reason: "Old"}}
		d.mirror.replaceNodes("1", n)
		d.SetCondition(tc.want)
		sent, err := d.writeCondition(t.Context(), d.api, d.mirror)
		require.NoError(t, err)
		require.Equal(t, tc.sent, sent, "%+v", tc)
		require.Equal(t, tc.transition, sent && strings.Contains(<-d.got, "lastTransitionTime"), "%+v", tc)
	}
}

func TestAnEventIsRepeatedUntilItExistsOrIsInvalid(t *testing.T) {
	d := newWriteFixture(t)
	write := func(status int32) (bool, error) {
		d.status.Store(status)
		return d.writeEvent(t.Context(), d.api, d.mirror)
	}
	for _, final := range []int32{http.StatusCreated, http.StatusConflict, http.StatusUnprocessableEntity} {
		d.Record(Event{Node: "a", Message: strings.Repeat("€", 1000)})
		_, err := write(http.StatusForbidden)
		require.ErrorContains(t, err, `the verb create on "events"`)
		_, err = write(final)
		require.NoError(t, err)
		first := <-d.got
		require.Equal(t, first, <-d.got)
		require.Contains(t, first, `"`+strings.Repeat("€", 341)+`"`)
		sent, _ := write(final)
		require.False(t, sent)
	}
}

func TestEventsAreLimited(t *testing.T) {
	var q eventQueue
	for i := range maxEvents + 1 {
		require.Equal(t, i < maxEvents, q.add(Event{Message: fmt.Sprint(i)}, created))
	}
	for i := range maxWaiting - maxEvents {
		require.True(t, q.add(Event{Reason: fmt.Sprint(i)}, created))
	}
	require.True(t, q.add(Event{}, created.Add(eventWindow+time.Second)))
	e, _ := q.first()
	require.Equal(t, "1", e.Message, "the oldest one is dropped")
	q.remove(e)
	require.Len(t, q.waiting, maxWaiting-1)
}
