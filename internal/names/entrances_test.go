package names_test

import (
	"context"
	"encoding/json"
	"errors"
	"net/netip"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/ipam"
	"github.com/cnikit/cnikit/ipam/hostlocal"
	"github.com/cnikit/cnikit/overlay/vxlan"
)

// verdict is the permitted use of a name.
type verdict int

const (
	refused verdict = iota
	removed         // an interface with this name cannot be created, but cleanup accepts it
	created
)

var interfaceNames = map[string]verdict{
	"eth0": created, "br-12.34_5": created, "-a": created, "...": created, `a\b`: created,
	strings.Repeat("x", 15): created,
	"ü0":                    created, "größerbrücke": created, "a\x01": created, "a\x7f": created,
	"a\u0085b": created, "\u2003a\u3000": created, "a%d": removed, "a%": removed, "all": removed, "default": removed,
	"": refused, ".": refused, "..": refused, strings.Repeat("x", 16): refused, "größererbrücke": refused,
	"a/b": refused, "a:b": refused, "a b": refused, "a\t": refused, "a\v": refused, "a\n": refused,
	"a\r": refused, "a\x00b": refused,
	"à0": refused, "a\u00a0b": refused, "ࠀ": refused, // one of their bytes is 0xa0
}

// way is a way by which a name enters the module.
type way struct {
	least    verdict // the required use of the name
	optional bool    // the name has a default
	try      func(name string) error
}

// All ways use the same rule for the names of interfaces.
func TestInterfaceNames(t *testing.T) {
	for title, w := range map[string]way{
		"cni.Invocation ADD":   {created, false, invocation(cni.CommandAdd)},
		"cni.Invocation CHECK": {removed, false, invocation(cni.CommandCheck)},
		"cni.Invocation DEL":   {removed, false, invocation(cni.CommandDel)},
		"cni.DelegateOptions":  {removed, true, delegate},
		"chain.Runner ADD": {
			created, false, func(name string) error { return runner(t, true, chain.Attachment{ContainerID: "a", IfName: name}) },
		},
		"chain.Runner DEL": {removed, false, func(name string) error {
			return runner(t, false, chain.Attachment{ContainerID: "a", IfName: name})
		}},
		"netif.CheckName":      {created, false, netif.CheckName},
		"bridge.Config bridge": {created, true, func(name string) error { return bridge.Config{Bridge: name}.Validate() }},
		"bridge.Config tunnelDevice": {
			created, true, func(name string) error { return bridge.Config{TunnelDevice: name}.Validate() },
		},
		"install.Network bridge": {
			created, false, func(name string) error { return render(func(n *install.Network) { n.Bridge = name }) },
		},
		"install.Network tunnelDevice": {
			created, true, func(name string) error { return render(func(n *install.Network) { n.TunnelDevice = name }) },
		},
		"vxlan.Config": {
			created, true, func(name string) error { return vxlan.Config{Device: name, Network: "n"}.Validate() },
		},
	} {
		t.Run(title, func(t *testing.T) {
			for name, verdict := range interfaceNames {
				err := w.try(name)
				accepted := verdict >= w.least || name == "" && w.optional
				assert.Equal(t, accepted, err == nil, "%q: %v", name, err)
			}
		})
	}
	t.Run("ipam.Owner has room for all of them", func(t *testing.T) {
		for name, verdict := range interfaceNames {
			if verdict > refused {
				assert.NoError(t, ipam.Owner{ContainerID: "a", IfName: name}.Validate(), "%q", name)
			}
		}
	})
}

