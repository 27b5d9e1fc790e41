package kube

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/types"

	"github.com/cnikit/cnikit/internal/wait"
)

// A Condition is the condition NetworkUnavailable of a Node. While it is true, Kubernetes taints the Node and does not
// schedule pods there; running pods stay.
type Condition struct {
	Node        string
	Unavailable bool
	Reason      string // one word in camel case
	Message     string
}

// SetCondition makes [Source.Run] keep the condition of a Node equal to c, in the way of [Source.Advertise] and with
// the same permission. If the condition is false as wanted, it keeps the reason that another controller has given.
func (s *Source) SetCondition(c Condition) {
	c.Message = clip(c.Message)
	if old := s.condition.Swap(&c); old == nil || *old != c {
		wait.Notify(s.compareCondition)
	}
}

// writeCondition patches the condition if it differs.
func (s *Source) writeCondition(ctx context.Context, api *nodes, m *mirror) (sent bool, _ error) {
	c := s.condition.Load()
	if c == nil {
		return false, nil
	}
	want := condition{corev1.ConditionFalse, c.Reason, c.Message}
	if c.Unavailable {
		want.status = corev1.ConditionTrue
	}
	_, last, _ := m.get(c.Node)
	has := last.condition
	if !last.exists || has == want || has.status == want.status && !c.Unavailable {
		api.conditioned = lastPatch{}
		return false, nil
	}
	fields := object{
		"type": corev1.NodeNetworkUnavailable, "status": want.status, "reason": want.reason, "message": want.message,
		"lastHeartbeatTime": metav1.Now(),
	}
	if has.status != want.status {
		fields["lastTransitionTime"] = metav1.Now()
	}
	// The strategic patch leaves the conditions of the kubelet unchanged.
	return s.send(ctx, api, &api.conditioned, change{
		verb: "set the condition of", node: c.Node, version: last.version, field: "status.conditions",
		kind: types.StrategicMergePatchType, patch: object{"status": object{"conditions": []object{fields}}},
		values: fmt.Sprint(want), wake: s.compareCondition,
	})
}

// An Event is a Kubernetes Event of a Node, which "kubectl describe node" shows.
type Event struct {
	Node    string
	Warning bool   // false: of type Normal
	Reason  string // one word in camel case
	Message string // cut to 1024 bytes
}

const (
	maxMessage  = 1024             // bytes; the limit of the API server for Events
	eventWindow = 10 * time.Minute // of maxEvents
	maxEvents   = 8                // of one reason in a window
	maxWaiting  = 32
)

// Record makes [Source.Run] create an Event in the namespace default, which needs the verb create on events there.
// It returns at once, and may be called at any time.
//
// Record accepts eight Events of a reason in ten minutes and drops further ones. Run sends one a second.
// During an outage the newest 32 wait, and keep the time of their call.
func (s *Source) Record(e Event) {
	if s.events.add(e, time.Now()) {
		wait.Notify(s.events.filled)
	}
}

// eventQueue has the unsent Events.
type eventQueue struct {
	filled chan struct{} // of capacity 1

	mu       sync.Mutex
	waiting  []timedEvent
	accepted []timedEvent // within the window
}

type timedEvent struct {
	Event
	at time.Time
}

func (q *eventQueue) add(e Event, now time.Time) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.accepted = slices.DeleteFunc(q.accepted, func(o timedEvent) bool { return now.Sub(o.at) >= eventWindow })
	alike := 0
	for _, o := range q.accepted {
		if o.Reason == e.Reason {
			alike++
		}
		if !now.After(o.at) { // the time is the name
			now = o.at.Add(time.Nanosecond)
		}
	}
	if alike == maxEvents {
		return false
	}
	q.accepted = append(q.accepted, timedEvent{e, now})
	q.waiting = append(q.waiting[max(len(q.waiting)+1-maxWaiting, 0):], timedEvent{e, now})
	return true
}

func (q *eventQueue) first() (timedEvent, bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.waiting) == 0 {
		return timedEvent{}, false
	}
	return q.waiting[0], true
}

func (q *eventQueue) remove(e timedEvent) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.waiting = slices.DeleteFunc(q.waiting, func(o timedEvent) bool { return o.at.Equal(e.at) })
	wait.Notify(q.filled)
}

// writeEvent creates the oldest Event. Its name is fixed, so that a repeated request does not create it twice.
func (s *Source) writeEvent(ctx context.Context, api *nodes, m *mirror) (sent bool, _ error) {
	e, waits := s.events.first()
	if !waits {
		return false, nil
	}
	n, _, _ := m.get(e.Node)
	body, err := json.Marshal(e.object(cmp.Or(n.UID, e.Node))) // the kubelet uses the name, too
	if err == nil {
		err = api.client().Post().Namespace(metav1.NamespaceDefault).Resource("events").SetHeader("Content-Type",
			runtime.ContentTypeJSON).
			Body(body).Timeout(writeTimeout).MaxRetries(0).Do(ctx).Error()
	}
	switch {
	case err == nil || apierrors.IsAlreadyExists(err):
	case apierrors.IsInvalid(err) || apierrors.IsBadRequest(err):
		s.opts.Log.Warn("an Event is refused and dropped", "reason", e.Reason, "error", err)
	default:
		return true, api.refusal("record an Event of", e.Node, err,
			`a Role with the verb create on "events" in the namespace default`)
	}
	s.events.remove(e)
	return true, nil
}

func (e timedEvent) object(uid string) corev1.Event {
	kind := corev1.EventTypeNormal
	if e.Warning {
		kind = corev1.EventTypeWarning
	}
	host, _, _ := strings.Cut(e.Node, ".") // the whole name may leave no room for the time
	return corev1.Event{
		ObjectMeta:     metav1.ObjectMeta{Name: fmt.Sprintf("%s.%x", host, e.at.UnixNano())},
		InvolvedObject: corev1.ObjectReference{APIVersion: "v1", Kind: "Node", Name: e.Node, UID: types.UID(uid)},
		Source:         corev1.EventSource{Component: filepath.Base(os.Args[0]), Host: e.Node},
		Type:           kind, Reason: e.Reason, Message: clip(e.Message),
		FirstTimestamp: metav1.NewTime(e.at), LastTimestamp: metav1.NewTime(e.at), Count: 1,
	}
}

// clip returns a text that the API server stores unchanged.
func clip(text string) string { return strings.ToValidUTF8(text[:min(len(text), maxMessage)], "") }
