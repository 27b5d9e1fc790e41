package kube

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"time"

	"k8s.io/apimachinery/pkg/types"

	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay"
)

// TunnelAnnotation is the Node annotation that holds the node's tunnel parameters, such as
// "port=4789,vni=5000,mtu=1450"; each key is optional. It is set by an agent that advertises, or by an operator.
const TunnelAnnotation = "cnikit.io/tunnel"

// DataAnnotationPrefix is the prefix of the annotations with values for the backends, one for each key, such as
// "data.cnikit.io/publicKey". They are set by an agent that advertises data, or by an operator.
const DataAnnotationPrefix = "data.cnikit.io/"

// An Advertisement has the values that a node publishes for the other nodes. An empty field leaves its
// annotation unchanged.
type Advertisement struct {
	Node      string
	Tunnel    overlay.Parameters // for [TunnelAnnotation]
	Addresses []netip.Addr       // for [Options].AddressAnnotation
	Public    string             // for [PublicAddressAnnotation]

	// Data is for the annotations with [DataAnnotationPrefix]. Nil leaves them unchanged. Any other map, also an empty
	// one, is the complete set: other keys are removed, whoever wrote them. A value that [overlay.ValidData] refuses is
	// omitted, and reported to [Options].OnAdvertiseError.
	Data map[string]string
}

// Advertise makes [Source.Run] keep the annotations of a Node equal to a, which replaces the last advertisement.
// It returns at once, and may be called at any time. Run writes only differences, at most once a second, and repeats a
// failed request.
//
// The program needs the verb patch on nodes/status, which does not allow changes of a Node's spec.
func (s *Source) Advertise(a Advertisement) {
	a.Addresses = slices.Clone(a.Addresses)
	a.Data = maps.Clone(a.Data)
	s.advertised.Store(&a)
	wait.Notify(s.compare)
}

// A writer keeps one kind of data up to date in the API.
type writer struct {
	wake    chan struct{}
	write   func(context.Context, *apiClient, *mirror) (sent bool, _ error)
	failure string // for the log
	onError func(error)
}

// writers returns the writers of the local Node's annotations, of its NetworkUnavailable condition, and of Events.
// Without a client configuration, each of their writes fails.
func (s *Source) writers() []writer {
	all := []writer{
		{s.compare, s.writeAnnotations, "cannot annotate this agent's Node", s.opts.OnAdvertiseError},
		{s.compareCondition, s.writeCondition, "cannot set the condition of this agent's Node", s.opts.OnConditionError},
		{s.events.filled, s.writeEvent, "Events cannot be recorded", s.opts.OnEventError},
	}

	if s.config == nil {
		for i := range all {
			all[i].write = func(context.Context, *apiClient, *mirror) (bool, error) {
				return false, errors.New("write to Kubernetes: the configuration of the API server is nil; pass it to New")
			}
		}
	}
	return all
}

// run writes after each wake-up, until ctx ends. It pauses after a request, up to 32 seconds after failures.
func (w writer) run(ctx context.Context, log *slog.Logger, api *apiClient, m *mirror) {
	failing, failures := false, 0
	for {
		select {
		case <-ctx.Done():
			return
		case <-w.wake:
		}

		sent, err := w.write(ctx, api, m)
		changed := ctx.Err() == nil && (err != nil) != failing
		if changed && err != nil {
			log.Warn(w.failure, "error", err)
		}
		if changed && w.onError != nil {
			w.onError(err)
		}

		failing = err != nil
		failures++
		if err == nil || !sent { // only a failed request is worth retrying
			failures = 0
		} else {
			wait.Notify(w.wake)
		}
		if sent {
			wait.Sleep(ctx, time.Second<<min(max(failures-1, 0), 5))
		}
	}
}

// writeAnnotations patches the annotations that differ from the advertisement.
func (s *Source) writeAnnotations(ctx context.Context, api *apiClient, m *mirror) (sent bool, _ error) {
	a := s.advertised.Load()
	if a == nil {
		return false, nil
	}

	valid, invalid := overlay.ValidData(a.Data) // the API server would refuse the whole patch for one key
	if invalid != nil {
		invalid = fmt.Errorf("annotate Node %q: %w", a.Node, invalid)
	}

	n, last, exists := m.get(a.Node)
	if !exists {
		return false, invalid
	}

	annotations := m.reader.keys.missingAnnotations(a, n, last.public)
	if a.Data != nil {
		maps.Copy(annotations, m.reader.keys.dataPatch(n.Data, valid))
	}
	if len(annotations) == 0 {
		api.annotated = lastPatch{}
		return false, invalid
	}

	sent, err := s.sendPatch(ctx, api, &api.annotated, change{
		verb: "annotate", node: a.Node, version: last.version, field: "metadata.annotations", values: fmt.Sprint(annotations),
		kind: types.MergePatchType, patch: object{"metadata": object{"annotations": annotations}}, wake: s.compare,
	})
	return sent, errors.Join(err, invalid)
}

// dataPatch returns the annotations that change a Node's data. In a merge patch, null removes a key.
func (k keys) dataPatch(has, want map[string]string) object {
	annotations := object{}
	for key := range has {
		if _, stays := want[key]; !stays {
			annotations[k.data+key] = nil
		}
	}
	for key, value := range want {
		if old, ok := has[key]; !ok || old != value {
			annotations[k.data+key] = value
		}
	}
	return annotations
}

// missingAnnotations returns the tunnel and address annotations in which a Node differs from the advertisement. public
// is the current value of its PublicAddressAnnotation.
func (k keys) missingAnnotations(a *Advertisement, n overlay.Node, public string) object {
	annotations := object{}
	if tunnel := a.Tunnel.String(); tunnel != "" && tunnel != n.Tunnel {
		annotations[k.tunnel] = tunnel
	}
	if a.Public != "" && a.Public != public {
		annotations[k.public] = a.Public
	}

	has := n.Addresses
	if strings.TrimSpace(public) != "" {
		has = n.Private
	}
	var addresses []string
	for _, addr := range a.Addresses {
		addresses = append(addresses, addr.String())
	}
	if addresses != nil && !slices.Equal(addresses, has) {
		annotations[k.address] = strings.Join(addresses, ",")
	}
	return annotations
}
