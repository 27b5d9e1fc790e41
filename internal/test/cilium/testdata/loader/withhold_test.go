package loader

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/cilium/cilium/pkg/k8s/apis/cilium.io/v2alpha1"
	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/datapathtest"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/extension/extensiontest"
)

const (
	hooked     = "cil_from_container"
	dropped    = 2
	bestEffort = v2alpha1.AttachmentPolicyBestEffort
)

// serveFilter starts an extension whose hook drops all packets. It calls before at the start of each load.
func (n node) serveFilter(before func(ctx context.Context, pod string) error) {
	spec := withBTF(extension.Pod, "__sk_buff")
	hook := spec.Programs[hooked]
	hook.Instructions = asm.Instructions{
		asm.Mov.Imm(asm.R0, dropped).WithMetadata(hook.Instructions[0].Metadata), asm.Return(),
	}
	spec.Programs = map[string]*ebpf.ProgramSpec{hooked: hook}

	extensiontest.Start(n.t, n.socket, func(ctx context.Context, socket string) error {
		return extension.Serve(ctx, extension.Server{
			Socket: socket,
			Prepare: func(context.Context, *extension.Request) (extension.Answer, error) {
				return extension.Answer{Hooks: []extension.Hook{{Entrypoint: hooked, Kind: datapath.Pre, Program: hooked}}}, nil
			},
			Instrument: func(ctx context.Context, l *extension.Loaded) error {
				if err := before(ctx, l.Context.PodName); err != nil {
					return err
				}
				return l.Load(spec.Copy(), nil)
			},
		})
	})
}

// startPod retries with new sandboxes, as the kubelet does, and reports whether the pod has got the hook.
func (n node) startPod(name string) (hasHook bool) {
	var failure error
	for sandbox := range 5 {
		programs, err := n.loadPod(n.t.Context(), bestEffort, name, fmt.Sprint("lxc-", name, sandbox))
		if err == nil {
			return datapathtest.Run(n.t, programs[hooked], make([]byte, 64)).Verdict == dropped
		}
		failure = err
	}
	n.t.Fatalf("%s does not start despite BestEffort: %v", name, failure)
	return false
}

func TestLoaderKeepsTheHooksOfOtherPods(t *testing.T) {
	n, deleting := newNode(t), make(chan context.CancelFunc, 1)
	ended := make(chan struct{})
	n.serveFilter(func(ctx context.Context, pod string) error {
		switch {
		case strings.HasPrefix(pod, "bad"):
			return errors.New("this pod has invalid settings")
		case strings.HasPrefix(pod, "deleted"):
			defer func() { ended <- struct{}{} }()
			(<-deleting)()
			<-ctx.Done()
			return ctx.Err()
		}
		return nil
	})

	for i := range 2 {
		require.False(t, n.startPod(fmt.Sprint("bad", i)))
		require.True(t, n.startPod(fmt.Sprint("web", i)))
	}

	for i := range 3 {
		ctx, cancel := context.WithCancel(t.Context())
		deleting <- cancel
		_, err := n.loadPod(ctx, bestEffort, fmt.Sprint("deleted", i), "lxc")
		require.Error(t, err)
		<-ended
	}
	require.True(t, n.startPod("db"))
}

func TestLoaderStartsPodsBesideARefusedRelease(t *testing.T) {
	n := newNode(t)
	n.serveFilter(func(context.Context, string) error { return errors.New("refused by the verifier") })
	require.False(t, n.startPod("one"))
	require.False(t, n.startPod("two"))

	_, err := n.loadPod(t.Context(), bestEffort, "three", "lxc")
	require.NoError(t, err, "from the third pod on, not even the first load fails")
}
