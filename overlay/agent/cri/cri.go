// Package cri is the feature of package agent that asks the container runtime for its pods, by Kubernetes' Container
// Runtime Interface. With that list, GC also finds the pods that have ended without a DEL.
package cri

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"net/url"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	criapi "k8s.io/cri-api/pkg/apis/runtime/v1"

	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/internal/cli"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
)

// Feature returns the feature. socket is the default for -cri-socket; if that flag is empty, the feature is off.
func Feature(socket string) agent.Feature {
	return agent.Feature{
		Name: "cri", Title: "Forgotten pods",
		Flags: cli.Yielding(func(f *flag.FlagSet) {
			cli.PathVar(f, &socket, "cri-socket", socket, "`path` of the CRI socket for listing pods, such as "+
				"/run/containerd/containerd.sock; empty: use -result-cache")
		}),
		Configure: func(c *agent.Config) error {
			path := strings.TrimPrefix(socket, "unix://")
			if path == "" {
				return nil
			}

			c.Sandboxes = func(ctx context.Context) (map[string]bool, error) {
				running, err := listSandboxes(ctx, path)
				if err != nil {
					return nil, fmt.Errorf("-cri-socket=%q: list pods: %w; set it to the socket that the kubelet uses", path, err)
				}
				return running, nil
			}
			return cli.Absolute("-cri-socket", path)
		},
	}
}

// maxAnswer limits the size of the ListPodSandbox response, in bytes.
const maxAnswer = 64 << 20

// listSandboxes returns the runtime's pod sandboxes by ID, with true for the running ones.
func listSandboxes(ctx context.Context, socket string) (map[string]bool, error) {
	ctx, cancel := context.WithTimeout(ctx, host.AskTimeout)
	defer cancel()

	target := url.URL{Scheme: "unix", Path: socket}
	conn, err := grpc.NewClient(target.String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return nil, err
	}
	defer conn.Close() //nolint:errcheck // nothing was written

	client := criapi.NewRuntimeServiceClient(conn)
	list, err := client.ListPodSandbox(ctx, &criapi.ListPodSandboxRequest{}, grpc.MaxCallRecvMsgSize(maxAnswer))
	if err != nil {
		return nil, err
	}

	running := map[string]bool{}
	for _, pod := range list.GetItems() {
		if pod.GetId() == "" {
			return nil, errors.New("the runtime listed a pod without an ID")
		}
		running[pod.GetId()] = pod.GetState() == criapi.PodSandboxState_SANDBOX_READY
	}
	return running, nil
}
