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

// A Condition is a Node's NetworkUnavailable condition. While it is true, Kubernetes taints the Node and does not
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
	c.Message = clipMessage(c.Message)
	if old := s.condition.Swap(&c); old == nil || *old != c {
		wait.Notify(s.compareCondition)
	}
}

// writeCondition patches the condition if it differs.
func (s *Source) writeCondition(ctx context.Context, api *apiClient, m *mirror) (sent bool, _ error) {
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
	alreadyAvailable := has.status == want.status && !c.Unavailable // keep another controller's reason
	if !last.exists || has == want || alreadyAvailable {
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

	// A strategic merge patch leaves the kubelet's conditions unchanged.
	return s.sendPatch(ctx, api, &api.conditioned, change{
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
	maxMessage  = 1024 // bytes; the limit of the API server for Events
	eventWindow = 10 * time.Minute
	maxEvents   = 8 // per reason and eventWindow
	maxWaiting  = 32
)

// Record makes [Source.Run] create an Event in the namespace default, which needs the verb create on events there.
// It returns at once, and may be called at any time.
//
// Record accepts eight Events per reason in ten minutes and drops the rest. Run sends one per second.
// During an outage the newest 32 stay queued, and keep their original timestamps.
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

// add queues an Event, or reports false if its reason has reached the rate limit.
func (q *eventQueue) add(e Event, now time.Time) bool {
	q.mu.Lock()
	defer q.mu.Unlock()

	q.accepted = slices.DeleteFunc(q.accepted, func(o timedEvent) bool { return now.Sub(o.at) >= eventWindow })
	sameReason := 0
	for _, o := range q.accepted {
		if o.Reason == e.Reason {
			sameReason++
		}
		if !now.After(o.at) { // the timestamp goes into the Event's name, so it must be unique
			now = o.at.Add(time.Nanosecond)
		}
	}
	if sameReason == maxEvents {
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
func (s *Source) writeEvent(ctx context.Context, api *apiClient, m *mirror) (sent bool, _ error) {
	e, waits := s.events.first()
	if !waits {
		return false, nil
	}

	n, _, _ := m.get(e.Node)
	body, err := json.Marshal(e.object(cmp.Or(n.UID, e.Node))) // the kubelet uses the name, too
	if err == nil {
		err = api.client().Post().Namespace(metav1.NamespaceDefault).Resource("events").
			SetHeader("Content-Type", runtime.ContentTypeJSON).
			Body(body).Timeout(writeTimeout).MaxRetries(0).Do(ctx).Error()
	}

	switch {
	case err == nil || apierrors.IsAlreadyExists(err):
	case apierrors.IsInvalid(err) || apierrors.IsBadRequest(err):
		s.opts.Log.Warn("the API server rejected an Event; dropping it", "reason", e.Reason, "error", err)
	default:
		return true, api.explainError("record an Event of", e.Node, err,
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
		Type:           kind, Reason: e.Reason, Message: clipMessage(e.Message),
		FirstTimestamp: metav1.NewTime(e.at), LastTimestamp: metav1.NewTime(e.at), Count: 1,
	}
}

// clipMessage cuts text to valid UTF-8 of at most maxMessage bytes, so that the API server stores it unchanged.
func clipMessage(text string) string {
	return strings.ToValidUTF8(text[:min(len(text), maxMessage)], "")
}
