package kube

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/rest"

	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/internal/kubewatch"
	"github.com/cnikit/cnikit/internal/wait"
)

// Source delivers the DatapathExtensions of a cluster.
type Source struct {
	Config *rest.Config
	Dir    string // the socket of an extension is Dir/name/plugin.sock

	// With Node and Status, the source writes the health of each extension to status.nodes when it changes.
	Node     string
	Status   func() extension.Status // [extension.Host.Status]
	Interval time.Duration           // mean time between calls of Status; default: 10 s

	Log *slog.Logger // nil discards

	// OnError is called when the watch is interrupted and Run tries to resume it, and with nil when the watch works again
	// or Run returns. It may be nil.
	OnError func(error)
}

var _ extension.Source = Source{}

// resource is a DatapathExtension.
type resource struct {
	metav1.TypeMeta   `json:",inline"`
	metav1.ObjectMeta `json:"metadata"`

	Spec struct {
		AttachmentPolicy extension.Policy `json:"attachmentPolicy"`
		Version          string           `json:"version"`
		TimeoutSeconds   int              `json:"timeoutSeconds"`
		UID              int              `json:"uid"`
		Link             bool             `json:"link"`
		Maps             []string         `json:"maps"`
	} `json:"spec"`
	Status struct {
		Nodes map[string]health `json:"nodes"`
	} `json:"status"`
}

// DeepCopyObject implements [runtime.Object].
func (r *resource) DeepCopyObject() runtime.Object {
	c := *r
	r.DeepCopyInto(&c.ObjectMeta)
	c.Spec.Maps, c.Status.Nodes = slices.Clone(r.Spec.Maps), maps.Clone(r.Status.Nodes)
	return &c
}

// strip drops the managed fields, which have an entry for each node in the status.
func strip(r *resource) (_ *resource, wanted bool) {
	r.ObjectMeta = metav1.ObjectMeta{Name: r.Name, ResourceVersion: r.ResourceVersion}
	return r, true
}

// health is one node's entry in status.nodes.
type health struct {
	Ready   bool   `json:"ready"`
	Serving string `json:"serving"`
	Message string `json:"message"`
}

const (
	plural         = "datapathextensions"
	applyManifests = "apply datapath/extension/kube/manifests.yaml, and bind its ClusterRole"
	requestTimeout = 30 * time.Second
)

// Run implements [extension.Source]. It returns an error if a list fails, the first one takes more than 30 seconds,
// or the watch is refused. A missing CRD is an error, not an empty list. Run resumes an interrupted watch after pauses
// that grow, and lists again after an outage of 30 seconds.
func (s Source) Run(ctx context.Context, deliver func([]extension.Extension)) error {
	if s.Config == nil || s.Dir == "" || (s.Node == "") != (s.Status == nil) || s.Interval < 0 {
		return errors.New("watch DatapathExtensions: set Config and Dir, both or neither of Node and Status, " +
			"and an Interval of 0 or more")
	}

	s.Interval = cmp.Or(s.Interval, 10*time.Second)
	s.Log = cmp.Or(s.Log, slog.New(slog.DiscardHandler))

	watcher, err := kubewatch.New(s.Config, kubewatch.Resource{
		Group: "cnikit.io", Version: "v1alpha1", Kind: "DatapathExtension", Name: plural, Newest: true,
		Reader: "cnikit/datapath/extension/kube", Forbidden: applyManifests, NotFound: applyManifests,
	}, strip, s.Log)
	if err == nil {
		err = (&mirror{Source: s, watcher: watcher, deliver: deliver}).run(ctx)
		watcher.Pause(ctx) // the host may call Run again at once
	}

	if ctx.Err() != nil {
		return nil
	}
	return fmt.Errorf("watch DatapathExtensions: %w", err)
}

// mirror has the resources during one Run. It implements [kubewatch.Store].
type mirror struct {
	Source
	watcher *kubewatch.Watcher[*resource]
	deliver func([]extension.Extension)
	warned  string // the cause of the present interruption

	interrupted atomic.Bool

	mu        sync.Mutex
	resources map[string]*resource
}

// run returns the first failure that is more than an interruption.
func (m *mirror) run(ctx context.Context) error {
	ctx, end := context.WithCancelCause(ctx)
	var reporting sync.WaitGroup
	defer reporting.Wait()
	defer end(nil)
	if m.Status != nil {
		reporting.Go(func() { m.keepReporting(ctx) })
	}

	defer m.warn(kubewatch.Failure{})
	m.watcher.Run(ctx, m, func(failure kubewatch.Failure) {
		if failure.Err != nil && !failure.Interrupted {
			end(failure.Err)
			return
		}
		m.warn(failure)
	})
	return context.Cause(ctx)
}

