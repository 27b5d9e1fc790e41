package kube

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"strconv"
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
	"k8s.io/client-go/tools/cache"
	fake "k8s.io/client-go/tools/cache/testing"

	"github.com/cnikit/cnikit/internal/kubewatch"
	"github.com/cnikit/cnikit/internal/test/fakeapi"
	"github.com/cnikit/cnikit/reconcile"
)

var _ Sink[int] = (*reconcile.Table[string, int])(nil)

var (
	tenants    = schema.GroupVersionResource{Group: "example.com", Version: "v1", Resource: "tenant-networks"}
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
		require.Equal(t, []string{"amend [] [shop/blue]"}, r.after(10*time.Minute), "Kubernetes deletes the objects.")
		require.Equal(t, []string{"warning api-not-found"}, r.codes())
	})
}

func TestWatchNamesAMissingPermission(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		api := installCRD(fakeapi.New(t))
		api.Behave(fakeapi.Behavior{Status: map[string]int{tenants.Resource: http.StatusForbidden}})
		r := newReader(t, connected(api, &Cluster{}), tenants, vniOf)
		const fix = `add the verbs list and watch on "tenant-networks" of apiGroup "example.com" to the ClusterRole`
		require.ErrorContains(t, r.plan(t.Context()), fix)

		background(t, r.run)
		require.Empty(t, r.after(time.Minute))
		require.Equal(t, []string{"warning api-forbidden", "blocker list-not-received"}, r.codes())
		require.Contains(t, r.shown[1].Fix, fix)

		api.Behave(fakeapi.Behavior{})
		require.Equal(t, []string{"replace []"}, r.after(time.Minute+time.Second))
		require.Empty(t, r.codes())
	})
}

func TestALaterFailureOnlyWarnsAndDeletesNothing(t *testing.T) {
	const status = `{"apiVersion": "v1", "kind": "Status", "metadata": {"resourceVersion": "9"}}`
	for code, reply := range map[string]*fakeapi.Reply{
		"api-unreachable": {Err: errors.New("connection refused")},
		"api-not-found":   fakeapi.Request{}.Refuse(http.StatusNotFound),
		"api-error":       {Code: http.StatusOK, Body: status},
	} {
		synctest.Test(t, func(t *testing.T) {
			api, r, _ := watchTenants(t)

			api.Intercept(func(fakeapi.Request) *fakeapi.Reply { return reply })
			api.EndWatches(errors.New("connection reset"))
			require.Empty(t, r.after(10*time.Minute))
			require.Equal(t, []string{"warning " + code}, r.codes())

			api.Delete(tenants.Resource, "shop/red")
			api.Compact()
			api.Intercept(nil)
			require.Equal(t, []string{"amend [] [shop/red]"}, r.after(2*time.Minute))
			require.Empty(t, r.codes())
		})
	}
}

func TestAResumedWatchNeedsNoOtherPermission(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		api, r, _ := watchTenants(t)
		api.EndWatches(nil)
		require.Empty(t, r.after(time.Minute))

		var paths []string
		for _, request := range api.Requests() {
			paths = append(paths, request.Path)
		}
		const all, probe = "/apis/example.com/v1/tenant-networks", "/apis/example.com/v1/namespaces/default/tenant-networks"
		require.Equal(t, []string{all, all, probe, all}, paths)
	})
}

func TestWatchRunsAgainAndDeliversWhatItHasMissed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		api, r, stop := watchTenants(t)
		stop()

		putTenant(api, "green", 3)
		api.Put(fakeapi.Parse("Tenant",
			`{"metadata": {"namespace": "shop", "name": "red", "uid": "successor"}, "spec": {"vni": -1}}`)...)
		background(t, r.run)
		require.Equal(t, []string{"amend [shop/green:3] [shop/red]"}, r.after(time.Second),
			"A new object does not inherit the value of an earlier one with its name.")
	})
}

func TestWatchNamesOnlyAFewInvalidObjects(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		api := installCRD(fakeapi.New(t))
		for i := range 100 {
			putTenant(api, fmt.Sprint("bad", i), `"one"`)
		}
		putTenant(api, "good", 1)

		r := newReader(t, connected(api, &Cluster{}), tenants, vniOf)
		background(t, r.run)
		require.Equal(t, []string{"replace [shop/good:1]"}, r.after(time.Second))
		require.Len(t, r.codes(), 11)
		require.Equal(t, "90 more tenant-networks are invalid", r.shown[10].Message)
	})
}

func TestWatchExplainsAMissingTag(t *testing.T) {
	type untagged struct{ metav1.ObjectMeta }
	convert := decoding(func(*untagged) (int, error) { return 1, nil })

	var raw kubewatch.Raw
	require.NoError(t, raw.UnmarshalJSON([]byte(`{"metadata": {"name": "a"}}`)))
	_, err := convert(&raw)
	require.ErrorContains(t, err, `lacks the tag `+"`"+`json:"metadata"`)
}

