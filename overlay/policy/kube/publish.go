package kube

import (
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/rest"

	"github.com/cnikit/cnikit/internal/kubewatch"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay/policy"
)

// The condition's message lists the pod's IPs. If the sandbox was replaced, they are followed by the old IPs that the
// status still lists: "10.244.1.7 fd00::7 instead of 10.244.1.5 fd00::5". The kubelet's next status update thus makes
// the condition obsolete without another write. Unlike an annotation, a condition cannot be set by a Pod's author.
const insteadOf = " instead of "

const (
	writeTimeout = 10 * time.Second
	firstRetry   = time.Second
	lastRetry    = 30 * time.Second
)

// An entry is a pod as the source stores it. Its Addresses are those from the Pod's status.
type entry struct {
	policy.Pod
	condition    corev1.PodConditionType // the condition that holds the published IPs
	objectUID    types.UID               // differs from UID for a static pod
	version      uint64                  // the resourceVersion
	published    *publication            // nil unless the condition is in effect
	sandboxEnded bool                    // the sandbox that had the IPs is gone
}

// A publication holds the pod IPs that a [Publisher] has written to the Pod's condition, and the time of that write.
type publication struct {
	addresses []netip.Addr
	since     time.Time
}

func entryKey(e *entry) key { return podKey(e.Pod) }

// entryOf is like [ConvertPod], but also reads the IPs that a Publisher has written.
func (s *Source) entryOf(p *corev1.Pod) (*entry, bool) {
	pod, wanted := ConvertPod(p)
	e := &entry{Pod: pod, condition: s.condition, objectUID: p.UID, version: kubewatch.Version(p.ResourceVersion)}

	for _, c := range p.Status.Conditions {
		if c.Type == corev1.PodReadyToStartContainers && c.Status == corev1.ConditionFalse {
			e.sandboxEnded = true
		}
		if c.Type != e.condition || c.Status != corev1.ConditionTrue {
			continue
		}

		text, outdated, _ := strings.Cut(c.Message, insteadOf)
		if len(pod.Addresses) > 0 && formatAddresses(pod.Addresses) != outdated {
			continue // the kubelet has reported IPs since
		}
		if addresses := parseAddresses(text); addresses != nil {
			e.published = &publication{addresses, c.LastTransitionTime.Time}
		}
	}

	return e, wanted
}

func formatAddresses(addresses []netip.Addr) string { return strings.Trim(fmt.Sprint(addresses), "[]") }

// parseAddresses returns nil unless the text consists of one or two IPs, as status.podIPs does.
func parseAddresses(text string) (addresses []netip.Addr) {
	for word := range strings.FieldsSeq(text) {
		a, err := netip.ParseAddr(word)
		if err != nil || len(addresses) == 2 {
			return nil
		}
		addresses = append(addresses, a)
	}
	return addresses
}

// A Publisher writes the IPs of starting pods to the Pod condition cnikit.io/Addresses; see
// [Options.AnnotationPrefix]. The kubelet reports them only after the postStart hooks, so a hook that waits for an
// isolated pod on another node would otherwise wait forever.
//
// It writes once for each sandbox, and only if a policy may select the pod as a peer. It withdraws addresses whose
// sandbox has ended before the kubelet's report. It needs the verb patch on pods/status, and a running [Source] that
// has it in [Options.Publisher]. Its methods are safe for concurrent use.
type Publisher struct {
	source  *Source
	changed chan struct{} // of capacity 1

	mu          sync.Mutex
	attachments []policy.Attachment // the latest is last
	pods        map[key]*entry      // of this node
	needed      map[string]bool     // the namespaces whose pods a policy may select as peers
}

// NewPublisher returns a publisher that writes to the API server of cfg. It does no I/O.
func NewPublisher(cfg *rest.Config) (*Publisher, error) {
	source, err := New(cfg, Options{})
	if err != nil {
		return nil, err
	}

	if c := source.config; c.QPS == 0 { // client-go's default would take 20 seconds for a full node
		c.QPS, c.Burst = 50, 100 // the kubelet's rate
	}
	return &Publisher{source: source, changed: make(chan struct{}, 1)}, nil
}

