package fakeapi

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/apimachinery/pkg/runtime/schema"

	"github.com/cnikit/cnikit/internal/wait"
)

// A Request is an entry of the request log.
type Request struct {
	Verb        string // get, list, watch, create, patch or delete
	Resource    string // "" for a path such as /version
	Group       string
	Subresource string
	Namespace   string
	Name        string
	Path        string
	Query       url.Values
	Header      http.Header
	Body        string
	Time        time.Time
}

// Streamed reports whether the request is a streamed list, whose verb is watch.
func (r Request) Streamed() bool { return r.Query.Has("sendInitialEvents") }

// Requests returns all requests so far.
func (s *Server) Requests() []Request {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.requests)
}

// Watches returns the open watches that have sent all their events.
func (s *Server) Watches() (idle []Request) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for c, waits := range s.watches {
		if waits {
			idle = append(idle, c.Request)
		}
	}
	return idle
}

// Sent returns the bytes of all answers so far.
func (s *Server) Sent() int64 { return s.sent.Load() }

// Behavior has the differences from a healthy server of a recent version.
type Behavior struct {
	JSON     bool   // no protobuf
	NoStream bool   // no streamed lists
	Hangs    bool   // no answers
	Warning  string // in each answer

	// Status refuses requests. A key is a verb, a resource, or both, as in "list pods".
	Status map[string]int
}

// Behave changes the behavior, and ends the watches.
func (s *Server) Behave(b Behavior) {
	b.Status = maps.Clone(b.Status)
	s.mu.Lock()
	s.behavior = b
	s.mu.Unlock()
	s.EndWatches(nil)
}

// EndWatches ends the open watches: with nil like a timeout of the server, otherwise like a broken connection.
func (s *Server) EndWatches(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for c := range s.watches {
		c.end(cmp.Or(err, errTimeout))
	}
	clear(s.watches)
}

// Intercept passes each later request to a function, which returns nil for the ordinary answer. Calls are concurrent,
// and may block or use the server. A nil function ends the interception.
func (s *Server) Intercept(f func(Request) *Reply) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.intercept = f
}

// Hold delays the lists and watch events of the requests that a function selects, until a later call no longer selects
// them. A held list is outdated when it arrives. The function must not use the server; nil selects nothing.
func (s *Server) Hold(selects func(Request) bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.held = selects
	s.wake()
}

// A Reply replaces the ordinary answer.
type Reply struct {
	Err    error // the connection breaks; without sockets the client gets this error
	Hangs  bool  // there is no answer
	Code   int   // default 200
	Header http.Header
	Body   string
	Later  []string // further parts of the body, each after Pause
	Pause  time.Duration
	Open   bool // the body stays open, like a watch
}

// Refuse returns the answer of a real server with a status code.
func (r Request) Refuse(code int) *Reply {
	resource := schema.GroupResource{Resource: r.Resource}
	err := apierrors.NewGenericServerResponse(code, r.Verb, resource, r.Name, "", 0, true)
	if code == http.StatusConflict && r.Verb == "create" {
		err = apierrors.NewAlreadyExists(resource, r.Name)
	}
	if code == http.StatusForbidden {
		const user = "system:serviceaccount:kube-system:cnikit"
		reason := fmt.Sprintf("User %q cannot %s resource %q", user, r.Verb, r.Resource)
		err = apierrors.NewForbidden(resource, r.Name, errors.New(reason))
	}
	body, _ := json.Marshal(statusOf(err))
	return &Reply{Code: code, Body: string(body)}
}

func (c *call) reply(r *Reply) error {
	if r.Err != nil {
		return r.Err
	}
	if r.Hangs {
		<-c.ctx.Done()
		return c.ctx.Err()
	}
	maps.Copy(c.w.Header(), r.Header)
	c.w.WriteHeader(cmp.Or(r.Code, http.StatusOK))
	c.write([]byte(r.Body))
	for _, part := range r.Later {
		c.flush()
		if !wait.Sleep(c.ctx, r.Pause) {
			return c.ended()
		}
		c.write([]byte(part))
	}
	if !r.Open {
		return nil
	}
	c.flush()
	<-c.ctx.Done()
	return c.ended()
}
