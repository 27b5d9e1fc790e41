package kube

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net/http"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime/schema"

	"github.com/cnikit/cnikit/internal/test/fakeapi"
	"github.com/cnikit/cnikit/reconcile"
)

var _ Sink[int] = (*reconcile.Table[string, int])(nil)

var (
	tenants    = schema.GroupVersionResource{Group: "example.com", Version: "v1", Resource: "tenant-networks"}
	nodes      = corev1.SchemeGroupVersion.WithResource("nodes")
	namespaces = corev1.SchemeGroupVersion.WithResource("namespaces")
)

type tenant struct {
	metav1.ObjectMeta `json:"metadata"`

	Spec struct {
		VNI int `json:"vni"`
	} `json:"spec"`
}

func vniOf(t *tenant) (int, error) {
	switch t.Spec.VNI {
	case 0:
		return 0, fmt.Errorf("no VNI: %w", ErrSkip)
	case -1:
		return 0, errors.New("the VNI\nis negative")
	case -2:
		panic("a bug")
	}
	return t.Spec.VNI, nil
}

func installCRD(api *fakeapi.Server) *fakeapi.Server {
	api.Put(fakeapi.Parse("CustomResourceDefinition", `{"metadata": {"name": "tenant-networks.example.com"},
		"spec": {"group": "example.com", "names": {"kind": "Tenant", "plural": "tenant-networks"}}}`)...)
	return api
}

// putTenant takes the VNI as JSON.
func putTenant(api *fakeapi.Server, name string, vni any) {
	const object = `{"metadata": {"namespace": "shop", "name": %q}, "spec": {"vni": %v}}`
	api.Put(fakeapi.Parse("Tenant", fmt.Sprintf(object, name, vni))...)
}

// A reader is a watch with a sink that records its calls.
type reader[T any] struct {
	*watch[T]

	mu    sync.Mutex
	calls []string
	shown reconcile.Findings // These are the findings at the last refresh.
	delay time.Duration
}

func newReader[O any, P pointerTo[O], T any](t *testing.T, c *Cluster, resource schema.GroupVersionResource,
	convert func(P) (T, error),
) *reader[T] {
	r := &reader[T]{}
	r.watch = &watch[T]{mirror: newMirror(resource.Resource, decoding(convert)), sink: r, refresh: r.show}
	require.NoError(t, r.connect(c, resource, wireType[O](), slog.New(slog.DiscardHandler)))
	r.show()
	return r
}

func (r *reader[T]) Replace(all map[string]T) {
	r.record(fmt.Sprint("replace ", all))
	clear(all) // The maps belong to the sink.
}

func (r *reader[T]) Amend(changed map[string]T, deleted []string) {
	r.record(fmt.Sprint("amend ", changed, deleted))
	clear(changed)
}

func (r *reader[T]) record(call string) {
	r.mu.Lock()
	r.calls = append(r.calls, strings.ReplaceAll(call, "map[", "["))
	r.mu.Unlock()
	time.Sleep(r.delay)
}

func (r *reader[T]) show() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.shown = r.mirror.findings()
}

// after returns the calls since the last time, after a while.
func (r *reader[T]) after(d time.Duration) (calls []string) {
	time.Sleep(d)
	synctest.Wait()

	r.mu.Lock()
	defer r.mu.Unlock()
	calls, r.calls = r.calls, nil
	return calls
}

// codes returns the level and the code of each finding.
func (r *reader[T]) codes() (all []string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, f := range r.shown {
		all = append(all, f.Level.String()+" "+f.Code)
	}
	return all
}

// background calls run until stop is called or the test ends.
func background(t *testing.T, run func(context.Context) error) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	running.Go(func() { assert.NoError(t, run(ctx)) })
	t.Cleanup(running.Wait)
	return func() {
		cancel()
		running.Wait()
	}
}

