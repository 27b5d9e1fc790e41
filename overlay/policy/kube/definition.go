package kube

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"

	"github.com/cnikit/cnikit/internal/kubewatch"
	"github.com/cnikit/cnikit/overlay/policy"
)

const (
	clusterGroup   = "policy.networking.k8s.io"
	clusterPlural  = "clusternetworkpolicies"
	definitionName = clusterPlural + "." + clusterGroup

	guessPause = 5 * time.Second // at least, between two searches at a server that lacks the API for CRDs
)

// clusterVersions returns the versions that ConvertClusterPolicy reads, the preferred one first.
func clusterVersions() []string { return []string{"v1beta1", "v1alpha2"} }

// A definition is a CustomResourceDefinition.
type definition struct {
	metav1.TypeMeta   `json:",inline"`
	metav1.ObjectMeta `json:"metadata"`

	Spec struct {
		Versions []struct {
			Name   string `json:"name"`
			Served bool   `json:"served"`
		} `json:"versions"`
	} `json:"spec"`
	Status struct {
		Conditions []struct {
			Type   string `json:"type"`
			Status string `json:"status"`
		} `json:"conditions"`
	} `json:"status"`
}

// DeepCopyObject implements [runtime.Object].
func (d *definition) DeepCopyObject() runtime.Object {
	c := *d
	d.DeepCopyInto(&c.ObjectMeta)
	c.Spec.Versions, c.Status.Conditions = slices.Clone(d.Spec.Versions), slices.Clone(d.Status.Conditions)
	return &c
}

// An offer is the way in which the API server serves ClusterNetworkPolicies. The zero value: it does not.
type offer struct {
	version string // to watch
	foreign string // the served versions, if all are unknown
	guessed bool   // the server lacks the API for CRDs
}

func offerOf(d *definition) (_ offer, wanted bool) {
	var served []string
	for _, v := range d.Spec.Versions {
		if v.Served {
			served = append(served, v.Name)
		}
	}
	established := false // before that, the API server does not accept objects
	for _, c := range d.Status.Conditions {
		established = established || c.Type == "Established" && c.Status == "True"
	}
	for _, v := range clusterVersions() {
		if slices.Contains(served, v) {
			return offer{version: v}, established
		}
	}
	return offer{foreign: fmt.Sprint(served)}, established
}

// latestOffer is the store for the one definition. It is nil until the first list.
type latestOffer struct{ atomic.Pointer[offer] }

func (l *latestOffer) Replace(all []offer, _ string) { l.Set(append(all, offer{})[0]) }
func (l *latestOffer) Set(o offer) bool              { l.Store(&o); return true }
func (l *latestOffer) Delete(offer) bool             { return l.Set(offer{}) }

// addClusterPolicies watches the definition, and the policies while it exists. Unlike repeated requests for the
// policies, this watch notices them at once and does not load the API server. It also distinguishes an absent
// definition from one of another version.
func (j *join) addClusterPolicies() error {
	resource := kubewatch.Resource{
		Group: "apiextensions.k8s.io", Kind: "CustomResourceDefinition", Name: "customresourcedefinitions",
		Fields: "metadata.name=" + definitionName,
	}
	follower, err := newFollower(j.run.Source, resource, offerOf)
	if err != nil {
		return err
	}
	j.run.followers = append(j.run.followers, func(ctx context.Context) {
		var latest latestOffer
		var followed *offer
		stop := func() {}
		follower.Run(ctx, &latest, func(failure kubewatch.Failure) {
			now := latest.Load()
			// After a guess, the requests for the policies report the outages, and notice their end sooner.
			if now == nil && (followed != nil || apierrors.IsNotFound(failure.Err)) {
				now, failure = &offer{guessed: true}, kubewatch.Failure{}
			}
			if now != nil && (followed == nil || *now != *followed) {
				stop()
				followed, stop = now, spawn(ctx, func(ctx context.Context) { j.followOffer(ctx, *now) })
			}
			j.run.report(resource.Name, failure)
		})
		stop()
	})
	return nil
}

// spawn runs a function in the background. stop cancels it, and waits for it.
func spawn(ctx context.Context, do func(context.Context)) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	running.Go(func() { do(ctx) })
	return func() {
		cancel()
		running.Wait()
	}
}

func (j *join) followOffer(ctx context.Context, o offer) {
	switch {
	case o.version != "":
		j.followVersion(ctx, o.version, func(error) bool { return false })
	case o.foreign != "":
		j.run.report(clusterPlural, kubewatch.Failure{Cause: o.foreign, Err: fmt.Errorf(
			"watch %s: the CRD serves the versions %s; let it serve one of %v, or upgrade this program",
			clusterPlural, o.foreign, clusterVersions())})
	case o.guessed:
		for {
			for _, version := range clusterVersions() {
				if j.followVersion(ctx, version, apierrors.IsNotFound); ctx.Err() != nil {
					return
				}
			}
			j.clearClusterPolicies()
			sleep(ctx, guessPause+rand.N(guessPause))
		}
	default:
		j.clearClusterPolicies()
	}
}

func (j *join) clearClusterPolicies() {
	j.changePolicies(func() { clusterSink{j}.Replace(nil) })
	j.run.report(clusterPlural, kubewatch.Failure{})
}

// followVersion returns when ctx ends, or after an error for which final is true.
func (j *join) followVersion(ctx context.Context, version string, final func(error) bool) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	resource := kubewatch.Resource{
		Group: clusterGroup, Version: version, Kind: "ClusterNetworkPolicy", Name: clusterPlural,
		NotFound: "the CRD " + definitionName + " may have just changed; " + kubewatch.Again,
	}
	report := func(failure kubewatch.Failure) { j.run.report(clusterPlural, failure) }
	persist(ctx, func(ctx context.Context) error {
		follower, err := newFollower(j.run.Source, resource, clusterPolicyOf)
		if err != nil {
			return err
		}
		q := &queue[policy.ClusterPolicy]{keyOf: func(p policy.ClusterPolicy) key { return key{name: p.Name} }}
		return follower.Feed(ctx, q, func(failure kubewatch.Failure) {
			if final(failure.Err) {
				cancel()
				return
			}
			j.changePolicies(func() { q.deliver(clusterSink{j}) })
			report(failure)
		})
	}, report)
}

// A clusterObject is a ClusterNetworkPolicy. A fault in its spec does not fail the list.
type clusterObject struct {
	metav1.TypeMeta   `json:",inline"`
	metav1.ObjectMeta `json:"metadata"`

	Spec any `json:"spec"`
}

// DeepCopyObject implements [runtime.Object].
func (o *clusterObject) DeepCopyObject() runtime.Object {
	c := *o
	o.DeepCopyInto(&c.ObjectMeta)
	c.Spec = runtime.DeepCopyJSONValue(o.Spec)
	return &c
}

func clusterPolicyOf(o *clusterObject) (policy.ClusterPolicy, bool) {
	return ConvertClusterPolicy(map[string]any{"metadata": map[string]any{"name": o.Name}, "spec": o.Spec}), true
}
