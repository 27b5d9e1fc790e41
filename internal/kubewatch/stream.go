package kubewatch

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/go-logr/logr"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/watch"

	"github.com/cnikit/cnikit/internal/wait"
)

// settleTime is how long a watch must last to count as working. The API server accepts a watch before it checks the
// resource version, and then sends the missed events.
const settleTime = time.Second

var errShort = errors.New(
	"the watch closed immediately; a proxy may be buffering responses, or the server is shutting down")

// A stream converts the events of a watch for the reflector, and decides how the reflector continues after them.
type stream struct {
	*requests
	source watch.Interface
	events chan watch.Event // unbuffered; closed when run ends
	heard  chan struct{}    // see limitSilence

	ctx  context.Context // until Stop
	stop context.CancelFunc
	end  context.CancelFunc // of the request
}

// open sends the request of a watch. The caller starts [stream.run].
func (r *requests) open(ctx context.Context, o metav1.ListOptions) (*stream, error) {
	var limit time.Duration
	if o.TimeoutSeconds != nil {
		limit = time.Duration(*o.TimeoutSeconds) * time.Second
	}
	o.Watch = true

	s := &stream{
		requests: r, events: make(chan watch.Event), heard: make(chan struct{}, 1),
		source: watch.NewEmptyWatch(), end: func() {},
	}
	s.ctx, s.stop = context.WithCancel(ctx)

	err := r.send(s.ctx, func(ctx context.Context) error {
		ctx, s.end = context.WithTimeout(ctx, limit+watchGrace)
		source, err := r.request(o).Timeout(limit).Watch(limitSilence(ctx, s.heard))
		if err == nil {
			s.source = source
		}
		return err
	})
	if err != nil {
		s.release()
		return nil, err
	}
	return s, nil
}

// limitSilence returns a context that is canceled if heard receives nothing for listTimeout. Closing heard lifts the
// limit.
func limitSilence(ctx context.Context, heard <-chan struct{}) context.Context {
	ctx, cancel := context.WithCancelCause(ctx)
	go func() {
		for open := true; open; {
			select {
			case <-ctx.Done():
				return
			case _, open = <-heard:
			case <-time.After(listTimeout):
				cancel(fmt.Errorf("the API server has sent nothing for %v", listTimeout))
			}
		}
	}()
	return ctx
}

// ResultChan implements [watch.Interface].
func (s *stream) ResultChan() <-chan watch.Event { return s.events }

// Stop implements [watch.Interface]. It returns when run has ended.
func (s *stream) Stop() {
	s.stop()
	for open := true; open; {
		_, open = <-s.events
	}
}

func (s *stream) run(relay func()) {
	defer close(s.events)
	defer s.release()
	relay()
}

func (s *stream) release() {
	s.source.Stop()
	s.end()
	s.stop()
}

// sendEvent waits until the reflector takes an event. It reports false after Stop.
func (s *stream) sendEvent(event watch.Event) bool {
	select {
	case s.events <- event:
	case <-s.ctx.Done():
	}
	return s.ctx.Err() == nil
}

// translate returns an event with the converted object, and the original object.
func (s *stream) translate(event watch.Event) (watch.Event, Object, error) {
	object, ok := event.Object.(Object)
	if !ok {
		err := apierrors.FromObject(event.Object)
		s.health.delayNext(0, err)
		return event, nil, err
	}

	if event.Type != watch.Bookmark {
		if event.Object, ok = s.convert(object); !ok {
			event.Type = watch.Deleted
		}
	}
	return event, object, nil
}

// relayList passes the events of a streamed list, and then of the watch that it becomes.
func (s *stream) relayList() {
	s.listTruncated = true // until the bookmark that ends the list
	for {
		var event watch.Event
		select {
		case <-s.ctx.Done():
		case event = <-s.source.ResultChan():
		}
		if event.Object == nil { // the stream has ended
			return
		}
		wait.Notify(s.heard)

		event, object, err := s.translate(event)
		if err != nil {
			logr.FromContextOrDiscard(s.ctx).Error(err, "a streamed list has failed", "resource", s.Name)
			return
		}
		if !s.sendEvent(event) {
			return
		}

		if event.Type == watch.Bookmark && object.GetAnnotations()[metav1.InitialEventsAnnotationKey] == "true" {
			s.listTruncated = false
			s.relayWatch(object.GetResourceVersion(), false)
			return
		}
	}
}

// relayWatch passes the events of a watch, and handles its end.
func (s *stream) relayWatch(from string, resumed bool) {
	close(s.heard) // unlike a list, a watch may be silent

	// The reflector takes this bookmark after it has stored the list. Without an event, it would list again after
	// a short watch.
	bookmark := s.newObject()
	bookmark.SetResourceVersion(from)
	if !s.sendEvent(watch.Event{Type: watch.Bookmark, Object: bookmark}) {
		return
	}
	if !resumed && s.brokenWatches < 2 {
		s.health.clearFailure()
	}

	err := s.relayEvents(from)
	if err == nil || s.ctx.Err() != nil {
		return
	}

	if !expired(err) {
		s.brokenWatches++
		if s.brokenWatches == 1 && temporary(err) && !apierrors.IsTooManyRequests(err) {
			return // the reflector resumes at once
		}
	}

	var status apierrors.APIStatus
	if errors.As(s.interrupted(s.ctx, err), &status) {
		reason := status.Status()
		s.sendEvent(watch.Event{Type: watch.Error, Object: &reason})
	}
}

// relayEvents passes events until the watch ends. It returns nil if the watch has worked: it ended without an error
// after [settleTime] or after a new resource version.
func (s *stream) relayEvents(from string) error {
	settled := time.After(settleTime)
	var result error = unanswered{errShort}
	for {
		select {
		case <-s.ctx.Done():
			return nil
		case <-settled:
			result = nil
			s.watchWorks()
			s.health.clearFailure()
		case event, open := <-s.source.ResultChan():
			if !open {
				return result
			}

			event, object, err := s.translate(event)
			if err != nil {
				return err
			}
			if object.GetResourceVersion() != from {
				result = nil
				s.watchWorks()
			}
			s.sendEvent(event)
		}
	}
}

// watchWorks forgets the broken watches, and lets the next successful probe reset the back-off.
func (s *stream) watchWorks() { s.brokenWatches, s.probeTrusted = 0, false }
