package cnitest

import (
	"bytes"
	"cmp"
	"errors"
	"io/fs"
	"log/slog"
	"testing"

	"github.com/cnikit/cnikit/cni"
	known "github.com/cnikit/cnikit/internal/names"
	"github.com/cnikit/cnikit/internal/ordered"
)

// NoNetNS is the CNI_NETNS of [Invoke], and so the sandbox in its results. The path cannot exist.
const NoNetNS = known.NoNetNS

// Invoke calls a plugin without a container, so it works without root and on any platform. The call takes the same path
// as a runtime's: the handler decodes and validates the configuration, prevResult and runtimeConfig, and undoes a
// failed ADD. Invoke returns the result of an ADD, nil for other commands, or the plugin's error as a [*cni.Error].
//
// By default it runs ADD for the interface eth0 of the container "c1", and logs to the test. The configuration needs
// only the plugin's own keys: cniVersion defaults to the newest, name to "test", type to "plugin", and the valid
// attachments of a GC to none. For an IPAM result, put a [Scripted] into the plugin's Delegates.
//
// Invoke is not a fake kernel. The test fails if the plugin returns an error from opening [NoNetNS], which is gone for
// DEL; use a [Lifecycle] for such a plugin. With root, the handler runs in an empty network namespace, so that it
// cannot change the machine's network or dial its loopback. Goroutines that it starts are outside of that namespace.
func Invoke(t testing.TB, plugin cni.Handler, inv cni.Invocation) (*cni.Result, error) {
	t.Helper()
	if inv.NetNS != "" && inv.NetNS != NoNetNS {
		t.Fatalf("cnitest.Invoke: NetNS=%q: the call has no namespace; omit it, or use cnitest.NewLifecycle", inv.NetNS)
	}

	inv.Command = cmp.Or(inv.Command, cni.CommandAdd)
	inv.NetNS = NoNetNS
	inv.ContainerID = cmp.Or(inv.ContainerID, "c1")
	inv.IfName = cmp.Or(inv.IfName, "eth0")
	if inv.Command == cni.CommandStatus || inv.Command == cni.CommandGC {
		inv.ContainerID, inv.IfName = "", ""
		inv.NetNS = ""
	}
	inv.Log = cmp.Or(inv.Log, slog.New(slog.NewTextHandler(t.Output(), nil)))
	inv.Config = withDefaultKeys(inv.Config, inv.Command)

	out, err := awayFromHost(t, func() ([]byte, error) { return plugin.Handle(t.Context(), inv) })
	var opened *fs.PathError
	switch {
	case errors.As(err, &opened) && opened.Path == NoNetNS:
		t.Fatalf("cnitest.Invoke: the plugin needs the container's namespace; use cnitest.NewLifecycle: %v", err)
	case err != nil:
		return nil, cni.AsError(err)
	case inv.Command != cni.CommandAdd:
		return nil, nil
	}

	config, _ := ordered.Parse(inv.Config) // the plugin has accepted it
	result, err := cni.ParseResult(out, config.Text("cniVersion"))
	if err != nil {
		t.Fatalf("cnitest.Invoke: the plugin's result is invalid: %v", err)
	}
	return result, nil
}

// withDefaultKeys adds the keys that a runtime would add. It leaves invalid text for the plugin to refuse.
func withDefaultKeys(text []byte, command cni.Command) []byte {
	config, err := ordered.Parse(text)
	if err != nil && len(bytes.TrimSpace(text)) > 0 {
		return text
	}

	versions := cni.SupportedVersions()
	defaults := ordered.Object{
		{Key: "cniVersion", Value: ordered.Quote(versions[len(versions)-1])},
		{Key: "name", Value: ordered.Quote("test")},
		{Key: "type", Value: ordered.Quote("plugin")},
	}
	if command == cni.CommandGC {
		defaults = defaults.With("cni.dev/valid-attachments", []byte("[]"))
	}

	for _, m := range defaults {
		if config.Get(m.Key) == nil {
			config = config.With(m.Key, m.Value)
		}
	}
	return config.Encode()
}

// awayFromHost runs a call in an empty namespace if the test could change the machine's network.
func awayFromHost(t testing.TB, call func() ([]byte, error)) (out []byte, err error) {
	t.Helper()
	if !mayChangeNetwork() {
		return call()
	}

	ns, failed := NewNamespace()
	if failed == nil {
		failed = ns.Do(func() error {
			out, err = call()
			return nil
		})
		failed = errors.Join(failed, ns.Remove())
	}
	if failed != nil {
		t.Fatalf("cnitest.Invoke: isolate the plugin from this machine's network: %v; run the test without CAP_NET_ADMIN, "+
			"or add CAP_SYS_ADMIN", failed)
	}
	return out, err
}
