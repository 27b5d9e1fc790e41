package kube

import (
	"context"
	"fmt"
	"net/http"
	"net/netip"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/apimachinery/pkg/api/validation"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/util/validation/field"

	"github.com/cnikit/cnikit/overlay/policy"
)

func podCIDRs(string) []netip.Prefix {
	return []netip.Prefix{netip.MustParsePrefix("10.0.0.0/24"), netip.MustParsePrefix("fd00::/64")}
}

func published(p *corev1.Pod, message string) *corev1.Pod {
	p.Status.Conditions = []corev1.PodCondition{
		{Type: "cnikit.io/Addresses", Status: corev1.ConditionTrue, Message: message},
	}
	return p
}

// publishing is a running publisher with its last error.
type publishing struct {
	*Publisher
	err error
}

func (c *cluster) publish(running ...policy.Attachment) *publishing {
	publisher, err := NewPublisher(c.config())
	require.NoError(c, err)
	p := &publishing{Publisher: publisher}
	for _, a := range running {
		p.Attach(a)
	}
	c.background(func(ctx context.Context) error { return p.Run(ctx, func(err error) { p.err = err }) })
	c.start(Options{Publisher: publisher, PodCIDRs: podCIDRs})
	return p
}

func attachment(name, addresses string) policy.Attachment {
	return policy.Attachment{
		ID: name + addresses, Namespace: "shop", Name: name, UID: name + "@a", Addresses: parseAddresses(addresses),
	}
}

// wrote requires the patches since the last call.
func (c *cluster) wrote(want ...string) {
	c.Helper()
	c.pass(0)
	require.Equal(c, want, c.patches)
	c.patches = nil
}

func TestPublishedAddressesFollowTheSandbox(t *testing.T) {
	inCluster(t, func(c *cluster) {
		c.put(apiPolicy("shop", fromPods))
		p := c.publish()
		first, second, third := attachment("web", "10.0.0.2 fd00::2"), attachment("web", "10.0.0.3"),
			attachment("web", "10.0.0.4")
		p.Attach(first)
		c.wrote()
		c.put(apiPod("web", "a")) // the notice has overtaken the watch
		c.wrote("web: 10.0.0.2 fd00::2")
		c.has("web@a 10.0.0.2 fd00::2")

		p.Detach(first.ID)
		c.wrote("web: withdrawn")
		c.has("web@a")

		p.Attach(second)
		c.wrote("web: 10.0.0.3")
		c.report("web", "10.0.0.3")
		p.Detach(second.ID)
		c.wrote()

		p.Attach(third)
		c.wrote("web: 10.0.0.4 instead of 10.0.0.3")
		c.has("web@a 10.0.0.4")
		c.report("web", "10.0.0.5")
		c.wrote("web: 10.0.0.4 instead of 10.0.0.5")
		p.Attach(attachment("web", "10.0.0.5")) // the DEL was missed
		c.wrote("web: withdrawn")
		c.has("web@a 10.0.0.5")
	})
}

func TestAnotherNetworkHasItsOwnCondition(t *testing.T) {
	inCluster(t, func(c *cluster) {
		c.put(apiPolicy("shop", fromPods))
		c.put(published(apiPod("web", "a"), "10.0.0.9"))
		c.put(published(apiPod("far", "b"), "10.0.0.8"))
		p, err := NewPublisher(c.config())
		require.NoError(c, err)
		c.background(func(ctx context.Context) error { return p.Run(ctx, nil) })
		c.start(Options{Publisher: p, PodCIDRs: podCIDRs, AnnotationPrefix: "mynet.example.com"})
		c.wrote()
		c.has("web@a", "far@b")

		p.Attach(attachment("web", "10.0.0.2"))
		c.wrote("web: 10.0.0.2")
		c.has("web@a 10.0.0.2", "far@b")
		messages := map[string]string{}
		for _, condition := range c.api.Get("pods", "shop/web").(*corev1.Pod).Status.Conditions {
			messages[string(condition.Type)] = condition.Message
		}
		require.Equal(c,
			map[string]string{"cnikit.io/Addresses": "10.0.0.9", "mynet.example.com/Addresses": "10.0.0.2"}, messages)
	})
}

func TestPublisherWritesOnlyForPoliciesThatNeedIt(t *testing.T) {
	inCluster(t, func(c *cluster) {
		c.put(apiPod("web", "a"))
		c.put(apiPod("successor", "a"))
		c.put(apiPod("far", "b"))
		former := attachment("successor", "10.0.0.3")
		former.UID = "former"
		c.publish(attachment("web", "10.0.0.2"), former, attachment("far", "10.0.0.4"))
		c.put(apiPolicy("shop", denyAll))
		c.put(apiPolicy("other", fromPods))
		c.wrote()
		c.put(apiPolicy("other", `{"ingress":[{"from":[{"namespaceSelector":{}}]}]}`))
		c.wrote("web: 10.0.0.2")
	})
}

func TestRestartOfThePublisherWritesTheDifference(t *testing.T) {
	inCluster(t, func(c *cluster) {
		c.put(apiPolicy("shop", fromPods))
		c.put(published(apiPod("starting", "a"), "10.0.0.2"))
		c.put(published(apiPod("running", "a", "10.0.0.3"), "10.0.0.3"))
		c.put(published(apiPod("ended", "a"), "10.0.0.4"))
		c.publish(attachment("starting", "10.0.0.2"), attachment("running", "10.0.0.3"))
		c.wrote("ended: withdrawn")
	})
}

