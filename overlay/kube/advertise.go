package kube

import (
	"context"
	"encoding/json"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/apimachinery/pkg/types"

	"github.com/cnikit/cnikit/overlay"
)

// TunnelAnnotation is the annotation of a Node for the field Tunnel of [overlay.Node].
const TunnelAnnotation = "cnikit.io/tunnel"

// An Advertisement has the values that a node publishes for the other nodes. An empty field leaves its annotation unchanged.
type Advertisement struct {
	Node      string
	Tunnel    overlay.Parameters // for [TunnelAnnotation]
	Addresses []netip.Addr       // for [Options].AddressAnnotation
}

// Advertise makes [Source.Run] keep the annotations of a Node equal to a, which replaces the last advertisement. It returns at
// once, and may be called at any time. Run writes only differences, at most once a second, and repeats a failed request.
//
// The program needs the verb patch on nodes/status, which does not allow changes of a Node's spec.
func (s *Source) Advertise(a Advertisement) {
	a.Addresses = slices.Clone(a.Addresses)
	s.advertised.Store(&a)
	notify(s.compare)
}

// advertise writes the advertisement after each change of it or of a Node, until ctx ends.
func (s *Source) advertise(ctx context.Context, api *nodes, m *mirror) {
	failures := 0
	for {
		select {
		case <-ctx.Done():
			return
		case <-s.compare:
		}
		name, missing := s.missing(m)
		var err error
		if len(missing) > 0 {
			err = api.annotate(ctx, name, missing)
		}
		if ctx.Err() == nil && (err != nil) != (failures > 0) {
			s.reportAdvertising(err)
		}
		if failures++; err == nil {
			failures = 0
		}
		if len(missing) == 0 {
			continue
		}
		select {
		case <-ctx.Done():
		case <-time.After(time.Second << min(max(failures-1, 0), 5)):
		}
		if err != nil {
			notify(s.compare)
		}
	}
}

func (s *Source) reportAdvertising(err error) {
	if err != nil {
		s.opts.Log.Warn("the own Node cannot be annotated", "error", err)
	}
	if s.opts.OnAdvertiseError != nil {
		s.opts.OnAdvertiseError(err)
	}
}

// missing returns the annotations that the advertised Node lacks, if it exists.
func (s *Source) missing(m *mirror) (name string, annotations map[string]string) {
	a := s.advertised.Load()
	if a == nil {
		return "", nil
	}
	n, exists := m.get(a.Node)
	if !exists {
		return "", nil
	}
	annotations = map[string]string{}
	if tunnel := a.Tunnel.String(); tunnel != "" && tunnel != n.Tunnel {
		annotations[TunnelAnnotation] = tunnel
	}
	var addresses []string
	for _, addr := range a.Addresses {
		addresses = append(addresses, addr.String())
	}
	if addresses != nil && !slices.Equal(addresses, n.Addresses) {
		annotations[s.opts.AddressAnnotation] = strings.Join(addresses, ",")
	}
	return a.Node, annotations
}

// annotate sets annotations of a Node.
func (n *nodes) annotate(ctx context.Context, name string, annotations map[string]string) error {
	patch, err := json.Marshal(map[string]any{"metadata": map[string]any{"annotations": annotations}})
	if err != nil {
		return err
	}
	err = n.client.Patch(types.MergePatchType).Resource("nodes").Name(name).SubResource("status").Body(patch).
		Timeout(patchTimeout).MaxRetries(0).Do(ctx).Error()
	if err == nil {
		return nil
	}
	fix := again
	if apierrors.IsForbidden(err) {
		fix = `let a ClusterRole with the verb patch on "nodes/status" be bound to this user`
	}
	return fmt.Errorf("annotate Node %q at %s: %w; %s", name, n.server, err, fix)
}
