package fakeapi

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"path"
	"slices"
	"strconv"
	"strings"
	"time"

	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/apimachinery/pkg/api/meta"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/fields"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/runtime/serializer/protobuf"
	"k8s.io/apimachinery/pkg/types"
	utilruntime "k8s.io/apimachinery/pkg/util/runtime"
)

var errTimeout = errors.New("the watch has timed out")

// A call is a request in progress.
type call struct {
	Request
	*Server
	ctx      context.Context
	end      context.CancelCauseFunc
	w        http.ResponseWriter
	kind     schema.GroupVersionKind
	protobuf bool
	fields   fields.Selector
	labels   labels.Selector
}

// parse reads /api/VERSION or /apis/GROUP/VERSION, and then [/namespaces/NAMESPACE]/RESOURCE[/NAME[/status]].
func parse(r *http.Request) (request Request, version schema.GroupVersion) {
	request = Request{Path: r.URL.Path, Query: r.URL.Query(), Header: r.Header, Time: time.Now()}
	if r.Body != nil {
		body, _ := io.ReadAll(r.Body)
		request.Body = string(body)
	}
	parts := strings.Split(strings.Replace(r.URL.Path, "/api/", "/apis//", 1), "/")
	if len(parts) > 4 {
		version, parts = schema.GroupVersion{Group: parts[2], Version: parts[3]}, parts[4:]
		if len(parts) > 2 && parts[0] == "namespaces" {
			request.Namespace, parts = parts[1], parts[2:]
		}
		request.Resource, request.Name = parts[0], append(parts, "")[1]
		request.Group, request.Subresource = version.Group, append(parts, "", "")[2]
	}
	switch {
	case r.Method == http.MethodPost:
		request.Verb = "create"
	case r.Method != http.MethodGet || request.Name != "" || request.Resource == "":
		request.Verb = strings.ToLower(r.Method)
	case request.Query.Has("watch"):
		request.Verb = "watch"
	default:
		request.Verb = "list"
	}
	return request, version
}

// serve returns an error if the connection is to break.
func (s *Server) serve(w http.ResponseWriter, r *http.Request) error {
	request, version := parse(r)
	c := &call{Request: request, Server: s, w: w}
	c.ctx, c.end = context.WithCancelCause(r.Context())
	defer c.close()
	s.mu.Lock()
	s.requests = append(s.requests, request)
	if c.Verb == "watch" {
		s.watches[c] = false
	}
	b, intercept := s.behavior, s.intercept
	c.kind = version.WithKind(s.kinds[c.Resource])
	s.mu.Unlock()

	w.Header().Set("Content-Type", runtime.ContentTypeJSON)
	if b.Warning != "" {
		w.Header().Set("Warning", "299 - "+strconv.Quote(b.Warning))
	}
	if intercept != nil {
		if reply := intercept(request); reply != nil {
			return c.reply(reply)
		}
	}
	var badFields, badLabels error
	c.fields, badFields = fields.ParseSelector(c.Query.Get("fieldSelector"))
	c.labels, badLabels = labels.Parse(c.Query.Get("labelSelector"))
	c.protobuf = !b.JSON && s.scheme.Recognizes(c.kind) &&
		strings.HasPrefix(r.Header.Get("Accept"), runtime.ContentTypeProtobuf)
	status := cmp.Or(b.Status[c.Verb+" "+c.Resource], b.Status[c.Resource], b.Status[c.Verb])
	switch {
	case b.Hangs:
		return c.reply(&Reply{Hangs: true})
	case c.Streamed() && b.NoStream, badFields != nil, badLabels != nil:
		return c.reply(c.Refuse(http.StatusUnprocessableEntity))
	case status != 0:
		return c.reply(c.Refuse(status))
	case c.Path == "/version":
		return c.reply(&Reply{Body: "{}"})
	case c.Resource == "" && strings.HasPrefix(c.Path, "/apis/"):
		return c.reply(c.discovery())
	case c.kind.Kind == "":
		return c.reply(c.Refuse(http.StatusNotFound))
	case c.Verb == "list":
		return c.list()
	case c.Verb == "watch":
		return c.watch()
	}
	return c.reply(c.single())
}

func (c *call) close() {
	c.end(nil)
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.watches, c)
}

// ended returns the result of a call whose context has ended.
func (c *call) ended() error {
	if err := context.Cause(c.ctx); !errors.Is(err, errTimeout) {
		return err
	}
	return nil
}

func (c *call) write(data []byte) {
	c.sent.Add(int64(len(data)))
	_, _ = c.w.Write(data)
}