func TestPublisherBacksOff(t *testing.T) {
	inCluster(t, func(c *cluster) {
		c.put(apiPolicy("shop", fromPods))
		for _, name := range []string{"refused", "web", "busy", "later"} {
			c.put(apiPod(name, "a"))
		}
		codes := map[string]int{"refused": http.StatusForbidden, "busy": http.StatusTooManyRequests}
		c.refusal = func(pod string) int { return codes[pod] }
		p := c.publish(attachment("refused", "10.0.0.2"))
		c.pass(3 * time.Minute)
		require.ErrorContains(c, p.err, "add the verb patch on pods/status")
		require.InDelta(c, 9, len(c.patches), 3)
		c.patches = nil
		p.Attach(attachment("web", "10.0.0.3"))
		c.wrote("web: 10.0.0.3")

		c.do(func() { delete(codes, "refused") })
		c.pass(time.Minute)
		c.wrote("refused: 10.0.0.2")
		require.NoError(c, p.err)

		p.Attach(attachment("busy", "10.0.0.4"))
		c.wrote("busy: 10.0.0.4")
		p.Attach(attachment("later", "10.0.0.5"))
		c.pass(19 * time.Second)
		c.wrote()
		c.do(func() { clear(codes) })
		c.pass(time.Second)
		require.ElementsMatch(c, []string{"busy: 10.0.0.4", "later: 10.0.0.5"}, c.patches)
	})
}

func TestAMissingPermissionCostsOneRequestForEachPod(t *testing.T) {
	inCluster(t, func(c *cluster) {
		const pods = 100
		c.put(apiPolicy("shop", fromPods))
		c.refusal = func(string) int { return http.StatusForbidden }
		p := c.publish()

		for i := range pods {
			name := fmt.Sprint("web", i)
			c.put(apiPod(name, "a"))
			p.Attach(attachment(name, fmt.Sprint("10.0.0.", i+2)))
			c.pass(3 * time.Second)
		}
		c.pass(5 * time.Minute)
		require.ErrorContains(c, p.err, "add the verb patch on pods/status")

		// In ten minutes, there are five early retries, and then one every 30 to 60 seconds.
		require.InDelta(c, pods+18, len(c.patches), 7)

		c.do(func() { c.refusal, c.patches = func(string) int { return 0 }, nil })
		c.pass(time.Minute + 5*time.Second)
		require.NoError(c, p.err)
		require.Len(c, c.patches, pods)
	})
}

// A StatefulSet may replace a Pod while a write for it is under way.
func TestAReplacedPodIsNoFailure(t *testing.T) {
	inCluster(t, func(c *cluster) {
		c.put(apiPolicy("shop", fromPods))
		c.put(apiPod("web", "a"))
		c.refusal = func(string) int { return http.StatusConflict }
		p := c.publish(attachment("web", "10.0.0.2"))

		c.pass(time.Minute)
		c.wrote("web: 10.0.0.2")
		require.NoError(c, p.err)
	})

	invalid := func(path *field.Path) error {
		return apierrors.NewInvalid(schema.GroupKind{Kind: "Pod"}, "web", validation.ValidateImmutableField(1, 2, path))
	}
	require.True(t, isPodGone(invalid(field.NewPath("metadata", "uid"))))
	require.False(t, isPodGone(invalid(field.NewPath("spec"))))
}

// The agent would log each new text as a new fault, and the last one as resolved.
func TestLastingRefusalsKeepTheirText(t *testing.T) {
	inCluster(t, func(c *cluster) {
		c.put(apiPolicy("shop", fromPods))
		c.put(apiPod("db", "a"))
		c.put(apiPod("web", "a"))
		c.refusal = func(string) int { return http.StatusForbidden }
		p := c.publish(attachment("db", "10.0.0.2"), attachment("web", "10.0.0.3"))

		c.pass(time.Second)
		first := p.err
		require.Error(c, first)
		for range 20 {
			c.pass(20 * time.Second)
			require.EqualError(c, p.err, first.Error())
		}
	})
}

func TestReadersVerifyPublishedAddresses(t *testing.T) {
	inCluster(t, func(c *cluster) {
		c.put(apiPolicy("shop", fromPods))
		c.put(apiPod("db", "a"))
		c.put(published(apiPod("good", "b"), "10.0.0.2 fd00::2"))
		c.put(published(apiPod("reported", "b", "10.0.0.3"), "10.0.0.4"))
		c.put(published(apiPod("outdated", "b", "10.0.0.5"), "10.0.0.6 instead of 10.0.0.7"))
		c.put(published(apiPod("foreign", "b"), "10.0.0.8 fd01::8"))
		c.put(published(apiPod("many", "b"), "10.0.0.9 10.0.0.10 10.0.0.11"))
		c.put(published(apiPod("text", "b"), "10.0.0.12 x"))
		var known atomic.Bool
		c.start(Options{PodCIDRs: func(node string) []netip.Prefix {
			if !known.Load() {
				return nil
			}
			return podCIDRs(node)
		}})
		others := []string{"db@a", "reported@b 10.0.0.3", "outdated@b 10.0.0.5", "foreign@b", "many@b", "text@b"}
		c.has(append(others, "good@b")...)
		known.Store(true)
		c.pass(reviewPause)
		c.has(append(others, "good@b 10.0.0.2 fd00::2")...)
	})
}