// The same applies to the names of networks and containers, which have one rule, and to the types of
// plugins.
func TestOtherNames(t *testing.T) {
	identifiers := map[string]bool{
		"pods": true, "0": true, "a_b.c-d": true, ".a": false, "..": false, "-a": false, "a/b": false,
		"a b": false, "ü0": false, "a\n": false,
	}
	plugins := map[string]bool{
		"bridge": true, "host-local": true, "größe": true, "a b": true, ".": false, "..": false, "/bin/sh": false,
		`a\b`: false, "a\x00": false,
	}
	for title, w := range map[string]struct {
		names map[string]bool
		try   func(name string) error
	}{
		"network/cni":         {identifiers, network},
		"network/chain.Parse": {identifiers, func(name string) error { return parse(name, "x") }},
		"network/chain.LoadNetwork": {
			identifiers, func(name string) error { _, err := chain.LoadNetwork("/nonexistent", name); return fault(err) },
		},
		"network/install.Network": {
			identifiers, func(name string) error { return render(func(n *install.Network) { n.Name = name }) },
		},
		"network/hostlocal.New": {
			identifiers, func(name string) error { _, err := hostlocal.New("/x", name, hostlocal.Options{}); return err },
		},
		"container/cni.Invocation": {identifiers, func(name string) error {
			return cni.Invocation{Command: cni.CommandDel, ContainerID: name, IfName: "eth0"}.Validate()
		}},
		"container/chain.Runner": {identifiers, func(name string) error {
			return runner(t, false, chain.Attachment{ContainerID: name, IfName: "eth0"})
		}},
		"plugin/chain.Parse": {plugins, func(name string) error { return parse("n", name) }},
		"plugin/install.Network bridge": {
			plugins, func(name string) error { return render(func(n *install.Network) { n.BridgeType = name }) },
		},
		"plugin/install.Network ipam": {
			plugins, func(name string) error { return render(func(n *install.Network) { n.IPAMType = name }) },
		},
		"plugin/install.Network chained": {plugins, func(name string) error {
			return render(func(n *install.Network) { n.Chained = []json.RawMessage{document("type", name)} })
		}},
	} {
		t.Run(title, func(t *testing.T) {
			for name, good := range w.names {
				err := w.try(name)
				assert.Equal(t, good, err == nil, "%q: %v", name, err)
			}
		})
	}
}

func invocation(command cni.Command) func(string) error {
	return func(name string) error {
		return cni.Invocation{Command: command, ContainerID: "a", NetNS: "/x", IfName: name}.Validate()
	}
}

// serve sends a STATUS to a plugin.
func serve(network string, status func(context.Context, *cni.Request[struct{}]) error) error {
	nothing := cni.NoState[struct{}]
	h := cni.Plugin[struct{}]{
		Type: "x", Del: nothing, Check: nothing, GC: nothing, Status: status, Delegates: cni.Builtin{},
		Add: func(_ context.Context, r *cni.Request[struct{}]) (*cni.Result, error) { return r.PrevResult, nil },
	}.Handler()
	_, err := h.Handle(context.Background(),
		cni.Invocation{Command: cni.CommandStatus, Config: document("cniVersion", "1.1.0", "name", network)})
	return err
}

func network(name string) error { return serve(name, cni.Ready[struct{}]) }

func delegate(ifName string) error {
	return serve("n", func(ctx context.Context, r *cni.Request[struct{}]) error {
		return fault(r.DelegateWith("absent", cni.DelegateOptions{IfName: ifName}).Del(ctx))
	})
}

// fault returns only errors about the value: these calls have no real system behind them.
func fault(err error) error {
	var field *cni.FieldError
	if errors.As(err, &field) {
		return field
	}
	return nil
}

func runner(t *testing.T, add bool, a chain.Attachment) error {
	t.Helper()
	list, err := chain.Parse([]byte(`{"cniVersion":"1.1.0","name":"n","plugins":[{"type":"absent"}]}`))
	if err != nil {
		t.Fatal(err)
	}
	r := chain.Runner{Executor: cni.Builtin{}, CacheDir: t.TempDir()}
	if !add {
		return fault(r.Del(t.Context(), list, a))
	}
	a.NetNS = "/x"
	_, err = r.Add(t.Context(), list, a)
	return fault(err)
}

func parse(network, plugin string) error {
	_, err := chain.Parse(document("cniVersion", "1.1.0", "name", network,
		"plugins", []any{map[string]any{"type": plugin}}))
	return err
}

func render(change func(*install.Network)) error {
	n := install.Network{
		Name: "n", Bridge: "cni0", Subnets: []install.Subnet{{Prefix: netip.MustParsePrefix("10.1.0.0/24")}},
	}
	change(&n)
	_, err := install.Conflist(n)
	return err
}

// document is an object of keys and values.
func document(members ...any) []byte {
	object := map[string]any{}
	for i := 0; i < len(members); i += 2 {
		object[members[i].(string)] = members[i+1]
	}
	data, err := json.Marshal(object)
	if err != nil {
		panic(err)
	}
	return data
}