func (c *call) flush() { _ = http.NewResponseController(c.w).Flush() }

// await releases the lock until the server changes. It returns false if the call has ended.
func (c *call) await() bool {
	changed := c.changed
	c.mu.Unlock()
	defer c.mu.Lock()
	select {
	case <-changed:
	case <-c.ctx.Done():
	}
	return c.ctx.Err() == nil
}

func (c *call) isHeld() bool { return c.held != nil && c.held(c.Request) }

func (c *call) selects(o Object) bool {
	if o == nil || c.Namespace != "" && c.Namespace != o.GetNamespace() {
		return false
	}
	set := fields.Set{"metadata.name": o.GetName(), "metadata.namespace": o.GetNamespace()}
	if pod, ok := o.(*corev1.Pod); ok {
		set["spec.nodeName"], set["status.phase"] = pod.Spec.NodeName, string(pod.Status.Phase)
		set["spec.hostNetwork"], set["status.podIP"] = strconv.FormatBool(pod.Spec.HostNetwork), pod.Status.PodIP
	}
	if u, ok := o.(*unstructured.Unstructured); ok {
		for _, r := range c.fields.Requirements() {
			set[r.Field], _, _ = unstructured.NestedString(u.Object, strings.Split(r.Field, ".")...)
		}
	}
	return c.fields.Matches(set) && c.labels.Matches(labels.Set(o.GetLabels()))
}

// snapshot returns the selected objects in order and their version, when the call is not held.
func (c *call) snapshot() (items []runtime.Object, version int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	var names []string
	for k, o := range c.objects {
		if k.resource == c.Resource && c.selects(o) {
			names = append(names, k.name)
		}
	}
	slices.Sort(names)
	for _, name := range names {
		items = append(items, c.versioned(c.objects[key{c.Resource, name}]))
	}
	version = c.version
	for c.isHeld() {
		if !c.await() {
			break
		}
	}
	return items, version
}

// versioned returns an unstructured object in the API version of the request.
func (c *call) versioned(o Object) Object {
	if u, ok := o.(*unstructured.Unstructured); ok {
		u = u.DeepCopy()
		u.SetGroupVersionKind(c.kind)
		return u
	}
	return o
}

// blank returns an object of the call's kind with a suffix.
func (c *call) blank(suffix string, version int) runtime.Object {
	kind := c.kind.GroupVersion().WithKind(c.kind.Kind + suffix)
	o, err := c.scheme.New(kind)
	if err != nil && suffix == "List" {
		o = &unstructured.UnstructuredList{}
	} else if err != nil {
		o = &unstructured.Unstructured{}
	}
	o.GetObjectKind().SetGroupVersionKind(kind)
	o.(metav1.Common).SetResourceVersion(strconv.Itoa(version))
	return o
}

func (c *call) encode(o runtime.Object) []byte {
	var data bytes.Buffer
	if c.protobuf {
		utilruntime.Must(protobuf.NewSerializer(c.scheme, c.scheme).Encode(o, &data))
	} else {
		utilruntime.Must(json.NewEncoder(&data).Encode(o))
	}
	return data.Bytes()
}

func (c *call) number(parameter string) int {
	n, _ := strconv.Atoi(c.Query.Get(parameter))
	return n
}

func (c *call) list() error {
	items, version := c.snapshot()
	if c.ctx.Err() != nil {
		return c.ended()
	}
	list, from := c.blank("List", version), c.number("continue")
	items = items[min(from, len(items)):]
	if limit := c.number("limit"); limit > 0 && limit < len(items) {
		items = items[:limit]
		list.(metav1.ListInterface).SetContinue(strconv.Itoa(from + limit))
	}
	utilruntime.Must(meta.SetList(list, items))
	if c.protobuf {
		c.w.Header().Set("Content-Type", runtime.ContentTypeProtobuf)
	}
	c.write(c.encode(list))
	return nil
}

func (c *call) send(kind string, o runtime.Object) {
	event := &metav1.WatchEvent{Type: kind, Object: runtime.RawExtension{Raw: c.encode(o)}}
	if !c.protobuf {
		c.write(c.encode(event))
		return
	}
	frame, err := event.Marshal()
	utilruntime.Must(err)
	c.write(append(binary.BigEndian.AppendUint32(nil, uint32(len(frame))), frame...))
}

