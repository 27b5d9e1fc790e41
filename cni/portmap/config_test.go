package portmap_test

import (
	"errors"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/portmap"
)

// Device plugins report these fields in version 1.0.0 too, and their readers get the result of the last plugin.
func TestKeepsInterfaceFields(t *testing.T) {
	result, err := cnitest.Invoke(t, portmap.Plugin().Handler(), cni.Invocation{Config: []byte(`{
		"cniVersion": "1.0.0",
		"prevResult": {"interfaces": [{"name": "net1", "mtu": 9000, "pciID": "0000:03:02.0", "socketPath": "/run/vhost"}]}
	}`)})
	require.NoError(t, err)
	require.Equal(t, []cni.Interface{{Name: "net1", MTU: 9000, PCIID: "0000:03:02.0", SocketPath: "/run/vhost"}},
		result.Interfaces)
}

func TestInvalidValues(t *testing.T) {
	for members, want := range map[string]string{
		`"backend": "ipvs"`:                       `backend="ipvs": is not supported`,
		`"conditionsV4": ["-i", "eth0"]`:          `conditionsV4="-i eth0": has a condition that is not an address match`,
		`"conditionsV4": ["-d", "fd00::1"]`:       `conditionsV4="-d fd00::1": has a condition without an address of its family`,
		`"conditionsV6": ["!", "-d"]`:             `conditionsV6="! -d": has a condition without an address of its family`,
		`"runtimeConfig": {"portMappings": [{}]}`: `runtimeConfig.portMappings[0].hostPort=0: is not a port; use a number from 1 to 65535`,
		`"runtimeConfig": {"portMappings": [{"hostPort": 1, "containerPort": 65536}]}`:                 `runtimeConfig.portMappings[0].containerPort=65536: is not a port`,
		`"runtimeConfig": {"portMappings": [{"hostPort": 1, "containerPort": 1, "protocol": "icmp"}]}`: `runtimeConfig.portMappings[0].protocol="icmp": is not a supported protocol; use tcp, udp or sctp`,
		`"runtimeConfig": {"portMappings": [{"hostPort": 1, "containerPort": 1, "hostIP": "1.2.3"}]}`:  `runtimeConfig.portMappings[0].hostIP="1.2.3": is not an IP address; use an address of the node, or omit it for all`,
	} {
		status := cni.Invocation{Command: cni.CommandStatus, Config: []byte("{" + members + "}")}
		_, err := cnitest.Invoke(t, portmap.Plugin().Handler(), status)
		var field *cni.FieldError
		require.True(t, errors.As(err, &field), "%s: %v", members, err)
		require.Contains(t, field.Error(), want)
	}
}
