package extensiontest_test

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"testing"

	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/extension/extensiontest"
)

// One test drives your extension through both phases of the protocol, and through the faults of hosts.
func ExampleRun() {
	var server extension.Server // yours, with its Object and Prepare
	_ = func(t *testing.T) {
		extensiontest.Run(t, extensiontest.Subject{
			Serve: func(ctx context.Context, socket string) error {
				s := server
				s.Socket = socket
				return extension.Serve(ctx, s)
			},
			Attachments: []extension.Attachment{extensiontest.AgentDatapath(extension.Pod)},
		})
	}
}

func ExampleDatapath() {
	a := extensiontest.Datapath(extension.Pod)
	fmt.Println(a.Context.PodName, slices.Sorted(maps.Keys(a.Spec.Programs)))
	// Output: web-0 [cil_from_container cil_to_container]
}