// warn reports the start and the end of an interruption.
func (m *mirror) warn(failure kubewatch.Failure) {
	if failure.Cause == m.warned {
		return
	}

	m.interrupted.Store(failure.Err != nil)
	m.warned = failure.Cause
	if failure.Err != nil {
		m.Log.Warn("DatapathExtensions cannot be watched", "error", failure.Err)
	}
	if m.OnError != nil {
		m.OnError(failure.Err)
	}
}

func (m *mirror) Replace(all []*resource, _ string) {
	m.change(func() {
		m.resources = map[string]*resource{}
		for _, r := range all {
			m.resources[r.Name] = r
		}
	})
}

func (m *mirror) Set(r *resource) bool    { return m.change(func() { m.resources[r.Name] = r }) }
func (m *mirror) Delete(r *resource) bool { return m.change(func() { delete(m.resources, r.Name) }) }

// change calls do under m.mu, and delivers the whole list at once, because there are few resources.
func (m *mirror) change(do func()) (undelivered bool) {
	m.mu.Lock()
	do()
	var list []extension.Extension
	for _, name := range slices.Sorted(maps.Keys(m.resources)) {
		spec := m.resources[name].Spec
		list = append(list, extension.Extension{
			Name: name, Socket: filepath.Join(m.Dir, name, extension.SocketName),
			Policy: spec.AttachmentPolicy, Version: spec.Version,
			Timeout: time.Duration(spec.TimeoutSeconds) * time.Second, UID: spec.UID, Link: spec.Link, Maps: spec.Maps,
		})
	}
	m.mu.Unlock()

	m.deliver(list)
	return false
}

// maxNodes limits status.nodes, because every node receives every change. Half of it is reserved for failing nodes.
const maxNodes = 100

// keepReporting updates status.nodes periodically, except while the watch is interrupted and our copy may be stale.
func (m *mirror) keepReporting(ctx context.Context) {
	pause := m.Interval/2 + 1 + rand.N(m.Interval)
	for wait.Sleep(ctx, pause) {
		if !m.interrupted.Load() {
			m.report(ctx)
		}
	}
}

// report patches this node's entry in the status of each DatapathExtension whose health has changed.
func (m *mirror) report(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()

	status := m.Status()
	for _, e := range status.Extensions {
		m.mu.Lock()
		r := m.resources[e.Name]
		m.mu.Unlock()
		if r == nil {
			continue
		}

		entry, changed := r.entryFor(m.Node, healthOf(e, status.Attachments))
		if !changed {
			continue
		}

		patch, _ := json.Marshal(map[string]any{"status": map[string]any{"nodes": map[string]*health{m.Node: entry}}})
		err := m.watcher.Client().Patch(types.MergePatchType).Resource(plural).Name(e.Name).SubResource("status").
			Body(patch).Do(ctx).Error()
		if err != nil && !errors.Is(err, context.Canceled) {
			m.Log.Warn("cannot update the status of a DatapathExtension", "extension", e.Name, "error", err)
		}
	}
}

// entryFor returns the entry of a node in the status, or nil if the status does not have room for it.
func (r *resource) entryFor(node string, latest health) (entry *health, changed bool) {
	before, listed := r.Status.Nodes[node]
	others := len(r.Status.Nodes)
	if listed {
		others--
	}

	switch {
	case listed && before == latest:
		return &latest, false
	case others >= maxNodes, latest.Ready && others >= maxNodes/2:
		return nil, listed
	}
	return &latest, true
}

// healthOf reports an extension as ready if the host can call it and it has no error in any attachment.
func healthOf(e extension.Health, attachments []extension.AttachmentStatus) health {
	err := e.Err
	for _, a := range attachments {
		for _, u := range a.Extensions {
			if u.Name == e.Name && err == nil {
				err = u.Err
			}
		}
	}

	if err != nil {
		// Converting to runes makes the message valid UTF-8, so it equals what the API server returns.
		return health{Serving: e.Serving, Message: fmt.Sprintf("%.300s", string([]rune(err.Error())))}
	}
	return health{Ready: true, Serving: e.Serving}
}
