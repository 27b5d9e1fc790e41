package remote

import (
	"context"
	"encoding/json"
	"os"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/remote/internal/wire"
	"github.com/cnikit/cnikit/internal/names"
)

// For returns a client for the agent that package overlay/agent runs with this Config.Network. It follows a symbolic
// link beside the agent's default status file, so it also finds an agent whose operator has set -data-dir or -network.
// Call it for each command, because a new agent may have other flags.
func For(network string) Client {
	if socket, err := os.Readlink(names.SocketLink(names.StatusFile(network))); err == nil {
		return Client{Socket: socket}
	}
	return Client{Socket: names.AgentSocket(names.DataDir, network)}
}

// A Query names a question of type Q that a plugin can ask its agent, and whose answer has type A. Declare it once, for
// both sides; the agent passes it to server.Answering:
//
//	const findVLAN remote.Query[string, int] = "vlan"
//
// Both values travel as JSON of at most 16 MiB. Plugin and agent differ in version during an upgrade, so only add
// fields, or give the query a new name.
type Query[Q, A any] string

// Ask returns the agent's answer, or its error with the code unchanged. command is the one that the plugin is running.
// It decides what happens while the agent is down or doesn't answer in time:
//
//   - ADD and GC wait for Client.Wait, and fail with code 11.
//   - STATUS waits as long, and fails with code 50, or 51 for a vital agent.
//   - CHECK gets the codes of STATUS. Unless the agent is vital, it doesn't wait, and the answer has two seconds. A
//     runtime may kill a pod that fails CHECK, so skip that part of the check after the codes 11 and 50.
//   - DEL fails at once with code 11, because a question cannot be queued. The pod then stays until the agent is back,
//     so a plugin should store what its DEL needs.
//
// An agent that is not ready counts as down, except for DEL and GC. An agent that lacks the query, such as an older
// one, causes code 7, or 50 for CHECK and STATUS. A question or answer of another type causes code 6, and a panic in
// the agent code 999. A question that the agent may have received is never repeated.
func (q Query[Q, A]) Ask(ctx context.Context, c Client, command cni.Command, question Q) (A, error) {
	var none A
	body, err := json.Marshal(question)
	if err != nil {
		return none, cni.Errorf(cni.CodeInternal, "encode the question of the query %q: %w", q, err)
	}
	if len(body) > wire.MaxBody {
		return none, cni.Errorf(cni.CodeInvalidConfig,
			"the question of the query %q has %d bytes; the node agent accepts %d", q, len(body), wire.MaxBody)
	}

	out, err := c.ask(ctx, wire.Query(string(q)), command, body)
	if err != nil {
		return none, err
	}

	var answer A
	if err := json.Unmarshal(out, &answer); err != nil {
		return none, cni.Errorf(cni.CodeDecode, "read the node agent's answer to the query %q: %w; %s",
			q, err, wire.SameRelease)
	}
	return answer, nil
}

// Ready serves the STATUS of a plugin that needs its agent. It fails with code 50 while the agent is down or not
// ready, or with 51 if running pods suffer too.
func (c Client) Ready(ctx context.Context) error {
	_, err := c.ask(ctx, wire.Node, cni.CommandStatus, nil)
	return err
}

// ask sends a request that names no attachment, and so cannot be queued.
func (c Client) ask(ctx context.Context, service string, command cni.Command, body []byte) ([]byte, error) {
	c, err := c.withConfig(nil, false)
	if err != nil {
		return nil, cni.AsError(err)
	}

	r := wire.Request{Service: service, Invocation: cni.Invocation{Command: command, Config: body}}
	var out []byte
	switch {
	case command == cni.CommandDel:
		out, err = c.exchange(ctx, r)
	case command == cni.CommandCheck && !c.Vital:
		c.Timeout = min(c.Timeout, checkTime)
		out, err = c.exchange(ctx, r)
	default:
		out, err = c.retry(ctx, r)
	}

	if err != nil {
		return nil, cni.AsError(c.explain(command, err))
	}
	return out, nil
}
