package kubewatch

import (
	"context"
	"encoding/json"
	"errors"
	"slices"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/cnikit/cnikit/internal/wait"
)

// discoveryPause is the minimum between two successful discoveries.
const discoveryPause = 10 * time.Second

// Discover polls whether the API server serves the watcher's resource, in one of the known versions or in any other,
// until ctx ends. It calls deliver with each answer or failure. Discovery needs no RBAC permission, but cannot be
// watched. Call it instead of Run.
func (w *Watcher[T]) Discover(ctx context.Context, known []string, deliver func(served bool, failure Failure)) {
	r := w.requests
	defer r.client.close()

	for {
		served, err := r.discover(ctx, known)
		if ctx.Err() != nil {
			return
		}

		if err == nil {
			r.health.clearFailure()
			r.probeTrusted = false
			deliver(served, Failure{})
			wait.Sleep(ctx, jitter(discoveryPause))
			continue
		}

		failure := r.explain("discover", err)
		r.health.fail(failure)
		deliver(false, failure)
		r.backOff(ctx)
	}
}

// discover looks for the resource in the known versions, and then in the group's other versions.
func (r *requests) discover(ctx context.Context, known []string) (bool, error) {
	for _, version := range known {
		if served, err := r.servesIn(ctx, version); served || err != nil {
			return served, err
		}
	}

	var group metav1.APIGroup
	if found, err := r.discoveryPage(ctx, &group, r.Group); !found {
		return false, err
	}

	for _, other := range group.Versions {
		if slices.Contains(known, other.Version) {
			continue
		}
		if served, err := r.servesIn(ctx, other.Version); served || err != nil {
			return served, err
		}
	}
	return false, nil
}

// servesIn reports whether a version of the group has the resource. Other resources may share both.
func (r *requests) servesIn(ctx context.Context, version string) (bool, error) {
	var list metav1.APIResourceList
	if found, err := r.discoveryPage(ctx, &list, r.Group, version); !found {
		return false, err
	}

	if list.APIResources == nil {
		return false, errors.New("the response is not a list of API resources")
	}
	return slices.ContainsFunc(list.APIResources, func(a metav1.APIResource) bool { return a.Name == r.Name }), nil
}

// discoveryPage decodes a page below /apis. A missing page is no error.
func (r *requests) discoveryPage(ctx context.Context, into any, path ...string) (found bool, err error) {
	err = r.send(ctx, func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, probeTimeout)
		defer cancel()

		request := r.client.get().Get().AbsPath(append([]string{"/apis"}, path...)...).MaxRetries(0)
		result := request.SetHeader("Accept", "application/json").Do(ctx)
		if err := result.Error(); err != nil {
			return err
		}

		body, _ := result.Raw() // it has the same error
		return json.Unmarshal(body, into)
	})

	if apierrors.IsNotFound(err) {
		return false, nil
	}
	return err == nil, err
}