// watchTenants starts a watch of the tenants blue and red, and takes its first list.
func watchTenants(t *testing.T) (_ *fakeapi.Server, _ *reader[int], stop func()) {
	api := installCRD(fakeapi.New(t))
	putTenant(api, "blue", 1)
	putTenant(api, "red", 2)
	putTenant(api, "foreign", 0)

	r := newReader(t, connected(api, &Cluster{}), tenants, vniOf)
	require.Equal(t, []string{"blocker list-not-received"}, r.codes())
	stop = background(t, r.run)
	require.Equal(t, []string{"replace [shop/blue:1 shop/red:2]"}, r.after(5*time.Second))
	require.Empty(t, r.codes())
	return api, r, stop
}

func TestWatchDeliversOnlyChangesAndABurstInOneCall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		api, r, _ := watchTenants(t)

		putTenant(api, "blue", 1)
		api.Delete(tenants.Resource, "shop/foreign")
		putTenant(api, "red", 3)
		putTenant(api, "red", 2)
		require.Empty(t, r.after(time.Second))

		putTenant(api, "green", 3)
		putTenant(api, "blue", 0)
		time.Sleep(time.Millisecond)
		api.Delete(tenants.Resource, "shop/red")
		require.Equal(t, []string{"amend [shop/green:3] [shop/blue shop/red]"}, r.after(time.Second))
	})
}

func TestWatchKeepsTheLastGoodValueOfAnInvalidObject(t *testing.T) {
	for vni, reason := range map[string]string{`"one"`: "spec.vni", "-1": `the VNI\nis negative`, "-2": "a bug"} {
		synctest.Test(t, func(t *testing.T) {
			api, r, _ := watchTenants(t)

			putTenant(api, "blue", vni)
			putTenant(api, "new", vni)
			putTenant(api, "red", 3)
			require.Equal(t, []string{"amend [shop/red:3] []"}, r.after(time.Second))
			require.Equal(t, []string{"advisory invalid-object", "advisory invalid-object"}, r.codes())
			require.Contains(t, r.shown[0].Message, "tenant-networks shop/blue keeps its last good value: ")
			require.Contains(t, r.shown[0].Message, reason)
			require.Contains(t, r.shown[1].Message, "tenant-networks shop/new is ignored: ")

			api.Behave(fakeapi.Behavior{Status: map[string]int{tenants.Resource: http.StatusForbidden}})
			require.Empty(t, r.after(time.Minute))
			api.Delete(tenants.Resource, "shop/new")
			api.Behave(fakeapi.Behavior{})
			require.Empty(t, r.after(2*time.Minute), "The value also outlasts a new list.")
			require.Equal(t, []string{"advisory invalid-object"}, r.codes())

			putTenant(api, "blue", 1)
			require.Empty(t, r.after(time.Second))
			require.Empty(t, r.codes())
		})
	}
}

func TestWatchWaitsForACRDAndWarnsWhenItGoes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		api := fakeapi.New(t)
		r := newReader(t, connected(api, &Cluster{}), tenants, vniOf)
		background(t, r.run)

		require.Empty(t, r.after(10*time.Minute))
		require.Equal(t, []string{"warning api-not-found", "blocker list-not-received"}, r.codes())
		require.Contains(t, r.shown[1].Fix, "install the CRD tenant-networks.example.com, with the version v1")

		putTenant(installCRD(api), "blue", 1)
		require.Equal(t, []string{"replace [shop/blue:1]"}, r.after(time.Minute+time.Second))
		require.Empty(t, r.codes())

		api.Delete("customresourcedefinitions", "tenant-networks.example.com")
		r.after(10 * time.Minute)
		require.Equal(t, []string{"warning api-not-found"}, r.codes())
	})
}

func TestWatchOfABuiltInKindUsesProtobuf(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		api := fakeapi.New(t, fakeapi.Parse("Namespace", `{"metadata": {"name": "shop", "labels": {"a": "b"}}}`)...)
		r := newReader(t, connected(api, &Cluster{}), namespaces, func(n *corev1.Namespace) (map[string]string, error) {
			return maps.Clone(n.Labels), nil
		})
		background(t, r.run)

		require.Equal(t, []string{"replace [shop:[a:b]]"}, r.after(time.Second))
	})
}

var _ = nodes
