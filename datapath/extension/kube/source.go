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
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/rest"

	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/internal/kubeca"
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
}

var _ extension.Source = Source{}

// resource is a DatapathExtension.
type resource struct {
	Metadata struct{ Name string }
	Spec     struct {
		AttachmentPolicy    extension.Policy
		Version             string
		TimeoutSeconds, UID int
		Link                bool
		Maps                []string
	}
	Status struct{ Nodes map[string]health }
}

type health struct {
	Ready   bool   `json:"ready"`
	Serving string `json:"serving"`
	Message string `json:"message"`
}

const (
	requestTimeout = 30 * time.Second
	watchTime      = 10 * time.Minute // up to twice as long, so that the nodes do not list at the same time
)

// Run implements [extension.Source]. A missing CRD is an error, not an empty list.
func (s Source) Run(ctx context.Context, deliver func([]extension.Extension)) error {
	if s.Config == nil || s.Dir == "" || (s.Node == "") != (s.Status == nil) || s.Interval < 0 {
		return errors.New("watch DatapathExtensions: set Config and Dir, both or neither of Node and Status, and an Interval of 0 or more")
	}
	s.Interval, s.Log = cmp.Or(s.Interval, 10*time.Second), cmp.Or(s.Log, slog.New(slog.DiscardHandler))
	config, err := kubeca.Load(s.Config) // an outdated CA fails a request, and the host calls Run again
	if err != nil {
		return fmt.Errorf("watch DatapathExtensions: %w", err)
	}
	config.Timeout = 0 // it would end a watch
	client, err := dynamic.NewForConfig(config)
	for err == nil { // the client limits the rate of lists
		m := mirror{s, client.Resource(schema.GroupVersionResource{Group: "cnikit.io", Version: "v1alpha1", Resource: "datapathextensions"}), map[string]resource{}}
		err = m.follow(ctx, deliver)
	}
	switch {
	case ctx.Err() != nil:
		return nil
	case apierrors.IsNotFound(err), apierrors.IsForbidden(err):
		return fmt.Errorf("watch DatapathExtensions: %w: apply datapath/extension/kube/manifests.yaml, and bind its ClusterRole", err)
	}
	return fmt.Errorf("watch DatapathExtensions: %w", err)
}

// mirror has the resources during one watch.
type mirror struct {
	Source
	client    dynamic.ResourceInterface
	resources map[string]resource
}

// follow returns nil when the watch has ended.
func (m mirror) follow(ctx context.Context, deliver func([]extension.Extension)) error {
	version, err := m.list(ctx)
	if err != nil {
		return err
	}
	seconds := int64((watchTime + rand.N(watchTime)).Seconds())
	ctx, cancel := context.WithTimeout(ctx, 2*watchTime+requestTimeout)
	defer cancel()
	w, err := m.client.Watch(ctx, metav1.ListOptions{ResourceVersion: version, TimeoutSeconds: &seconds})
	if err != nil {
		return err
	}
	defer w.Stop()
	for tick := time.Tick(m.Interval/2 + 1 + rand.N(m.Interval)); err == nil; {
		deliver(m.extensions())
		select {
		case <-tick:
			m.report(ctx)
		case event, open := <-w.ResultChan():
			if !open {
				return nil
			}
			err = m.apply(event.Type, event.Object)
		}
	}
	if apierrors.IsResourceExpired(err) || apierrors.IsGone(err) {
		return nil
	}
	return err
}

func (m mirror) list(ctx context.Context) (version string, err error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	list, err := m.client.List(ctx, metav1.ListOptions{})
	if err != nil {
		return "", err
	}
	return list.GetResourceVersion(), list.EachListItem(func(object runtime.Object) error { return m.apply(watch.Added, object) })
}

func (m mirror) apply(change watch.EventType, object runtime.Object) error {
	if change == watch.Error {
		return apierrors.FromObject(object)
	}
	var r resource
	text, err := json.Marshal(object)
	if err = cmp.Or(err, json.Unmarshal(text, &r)); err != nil {
		return fmt.Errorf("read %q: %w", r.Metadata.Name, err)
	}
	switch change {
	case watch.Added, watch.Modified:
		m.resources[r.Metadata.Name] = r
	case watch.Deleted:
		delete(m.resources, r.Metadata.Name)
	}
	return nil
}

func (m mirror) extensions() (list []extension.Extension) {
	for _, name := range slices.Sorted(maps.Keys(m.resources)) {
		spec := m.resources[name].Spec
		list = append(list, extension.Extension{
			Name: name, Socket: filepath.Join(m.Dir, name, extension.SocketName), Policy: spec.AttachmentPolicy, Version: spec.Version,
			Timeout: time.Duration(spec.TimeoutSeconds) * time.Second, UID: spec.UID, Link: spec.Link, Maps: spec.Maps,
		})
	}
	return list
}

// maxNodes limits the status, because each node receives each change. Half of the places are for failures.
const maxNodes = 100

func (m mirror) report(ctx context.Context) {
	if m.Status == nil {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	status := m.Status()
	for _, e := range status.Extensions {
		r, registered := m.resources[e.Name]
		entry, changed := r.entryFor(m.Node, healthOf(e, status.Attachments))
		if !registered || !changed {
			continue
		}
		patch, _ := json.Marshal(map[string]any{"status": map[string]any{"nodes": map[string]*health{m.Node: entry}}})
		if _, err := m.client.Patch(ctx, e.Name, types.MergePatchType, patch, metav1.PatchOptions{}, "status"); err != nil {
			m.Log.Warn("the status of a DatapathExtension is not written", "extension", e.Name, "error", err)
		}
	}
}

// entryFor returns the entry of a node in the status, or nil if the status does not have room for it.
func (r resource) entryFor(node string, now health) (entry *health, changed bool) {
	before, listed := r.Status.Nodes[node]
	others := len(r.Status.Nodes)
	if listed {
		others--
	}
	switch {
	case listed && before == now:
		return &now, false
	case others >= maxNodes, now.Ready && others >= maxNodes/2:
		return nil, listed
	}
	return &now, true
}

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
		return health{Serving: e.Serving, Message: fmt.Sprintf("%.300s", string([]rune(err.Error())))} // valid UTF-8, as the server returns it
	}
	return health{Ready: true, Serving: e.Serving}
}
