package remote

import (
	"context"
	"encoding/json"
	"errors"
	"strconv"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/remote/internal/wire"
	"github.com/cnikit/cnikit/internal/document"
)

// Client describes how to reach an agent. It is a stateless value, and its handlers are safe for
// concurrent use. The "agent" object of a network configuration overrides all fields but Versions:
//
//	"agent": {"socket": "/var/lib/example/agent/agent.sock", "wait": "2s", "queueLimit": 500}
type Client struct {
	// Socket is an absolute path in a directory with mode 0700.
	Socket string

	// Wait is how long a command waits for an agent that is down or not ready. DEL does not
	// wait. It is also the time that the agent has to answer DEL and STATUS. Default 5 s.
	Wait time.Duration

	// Timeout is the time that the agent has to answer ADD, CHECK and GC. Default 1 min. The agent's
	// handler gets this deadline, or an earlier deadline of the context. CHECK gives up sooner, as the
	// package comment explains, unless the agent is vital.
	Timeout time.Duration

	// QueueLimit is the number of DELs that may wait for the agent; more fail with code 11. Default 4096.
	QueueLimit int

	// Vital means that attached containers suffer without the agent, for example because it forwards
	// their packets. CHECK and STATUS then report its absence with code 51.
	Vital bool

	// Env names the environment variables that the agent gets besides the six CNI_ variables of the
	// specification and the trace context, TRACEPARENT and TRACESTATE.
	Env []string

	// Versions is the answer to VERSION, which does not need the agent. Default [cni.SupportedVersions].
	Versions []string
}

// Handler returns [Client.Handler] of a client with default settings.
func Handler(socket string) cni.Handler { return Client{Socket: socket}.Handler() }

// Handler returns a plugin that passes each command to the plugin in the agent.
func (c Client) Handler() cni.Handler { return service{c, wire.Plugin} }

// IPAM returns an IPAM plugin that gets addresses from the agent. It serves as a built-in delegate, or as
// an executable for plugins of other projects. In cni/bridge, give it the type cnikit-ipam: for unknown
// types that plugin sets the link up before it asks for addresses.
func (c Client) IPAM() cni.Handler { return service{c, wire.IPAM} }

// IPAMOr returns an IPAM plugin that is [Client.IPAM] if the configuration has "ipam": {"remote": true}, and local
// otherwise. A node agent with -serve=ipam writes that key into its conflist.
func (c Client) IPAMOr(local cni.Handler) cni.Handler { return eitherIPAM{local, c.IPAM()} }

// eitherIPAM is the handler of [Client.IPAMOr].
type eitherIPAM struct{ local, remote cni.Handler }

func (e eitherIPAM) Handle(ctx context.Context, inv cni.Invocation) ([]byte, error) {
	memo := document.MemoOf(ctx)
	config, _ := memo.Parse(inv.Config) // the local plugin reports invalid JSON
	ipam, _ := memo.Parse(config.Fold("ipam").Get("ipam"))

	switch remote := ipam.Fold("remote").Get("remote"); {
	case string(remote) == "true":
		return e.remote.Handle(ctx, inv)
	case remote != nil && string(remote) != "false" && inv.Command == cni.CommandAdd: // DEL must still succeed
		return nil, cni.AsError(&cni.FieldError{
			Key: "ipam.remote", Value: remote, Reason: "is not true or false", Fix: "correct it, or omit it",
		})
	}
	return e.local.Handle(ctx, inv)
}

// Notices returns a chained plugin that reports attachments to the agent. As the "notify" delegate of
// cni/bridge and cni/ptp, it runs before the link goes up. In a conflist it can follow any plugin, but
// then runs after the link is up.
func (c Client) Notices() cni.Handler { return service{c, wire.Notices} }

// WithMTU wraps h so that an ADD gets the agent's MTU in the "mtu" key. The configuration is left alone if
// it already has an MTU or "agent": {"skipMTU": true}, if neither the client nor "agent" names a socket, or
// if the agent does not serve an MTU. The ADD waits for an agent that is down or not ready.
func (c Client) WithMTU(h cni.Handler) cni.Handler { return withMTU{c, h} }

// withMTU is the handler of [Client.WithMTU].
type withMTU struct {
	client Client
	next   cni.Handler
}

func (w withMTU) Handle(ctx context.Context, inv cni.Invocation) ([]byte, error) {
	if inv.Command != cni.CommandAdd {
		return w.next.Handle(ctx, inv)
	}

	memo := document.MemoOf(ctx)
	config, err := memo.Parse(inv.Config)
	agent, _ := memo.Parse(config.Get(agentKey))
	given := config.Fold("mtu").Get("mtu")
	hasMTU := given != nil && string(given) != "0"
	skip := hasMTU || string(agent.Get("skipMTU")) == "true"
	if err != nil || skip {
		return w.next.Handle(ctx, inv)
	}
	if w.client.Socket == "" && agent.Get("socket") == nil {
		return w.next.Handle(ctx, inv)
	}

	out, err := service{w.client, wire.Node}.Handle(ctx, inv)
	if errors.Is(err, errUnknown) {
		return w.next.Handle(ctx, inv)
	}
	if err != nil {
		return nil, err
	}

	var node wire.NodeFacts
	if err := json.Unmarshal(out, &node); err != nil {
		return nil, cni.Errorf(cni.CodeDecode, "read the MTU of the node agent: %w", err)
	}
	if node.MTU != 0 {
		inv.Config = memo.Encode(config.With("mtu", json.RawMessage(strconv.Itoa(node.MTU))))
	}
	return w.next.Handle(ctx, inv)
}