// watch accepts a version of the future, as a real server does.
func (c *call) watch() error {
	if c.protobuf {
		c.w.Header().Set("Content-Type", runtime.ContentTypeProtobuf+";stream=watch")
	}
	version := c.number("resourceVersion")
	if c.Streamed() || version == 0 {
		var items []runtime.Object
		items, version = c.snapshot()
		for _, o := range items {
			c.send("ADDED", o)
		}
	}
	if c.Streamed() {
		end := c.blank("", version).(Object)
		end.SetAnnotations(map[string]string{metav1.InitialEventsAnnotationKey: "true"})
		c.send("BOOKMARK", end)
	}
	for {
		c.flush()
		changes, expired := c.after(version)
		if c.ctx.Err() != nil {
			return c.ended()
		}
		if expired {
			c.send("ERROR", statusOf(apierrors.NewResourceExpired("too old resource version")))
			return nil
		}
		for _, change := range changes {
			version++
			c.sendChange(change, version)
		}
	}
}

// after waits for the changes after a version.
func (c *call) after(version int) (changes []change, expired bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for c.ctx.Err() == nil && (version >= c.version || c.isHeld()) {
		if c.kinds[c.Resource] == "" { // Its definition was deleted.
			c.end(errTimeout)
		}
		c.watches[c] = true
		c.await()
	}
	if c.ctx.Err() != nil || version < c.oldest {
		return nil, true
	}
	c.watches[c] = false
	return c.history[version-c.oldest:], false
}

func (c *call) sendChange(change change, version int) {
	was, is := c.selects(change.before), !change.deleted && c.selects(change.after)
	switch {
	case change.resource == "":
		c.send("BOOKMARK", c.blank("", version))
	case change.resource != c.Resource:
	case was && is:
		c.send("MODIFIED", c.versioned(change.after))
	case was:
		c.send("DELETED", c.versioned(change.after))
	case is:
		c.send("ADDED", c.versioned(change.after))
	}
}

func statusOf(err *apierrors.StatusError) *metav1.Status {
	status := err.Status()
	status.Kind, status.APIVersion = "Status", "v1"
	return &status
}

// single answers a request for one object.
func (c *call) single() *Reply {
	c.mu.Lock()
	defer c.mu.Unlock()
	body := &unstructured.Unstructured{}
	if c.Verb != "get" && c.Verb != "delete" && json.Unmarshal([]byte(c.Body), &body.Object) != nil {
		return c.Refuse(http.StatusBadRequest)
	}
	k := key{c.Resource, path.Join(c.Namespace, cmp.Or(c.Name, body.GetName()))}
	o := c.objects[k]
	switch {
	case c.Verb == "create" && o == nil:
		body.SetKind(c.kind.Kind)
		body.SetNamespace(c.Namespace)
		o = c.put(body)
	case o == nil:
		return c.Refuse(http.StatusNotFound)
	case c.Verb == "create", body.GetUID() != "" && body.GetUID() != o.GetUID():
		return c.Refuse(http.StatusConflict)
	case c.Verb == "patch":
		old, err := runtime.DefaultUnstructuredConverter.ToUnstructured(o.DeepCopyObject())
		utilruntime.Must(err)
		strategic := c.Header.Get("Content-Type") == string(types.StrategicMergePatchType)
		o = c.put(&unstructured.Unstructured{Object: merge(old, body.Object, strategic)})
	case c.Verb == "delete":
		c.delete(k)
	case c.Verb != "get":
		return c.Refuse(http.StatusMethodNotAllowed)
	}
	c.protobuf = false
	return &Reply{Body: string(c.encode(c.versioned(o)))}
}

// merge applies a JSON merge patch (RFC 7386). A strategic merge patch is treated alike, except for conditions.
func merge(object, patch map[string]any, strategic bool) map[string]any {
	if object == nil {
		object = map[string]any{}
	}
	for name, value := range patch {
		switch value := value.(type) {
		case nil:
			delete(object, name)
		case map[string]any:
			inner, _ := object[name].(map[string]any)
			object[name] = merge(inner, value, strategic)
		case []any:
			if name == "conditions" && strategic {
				old, _ := object[name].([]any)
				value = mergeConditions(old, value)
			}
			object[name] = value
		default:
			object[name] = value
		}
	}
	return object
}

// mergeConditions merges by the type.
func mergeConditions(all, patch []any) []any {
	for _, p := range patch {
		p := p.(map[string]any)
		i := slices.IndexFunc(all, func(c any) bool { return c.(map[string]any)["type"] == p["type"] })
		if i < 0 {
			i, all = len(all), append(all, map[string]any{})
		}
		all[i] = merge(all[i].(map[string]any), p, true)
		if p["$patch"] == "delete" {
			all = slices.Delete(all, i, i+1)
		}
	}
	return all
}
