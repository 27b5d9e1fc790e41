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

// nodes sends the writes of a source.
type nodes struct {
	client func() *rest.RESTClient // for the next request
	server string

	annotated, conditioned lastPatch // each belongs to one writer
}

// object is a part of a patch.
type object = map[string]any

// A change is a patch for a Node that differs from the wanted values.
type change struct {
	verb, node string
	version    uint64 // of the Node that differs
	field      string // that the patch sets
	values     string // equal for patches that differ only in their times
	kind       types.PatchType
	patch      object
	wake       chan struct{} // of the writer
}

// A lastPatch is the last change of a writer, until the mirror has its values.
type lastPatch struct {
	values        string
	before, after uint64 // the versions of the Node
	stripped      error  // the informer has delivered the patched Node without the values
}

// send patches a Node. An informer may lag, or its transform may remove the patched field. Neither is a reason for the
// same patch again: every node of the cluster would send it after each change of any Node.
func (s *Source) send(ctx context.Context, api *nodes, last *lastPatch, c change) (sent bool, _ error) {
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
	case repeated && c.version == last.before: // the writer pauses, and looks again
	default:
		after, err := api.patch(ctx, c)
		if err != nil {
			return true, err
		}
		last.values, last.before, last.after = c.values, c.version, after
	}
	wait.Notify(c.wake) // a stripped Node does not change the mirror
	return true, last.stripped
}

// patch changes a Node through its subresource status, and returns its new version, or 0 if the answer lacks it.
func (n *nodes) patch(ctx context.Context, c change) (version uint64, _ error) {
	var result rest.Result
	body, err := json.Marshal(c.patch)
	if err == nil {
		result = n.client().Patch(c.kind).Resource("nodes").Name(c.node).SubResource("status").Body(body).
			Timeout(writeTimeout).MaxRetries(0).Do(ctx)
		err = result.Error()
	}
	if err != nil {
		return 0, n.refusal(c.verb, c.node, err, `a ClusterRole with the verb patch on "nodes/status"`)
	}
	var patched corev1.Node
	_ = result.Into(&patched) // the write has succeeded all the same
	return kubewatch.Version(patched.ResourceVersion), nil
}

// refusal adds the fix to the error of a write that needs the role.
func (n *nodes) refusal(verb, name string, err error, role string) error {
	fix := kubewatch.Again
	if apierrors.IsForbidden(err) {
		fix = "let " + role + " be bound to this user"
	}
	return fmt.Errorf("%s Node %q at %s: %w; %s", verb, name, n.server, err, fix)
}
