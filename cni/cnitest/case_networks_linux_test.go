package cnitest_test

import (
	"context"
	"errors"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/ifconfig"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

type bareRequest = cni.Request[struct{}]

// behindNetworks examines a plugin that calls do in ADD, CHECK and DEL, and passes prevResult on.
func behindNetworks(t *testing.T, do func(*bareRequest) error) *cnitest.Report {
	testenv.Kernel(t, testenv.Bridge, testenv.Veth, testenv.MACVLAN)
	return examineChained(t, "chaining/other-networks", do)
}

func examineChained(t *testing.T, id string, do func(*bareRequest) error) *cnitest.Report {
	handle := func(_ context.Context, r *bareRequest) error { return do(r) }
	plugin := cni.Plugin[struct{}]{
		Type: "mine", Check: handle, Del: handle, Status: cni.Ready[struct{}], GC: cni.NoState[struct{}],
		Add: func(_ context.Context, r *bareRequest) (*cni.Result, error) { return r.PrevResult, do(r) },
	}

	target := cnitest.Target{
		Handler: plugin.Handler(), Profile: cnitest.ProfileChained, Config: []byte(`{"type": "mine"}`),
	}
	report, err := cnitest.Examine(t.Context(), target, cnitest.Options{Strict: true, Run: "^" + id + "$"})
	require.NoError(t, err)
	return report
}

func TestMistakesAboutTheNetworkAreFoundAndNamed(t *testing.T) {
	in := func(command cni.Command, do func(*cni.Result)) func(*bareRequest) error {
		return func(r *bareRequest) error {
			if r.Command == command {
				do(r.PrevResult)
			}
			return nil
		}
	}

	for name, test := range map[string]struct {
		mistake  func(*bareRequest) error
		networks string
	}{
		"IPv4 first":  {in(cni.CommandAdd, func(r *cni.Result) { _ = r.IPs[0].Address.Addr().As4() }), "ptp, Cilium"},
		"one IP":      {in(cni.CommandAdd, func(r *cni.Result) { r.IPs = r.IPs[:1] }), "Cilium"},
		"a first one": {in(cni.CommandAdd, func(r *cni.Result) { _ = r.Interfaces[0] }), "older Calico"},
		"an index":    {in(cni.CommandCheck, func(r *cni.Result) { _ = *r.IPs[0].Interface }), "Calico, older Calico"},
		"a host end": {in(cni.CommandAdd, func(r *cni.Result) {
			_ = r.Interfaces[slices.IndexFunc(r.Interfaces, func(i cni.Interface) bool { return i.Sandbox == "" })]
		}), "older Calico, macvlan"},
		"one route": {
			in(cni.CommandAdd, func(r *cni.Result) { r.Routes = r.Routes[:min(len(r.Routes), 1)] }), "Cilium, flannel",
		},
		"DEL trusts mac": {func(r *bareRequest) error {
			listed, _ := r.PrevResult.Interface(r.IfName, r.NetNS.Path)
			if r.Command == cni.CommandDel && listed.MAC == "254" {
				return nil
			}
			return lowerMTU(r)
		}, "AWS VPC CNI"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			outcome := behindNetworks(t, test.mistake).Outcomes[0]
			require.Equal(t, cnitest.Broken, outcome.Verdict, outcome.Reason)

			var named []string
			for _, match := range regexp.MustCompile(`behind ([\w ]+) \(`).FindAllStringSubmatch(outcome.Seen, -1) {
				named = append(named, match[1])
			}
			require.Equal(t, test.networks, strings.Join(slices.Compact(named), ", "), outcome.Seen)
		})
	}
}

// lowerMTU is a sound plugin whose DEL has work to do.
func lowerMTU(r *bareRequest) error {
	return ifconfig.InContainer(r, func(_ *netif.Namespace, i netif.Interface) error {
		if r.Command == cni.CommandDel {
			return i.SetMTU(1500)
		}
		return i.SetMTU(1400)
	})
}

func TestInContainerWorksBehindAllNetworks(t *testing.T) {
	report := behindNetworks(t, lowerMTU)
	require.Equal(t, cnitest.Kept, report.Outcomes[0].Verdict, report.Outcomes[0])
	require.Empty(t, report.Notes)
}

func TestCompletingTheResultOfANetworkIsNoDamage(t *testing.T) {
	report := behindNetworks(t, func(r *bareRequest) error {
		if result := r.PrevResult; r.Command == cni.CommandAdd && result.IPs[0].Interface == nil {
			result.IPs[0].Interface = result.AddInterface(cni.Interface{Name: r.IfName, Sandbox: r.NetNS.Path})
		}
		return nil
	})
	require.Equal(t, cnitest.Kept, report.Outcomes[0].Verdict, report.Outcomes[0])
}

func TestRefusingANetworkIsOnlyANote(t *testing.T) {
	report := behindNetworks(t, func(r *bareRequest) error {
		if r.Command == cni.CommandAdd && len(r.PrevResult.IPs) > 1 {
			return errors.New("dual-stack is not supported")
		}
		return nil
	})

	require.Equal(t, cnitest.Kept, report.Outcomes[0].Verdict, report.Outcomes[0])
	require.Len(t, report.Notes, 1)
	require.Regexp(t, "Cilium.*dual-stack is not supported", report.Notes[0])
}

func TestAPluginMayNeedTheHostEnd(t *testing.T) {
	refusals := 0
	report := behindNetworks(t, func(r *bareRequest) error {
		node, err := netif.Current()
		if err != nil {
			return err
		}
		defer node.Close()

		_, err = ifconfig.HostEnd(r, node)
		if r.Command == cni.CommandAdd && errors.Is(err, netif.ErrWrongKind) {
			refusals++
		}
		return err
	})

	require.Equal(t, 1, refusals)
	require.Equal(t, cnitest.Kept, report.Outcomes[0].Verdict, report.Outcomes[0])
	require.Empty(t, report.Notes)
}

func TestTheFixForArgumentsNamesTheCause(t *testing.T) {
	testenv.Kernel(t, testenv.Veth)
	for fix, trips := range map[string]func(cni.Pod) bool{
		"^ignore unknown arguments":       func(pod cni.Pod) bool { return pod.Name != "" },
		"without K8S_POD_NAMESPACE.*pod$": func(pod cni.Pod) bool { return pod.Name != "" && pod.Namespace == "" },
	} {
		report := examineChained(t, "protocol/arguments", func(r *bareRequest) error {
			if trips(r.Pod()) {
				return errors.New("unexpected arguments")
			}
			return nil
		})
		require.Equal(t, cnitest.Broken, report.Outcomes[0].Verdict)
		require.Regexp(t, fix, report.Outcomes[0].Fix)
	}
}
