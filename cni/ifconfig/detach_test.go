package ifconfig_test

import (
	"context"
	"errors"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/ifconfig"
)

func TestOrderOfDetach(t *testing.T) {
	for _, c := range []struct{ ipam, failing, want string }{
		{"host-local", "", "remove release"},
		{"host-local", "remove", "remove"},
		{"host-local", "release", "remove release"},
		{"dhcp", "", "release remove"},
		{"dhcp", "release", "release remove"},
		{"dhcp", "remove", "release remove"},
		{"acme-dhcp", "", "release remove"},
		{"", "", "remove"},
	} {
		var steps []string
		step := func(name string) error {
			steps = append(steps, name)
			if name == c.failing {
				return errors.New("no " + name)
			}
			return nil
		}
		ipam, p := sourceRouting(), sourceRouting()
		ipam.Del = func(context.Context, *request) error { return step("release") }
		p.Delegates = cni.Builtin{c.ipam: ipam.Handler()}
		p.Del = func(ctx context.Context, r *request) error {
			return ifconfig.Detach(ctx, r, c.ipam, func() error { return step("remove") })
		}
		_, err := p.Handler().Handle(t.Context(), cni.Invocation{
			Command: cni.CommandDel, ContainerID: "c", IfName: "eth0", Config: []byte(`{"cniVersion": "1.1.0", "name": "net"}`),
		})
		require.Equal(t, c.want, strings.Join(steps, " "), "%+v", c)
		require.Equal(t, c.failing != "", err != nil, "%+v: %v", c, err)
	}
}
