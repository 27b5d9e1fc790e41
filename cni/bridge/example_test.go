package bridge_test

import (
	"context"
	"errors"
	"fmt"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/ipam/plugin"
)

// This is the main function of a plugin executable with IPAM built in, for the configuration
//
//	{"type": "cnikit-bridge", "isDefaultGateway": true, "ipam": {"type": "cnikit-ipam", "subnet": "10.77.0.0/24"}}
func ExamplePlugin() {
	p := bridge.Plugin()
	p.Delegates = cni.Executors{cni.Builtin{"cnikit-ipam": plugin.Plugin().Handler()}, cni.Exec{}}
	cni.Main(p.Handler())
}

// An invalid configuration is refused before the plugin changes anything. The error contains the value, the
// reason and the fix.
func ExamplePlugin_validation() {
	_, err := bridge.Plugin().Handler().Handle(context.Background(), cni.Invocation{
		Command: cni.CommandStatus,
		Config: []byte(`{
			"cniVersion": "1.1.0",
			"name": "pods",
			"type": "cnikit-bridge",
			"bridge": "my/bridge",
			"isDefaultGateway": true,
			"ipam": {"type": "cnikit-ipam"}
		}`),
	})
	var field *cni.FieldError
	if errors.As(err, &field) {
		fmt.Println(field)
	}
	// Output:
	// bridge="my/bridge": contains '/'; use up to 15 letters, digits, dots, dashes and underscores, such as cni0
}

func ExampleConfig_Validate() {
	for _, c := range []bridge.Config{
		{},
		{MTU: 42},
		{PromiscMode: true, HairpinMode: true},
	} {
		fmt.Println(c.Validate())
	}
	// Output:
	// <nil>
	// mtu=42: is not within 68 to 65535 bytes; omit it to use the MTU of the bridge
	// promiscMode=true: conflicts with hairpinMode: containers would get frames twice; set one of them to false
}