// Attach records the addresses of a pod, and does not wait for the write. After a restart, attach the running
// pods before Run.
func (p *Publisher) Attach(a policy.Attachment) {
	a.Addresses = slices.Clone(a.Addresses)
	p.change(func() {
		p.remove(a.ID)
		p.attachments = append(p.attachments, a)
	})
}

// Detach undoes Attach. An unknown ID has no effect.
func (p *Publisher) Detach(id string) { p.change(func() { p.remove(id) }) }

func (p *Publisher) remove(id string) {
	p.attachments = slices.DeleteFunc(p.attachments, func(a policy.Attachment) bool { return a.ID == id })
}

func (p *Publisher) change(do func()) {
	p.mu.Lock()
	defer p.mu.Unlock()
	do()
	wait.Notify(p.changed)
}

// A write is an update of a Pod's condition. It is comparable.
type write struct {
	pod     *entry // the state that needs the write
	message string // empty withdraws the addresses
}

// dueWrites returns the writes that bring the conditions of the local Pods up to date.
func (p *Publisher) dueWrites() (writes []write) {
	p.mu.Lock()
	defer p.mu.Unlock()

	attached := make(map[key][]*policy.Attachment, len(p.attachments))
	for i, a := range p.attachments {
		pod := key{a.Namespace, a.Name}
		attached[pod] = append(attached[pod], &p.attachments[i])
	}

	for _, e := range p.pods {
		addresses := unreportedIPs(e, attached[entryKey(e)])
		switch {
		case e.published != nil && slices.Equal(e.published.addresses, addresses):
		case addresses != nil && (p.needed[anyNamespace] || p.needed[e.Namespace]):
			message := formatAddresses(addresses)
			if len(e.Addresses) > 0 {
				message += insteadOf + formatAddresses(e.Addresses)
			}
			writes = append(writes, write{e, message})
		case e.published != nil:
			writes = append(writes, write{pod: e})
		}
	}
	return writes
}

// unreportedIPs returns the first IP of each family from the latest of the attachments with the pod's name. It returns
// nil if the status already lists one of the pod's attached IPs for a running sandbox.
func unreportedIPs(e *entry, attachments []*policy.Attachment) (addresses []netip.Addr) {
	for _, a := range attachments {
		otherUID := a.UID != "" && e.UID != "" && a.UID != e.UID
		if otherUID {
			continue
		}

		addresses = nil
		for _, address := range a.Addresses {
			if !e.sandboxEnded && slices.Contains(e.Addresses, address) {
				return nil
			}
			if !slices.ContainsFunc(addresses, func(b netip.Addr) bool { return b.Is4() == address.Is4() }) {
				addresses = append(addresses, address)
			}
		}
	}
	return addresses
}

// Run writes until ctx ends, and then returns nil. After a failure it retries, at first after a second and later after
// 30 to 60 seconds, but not before a Retry-After has passed. Without the permission, it tries each Pod once, and
// retries only one of them at those intervals. It calls onError, unless that is nil, with each failure, and with nil
// when all is written again. It returns an error only if the configuration cannot be used.
func (p *Publisher) Run(ctx context.Context, onError func(error)) error {
	watcher, err := newWatcher(p.source, podResource(), p.source.entryOf) // only for its client, which rereads the CA
	if err != nil {
		return fmt.Errorf("publish the addresses of pods: %w", err)
	}

	w := &writer{client: watcher.Client}
	var retry <-chan time.Time
	for failed := false; ; {
		select {
		case <-ctx.Done():
			return nil
		case <-p.changed:
		case <-retry:
		}

		next, err := w.sendWrites(ctx, p.dueWrites())
		retry = nil
		if err != nil {
			retry = time.After(time.Until(next))
		}

		if onError != nil && ctx.Err() == nil && (failed || err != nil) {
			onError(err)
		}
		failed = err != nil
		watcher.AwaitServer(ctx, err) // so that the pauses do not grow during an outage
	}
}

// A writer sends writes. Each Pod has its own back-off, so that a refused one does not delay the others.
type writer struct {
	client    func() *rest.RESTClient
	attempts  map[types.UID]attempt
	notBefore time.Time // from Retry-After; delays all requests

	// forbidden is the last retry that was forbidden again, unless a write has succeeded since. The permission is
	// probably missing, so the retries of all forbidden writes share its back-off.
	forbidden attempt
}

