package kube

import (
	"context"
	"encoding/json"
	"fmt"
	"time"

	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/rest"

	"github.com/cnikit/cnikit/internal/kubewatch"
	"github.com/cnikit/cnikit/internal/wait"
)

const writeTimeout = 30 * time.Second

// apiClient sends a source's writes to the API server.
type apiClient struct {
	client func() *rest.RESTClient // for the next request
	server string

	annotated, conditioned lastPatch // each belongs to one writer
}

// object is a part of a patch.
type object = map[string]any

// A change is a patch for a Node that differs from the wanted values.
type change struct {
	verb, node string
	version    uint64 // the Node's resourceVersion before the patch
	field      string // the field that the patch sets, for messages
	values     string // equal for patches that differ only in their timestamps
	kind       types.PatchType
	patch      object
	wake       chan struct{} // wakes the writer
}

// A lastPatch remembers a writer's last change until its values show up in the mirror.
type lastPatch struct {
	values        string
	before, after uint64 // the Node's resource versions around the patch
	stripped      error  // the informer has delivered the patched Node without the values
}

// sendPatch patches a Node. An informer may lag, or its transform may strip the patched field. Neither is a reason to
// repeat the patch: every agent in the cluster would then send it after each change of any Node.
func (s *Source) sendPatch(ctx context.Context, api *apiClient, last *lastPatch, c change) (sent bool, _ error) {
	if s.opts.Informer == nil {
		_, err := api.patch(ctx, c)
		return true, err
	}

	repeated := last.values == c.values && last.after != 0
	switch {
	case repeated && c.version == last.after:
		last.stripped = fmt.Errorf("%s Node %q: the informer lacks the values that the API server has accepted; "+
			"let its transform keep %s", c.verb, c.node, c.field)
		return false, last.stripped
	case repeated && c.version == last.before: // the informer lags, so the writer pauses and checks again
	default:
		after, err := api.patch(ctx, c)
		if err != nil {
			return true, err
		}
		last.values = c.values
		last.before, last.after = c.version, after
	}

	wait.Notify(c.wake) // a stripped Node does not change the mirror
	return true, last.stripped
}

// patch patches a Node's status subresource. It returns the new resourceVersion, or 0 if the response has none.
func (n *apiClient) patch(ctx context.Context, c change) (version uint64, _ error) {
	var result rest.Result
	body, err := json.Marshal(c.patch)
	if err == nil {
		result = n.client().Patch(c.kind).Resource("nodes").Name(c.node).SubResource("status").Body(body).
			Timeout(writeTimeout).MaxRetries(0).Do(ctx)
		err = result.Error()
	}
	if err != nil {
		return 0, n.explainError(c.verb, c.node, err, `a ClusterRole with the verb patch on "nodes/status"`)
	}

	var patched corev1.Node
	_ = result.Into(&patched) // the write has succeeded all the same
	return kubewatch.Version(patched.ResourceVersion), nil
}

// explainError adds the fix to a failed write's error. role describes the RBAC permission that the write needs.
func (n *apiClient) explainError(verb, name string, err error, role string) error {
	fix := kubewatch.Again
	if apierrors.IsForbidden(err) {
		fix = "bind " + role + " to this user"
	}
	return fmt.Errorf("%s Node %q at %s: %w; %s", verb, name, n.server, err, fix)
}