// requestsFor counts the lists and watches of a resource, by their verb and the format that they prefer.
func requestsFor(api *fakeapi.Server, resource string) map[string]int {
	count := map[string]int{}
	for _, r := range api.Requests() {
		if format, _, _ := strings.Cut(r.Header.Get("Accept"), ","); r.Resource == resource {
			count[r.Verb+" "+format]++
		}
	}
	return count
}

type phased struct {
	metav1.ObjectMeta `json:"metadata"`

	Status struct {
		Phase string `json:"phase"`
	} `json:"status"`
}

func phaseOf(p *phased) (string, error)                    { return p.Status.Phase, nil }
func phaseOfNamespace(n *corev1.Namespace) (string, error) { return string(n.Status.Phase), nil }

func shop(phase corev1.NamespacePhase) *corev1.Namespace {
	return &corev1.Namespace{ObjectMeta: metav1.ObjectMeta{Name: "shop"}, Status: corev1.NamespaceStatus{Phase: phase}}
}

func TestWatchesOfOneResourceShareTheirRequests(t *testing.T) {
	for first, format := range []string{"application/vnd.kubernetes.protobuf", "application/json"} {
		synctest.Test(t, func(t *testing.T) {
			api := fakeapi.New(t, shop("Active"))
			c := connected(api, &Cluster{})
			readers := []*reader[string]{newReader(t, c, namespaces, phaseOfNamespace), newReader(t, c, namespaces, phaseOf)}
			slow, quick := readers[first], readers[1-first]
			slow.delay = time.Minute

			background(t, slow.run)
			require.Equal(t, []string{"replace [shop:Active]"}, slow.after(time.Second))
			require.Equal(t, []string{"blocker list-not-received"}, slow.codes(), "The sink has not returned.")
			background(t, quick.run)
			require.Equal(t, []string{"replace [shop:Active]"}, quick.after(time.Second))

			api.Put(shop("Terminating"))
			require.Equal(t, []string{"amend [shop:Terminating] []"}, quick.after(time.Second))
			require.Equal(t, []string{"amend [shop:Terminating] []"}, slow.after(2*time.Minute))
			require.Equal(t, map[string]int{"list " + format: 1, "watch " + format: 1}, requestsFor(api, "namespaces"))
		})
	}
}

func TestWatchUsesTheProgramsInformer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		api, source := fakeapi.New(t), fake.NewFakeControllerSource()
		defer source.Shutdown()
		source.Add(shop("Active"))
		informer := cache.NewSharedInformer(source, &corev1.Namespace{}, time.Hour)
		background(t, func(ctx context.Context) error {
			informer.RunWithContext(ctx)
			return nil
		})

		c := &Cluster{Connect: func(string) (API, error) { return API{Config: api.Config(), Namespaces: informer}, nil }}
		kubewatch.Host(c, namespaces) // Package policies would use the informer, too, and so have no watcher.
		r := newReader(t, c, namespaces, phaseOf)
		require.NoError(t, r.plan(t.Context()))
		require.Equal(t, []string{"replace [shop:Active]"}, r.after(0))

		background(t, r.run)
		source.Modify(shop("Terminating"))
		require.Equal(t, []string{"amend [shop:Terminating] []"}, r.after(time.Second))
		require.Empty(t, requestsFor(api, "namespaces"))

		api.Behave(fakeapi.Behavior{Hangs: true})
		require.Empty(t, r.after(2*time.Minute))
		require.Equal(t, []string{"warning api-unreachable"}, r.codes())
	})
}

// changeBeside returns a function that changes one of some objects, and brings the change to a table.
func changeBeside(objects int) func() {
	m, table := newMirror("tenants", decoding(vniOf)), reconcile.NewTable("", nil, reconcile.TableOptions[string, int]{})
	object := func(name, vni int) any { return entry[int]{key: strconv.Itoa(name), value: vni} }

	var all []any
	for i := range objects {
		all = append(all, object(i, 1))
	}
	m.Replace(all, "")
	m.deliver(table)

	vni := 1000
	return func() {
		vni++
		m.Set(object(0, vni))
		m.deliver(table)
		m.findings()
	}
}

func TestAChangeCostsTheSameBesideManyObjects(t *testing.T) {
	require.Equal(t, testing.AllocsPerRun(100, changeBeside(10)), testing.AllocsPerRun(100, changeBeside(10_000)))
}

func BenchmarkChange(b *testing.B) {
	for _, objects := range []int{10, 10_000} {
		b.Run(fmt.Sprint(objects), func(b *testing.B) {
			change := changeBeside(objects)
			for b.Loop() {
				change()
			}
		})
	}
}