// An attempt is the outcome of the last write for one Pod, with its back-off.
type attempt struct {
	write write
	err   error
	pause time.Duration
	next  time.Time // after an error
}

// sendWrites sends the writes that are not backing off. If any still have to be retried, it returns the time of the
// earliest retry, and the error of the Pod with the lowest UID, so that lasting failures don't take turns.
func (w *writer) sendWrites(ctx context.Context, writes []write) (next time.Time, err error) {
	attempts := map[types.UID]attempt{}
	var failed []types.UID
	for _, due := range writes {
		if !wait.Sleep(ctx, time.Until(w.notBefore)) {
			break
		}

		a := w.attempts[due.pod.objectUID]
		underway := a.err == nil && a.write == due // already written, but the watch has not shown the result yet
		if !underway && !time.Now().Before(w.backOff(a).next) {
			a = w.tryWrite(ctx, due, a)
		}

		attempts[due.pod.objectUID] = a
		if a.err != nil {
			failed = append(failed, due.pod.objectUID)
		}
	}

	w.attempts = attempts
	if failed == nil {
		return time.Time{}, nil
	}

	for _, uid := range failed {
		if retry := w.backOff(attempts[uid]).next; next.IsZero() || retry.Before(next) {
			next = retry
		}
	}
	return next, attempts[slices.Min(failed)].err
}

// backOff extends the back-off of a forbidden attempt to the shared one.
func (w *writer) backOff(a attempt) attempt {
	if apierrors.IsForbidden(a.err) {
		a.pause = max(a.pause, w.forbidden.pause)
		if a.next.Before(w.forbidden.next) {
			a.next = w.forbidden.next
		}
	}
	return a
}

// tryWrite sends one write. If that fails, it doubles the last pause and schedules a retry with jitter.
func (w *writer) tryWrite(ctx context.Context, due write, last attempt) attempt {
	err := w.patch(ctx, due)
	if err == nil || isPodGone(err) {
		w.forbidden = attempt{}
		return attempt{write: due}
	}

	if seconds, ok := apierrors.SuggestsClientDelay(err); ok {
		w.notBefore = time.Now().Add(min(time.Duration(seconds)*time.Second, 5*time.Minute))
	}

	fix := kubewatch.Again
	if apierrors.IsForbidden(err) {
		fix = "add the verb patch on pods/status to the ClusterRole of this user, and check the admission policies for it"
	}

	pause := min(max(2*w.backOff(last).pause, firstRetry), lastRetry)
	a := attempt{
		write: due, pause: pause, next: time.Now().Add(pause + rand.N(pause)),
		err: fmt.Errorf("publish the addresses of pod %s/%s: %w; %s", due.pod.Namespace, due.pod.Name, err, fix),
	}
	if apierrors.IsForbidden(last.err) && apierrors.IsForbidden(err) {
		w.forbidden = a
	}
	return a
}

// isPodGone reports whether a patch has failed because its Pod is deleted. If another Pod has taken the name, the API
// server refuses the patch's UID, either as a conflict or as a change to an immutable field.
func isPodGone(err error) bool {
	cause, _ := apierrors.StatusCause(err, metav1.CauseTypeFieldValueInvalid)
	return apierrors.IsNotFound(err) || apierrors.IsConflict(err) || cause.Field == "metadata.uid"
}

// patch sets the Pod's condition through the status subresource. It leaves retries to the caller.
func (w *writer) patch(ctx context.Context, due write) error {
	status, reason := corev1.ConditionTrue, "Attached"
	if due.message == "" {
		status, reason = corev1.ConditionFalse, "Detached"
	}

	condition := map[string]any{
		"type": due.pod.condition, "status": status, "reason": reason, "message": due.message,
		"lastTransitionTime": metav1.Now(),
	}
	body, err := json.Marshal(map[string]any{
		"metadata": map[string]any{"uid": due.pod.objectUID}, // the API server refuses it for another Pod of this name
		"status":   map[string]any{"conditions": []any{condition}},
	})
	if err != nil {
		return err
	}

	ctx, cancel := context.WithTimeout(ctx, writeTimeout)
	defer cancel()
	request := w.client().Patch(types.StrategicMergePatchType).Namespace(due.pod.Namespace).
		Resource("pods").Name(due.pod.Name)
	return request.SubResource("status").Body(body).MaxRetries(0).Do(ctx).Error()
}
