package remote

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/remote/internal/wire"
	"github.com/cnikit/cnikit/internal/disk"
	"github.com/cnikit/cnikit/internal/document"
)

const (
	// Only a gate with AllNamespaces has version 2. Plugins that don't know that version then wait for the agent.
	gateVersion, allVersion = 1, 2

	// gateTime is how long we wait for the agent when the command can also succeed without it.
	gateTime = time.Second
)

// AllNamespaces in [Gate].Closed closes every namespace that is not in Open, also one that does not exist yet.
const AllNamespaces = "*"

// A Gate tells [Client.GatedNotices] which pods need the agent. The agent stores it in a file next to the socket.
type Gate struct {
	Closed  []string `json:"closed"`            // the namespaces whose pods wait for the agent
	Open    []string `json:"open,omitempty"`    // the exceptions from [AllNamespaces]
	Trusted []string `json:"trusted,omitempty"` // namespaces; only the agent and its plugin give them a meaning
	Audit   bool     `json:"audit,omitempty"`   // the agent enforces no policy; also only for the agent and its plugin
}

// Closes reports whether the pods of a namespace wait for the agent. [AllNamespaces] does not include the empty name,
// which is what containers other than pods have.
func (g Gate) Closes(namespace string) bool {
	if slices.Contains(g.Closed, namespace) {
		return true
	}
	return namespace != "" && slices.Contains(g.Closed, AllNamespaces) && !slices.Contains(g.Open, namespace)
}

func (g Gate) version() int {
	if slices.Contains(g.Closed, AllNamespaces) {
		return allVersion
	}
	return gateVersion
}

// gateFile is the stored form of a [Gate].
type gateFile struct {
	Version int `json:"version"`
	Gate
}

// GatePath returns the path of the gate of an agent. Without this file, all pods wait for the agent.
func GatePath(socket string) string { return socket + ".gate" }

// ReadGate reads the gate of an agent. A damaged file and a file of another version are errors.
func ReadGate(socket string) (Gate, error) {
	content, err := os.ReadFile(GatePath(socket))
	if err != nil {
		return Gate{}, err
	}

	var f gateFile
	if json.Unmarshal(content, &f) != nil || f.Version != f.version() || f.Closed == nil {
		return Gate{}, fmt.Errorf("the gate %s %w, or is not of version %d or %d",
			GatePath(socket), wire.ErrDamaged, gateVersion, allVersion)
	}
	return f.Gate, nil
}

// Write returns once the gate is on disk. It does not rewrite an identical file. If writing fails, as on a full
// disk, it removes the outdated file.
func (g Gate) Write(socket string) error {
	if old, err := ReadGate(socket); err == nil && slices.Equal(old.Closed, g.Closed) &&
		slices.Equal(old.Open, g.Open) && slices.Equal(old.Trusted, g.Trusted) && old.Audit == g.Audit {
		return nil
	}

	g.Closed = append([]string{}, g.Closed...)           // ReadGate rejects null
	content, _ := json.Marshal(gateFile{g.version(), g}) // has only strings and a number

	err := wire.MakeDir(socket)
	if err == nil {
		err = disk.Replace(GatePath(socket), ".gate-*.tmp", append(content, '\n'), 0o600)
	}
	if err != nil {
		return fmt.Errorf("write the gate %s: %w", GatePath(socket), errors.Join(err, disk.Remove(GatePath(socket))))
	}
	return nil
}

// A Passage is an attachment that passes the gate without the agent.
type Passage struct {
	Gate      Gate
	Network   string
	Namespace string // of the pod; empty if CNI_ARGS lacks K8S_POD_NAMESPACE
	Link      string // the host-side interface
	Addresses []netip.Addr
}

// GatedNotices acts like [Client.Notices], unless the configuration has "agent": {"gate": true}. Then an ADD needs the
// agent only if the pod's namespace is closed, the [Gate] cannot be read, or the record cannot be written.
//
// The plugin writes and removes the records itself, in the directory "attachments" beside the socket;
// use it as Dir of server.Notices. The agent still gets ADD, DEL and GC if it answers within a second. If it does not
// accept an ADD that the gate lets pass, the plugin calls the function alone instead; only server.CodeRefused fails
// that ADD. So the agent must read the records when an interface changes, and after it has closed a namespace. CHECK
// and STATUS succeed, and a DEL is not queued. A power cut, which ends all pods, may lose the newest records.
//
// The agent can thus miss calls of Added and Removed, and must ignore records whose link is gone. A repeated ADD also
// overwrites the record without a call of Removed.
//
// alone must do what the agent would have done, such as taking a reused address out of the rules for its last owner.
// If it is nil, all pods wait for the agent while the gate closes any namespace. For NetworkPolicies, use the finished
// plugin [github.com/cnikit/cnikit/overlay/policy/guard.Notices].
func (c Client) GatedNotices(alone func(context.Context, Passage) error) cni.Handler {
	return gated{c, alone}
}

// gated is the handler of [Client.GatedNotices].
type gated struct {
	client Client
	alone  func(context.Context, Passage) error // does the agent's work for an ADD that proceeds without it; may be nil
}

func (g gated) Handle(ctx context.Context, inv cni.Invocation) ([]byte, error) {
	memo := document.MemoOf(ctx)
	config, _ := memo.Parse(inv.Config)
	agent, _ := memo.Parse(config.Get(agentKey))
	c, err := g.client.withConfig(config.Get(agentKey), inv.Command != cni.CommandAdd)
	if string(agent.Get("gate")) != "true" || err != nil || inv.Command == "" || inv.Command == cni.CommandVersion {
		return g.client.Notices().Handle(ctx, inv) // reports the error
	}

	n := notice{
		gated:   gated{c, g.alone},
		request: wire.Request{Service: wire.Notices, Invocation: inv},
		records: wire.Records(filepath.Join(filepath.Dir(c.Socket), "attachments")),
	}
	n.request.Env = c.filterEnv(inv.Env)

	return cni.Plugin[struct{}]{
		Type: "notices", AllowHostNetNS: true, Add: n.add, Check: cni.NoState[struct{}], Status: cni.Ready[struct{}],
		Del: n.del,
		GC: func(ctx context.Context, r *cni.Request[struct{}]) error {
			return n.removeRecords(ctx, r, wire.Stale(r))
		},
	}.Handler().Handle(ctx, wire.InOwnNetNS(inv))
}

// notice holds the state of one command in gated mode.
type notice struct {
	gated
	request wire.Request
	records wire.Records
}

// add writes the record before it reads the gate, and the agent reads the records after it has written the gate.
// So if a pod starts just as its namespace gets a first policy, either the pod waits or the agent sees its record.
func (n notice) add(ctx context.Context, r *cni.Request[struct{}]) (*cni.Result, error) {
	if _, err := r.RequirePrevResult(); err != nil {
		return nil, err
	}

	record := wire.Describe(r, n.request.NetNS)
	r.Undo("record of the attachment", func(ctx context.Context) error { return n.del(ctx, r) })

	// why is the reason, if any, that the pod must wait for the agent.
	why := wire.MakeDir(n.client.Socket)
	if why == nil {
		why = n.records.WriteUnsynced(wire.Stored{Record: record})
	}
	if why == nil {
		_, why = n.passGate(record)
	}
	if why != nil {
		return r.PrevResult, n.waitForAgent(ctx, why)
	}

	if err := n.tryAgent(ctx); err == nil || cni.AsError(err).Code == wire.CodeRefused {
		return r.PrevResult, err
	}

	p, why := n.passGate(record) // the agent may have closed the namespace meanwhile
	switch {
	case why != nil:
		return r.PrevResult, n.waitForAgent(ctx, why)
	case n.alone == nil:
		return r.PrevResult, nil
	}
	return r.PrevResult, n.alone(ctx, p)
}

// del also undoes an ADD, for which the agent may have prepared something.
func (n notice) del(ctx context.Context, r *cni.Request[struct{}]) error {
	n.request.Command = cni.CommandDel
	return n.removeRecords(ctx, r, func(key wire.Key) bool { return key == n.request.Key() })
}

// passGate returns the pod's Passage, or an error that says why the pod needs the agent.
func (n notice) passGate(r wire.Record) (Passage, error) {
	gate, err := ReadGate(n.client.Socket)
	if err != nil {
		return Passage{}, err
	}

	if gate.Closes(r.PodNamespace) {
		return Passage{}, fmt.Errorf("the agent protects the namespace %s", r.PodNamespace)
	}
	if n.alone == nil && len(gate.Closed) > 0 {
		return Passage{}, errors.New("the agent protects some namespaces, and the plugin cannot do that without it")
	}

	p := Passage{Gate: gate, Network: r.Network, Namespace: r.PodNamespace, Link: r.Link}
	for _, a := range r.Addresses {
		p.Addresses = append(p.Addresses, a.Addr())
	}
	return p, nil
}

func (n notice) waitForAgent(ctx context.Context, why error) error {
	if _, err := n.client.retry(ctx, n.request); err != nil {
		return cni.Errorf(cni.CodeTryAgain, "the pod waits for the node agent (%v): %v",
			why, n.client.explain(cni.CommandAdd, err))
	}
	return nil
}

// tryAgent sends the request once, and waits at most gateTime for the answer.
func (n notice) tryAgent(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, gateTime)
	defer cancel()
	_, err := n.client.exchange(ctx, n.request)
	return err
}

// removeRecords lets the agent handle a DEL or GC, or else removes the records itself. It never fails, because the
// agent ignores a record whose link is gone.
func (n notice) removeRecords(ctx context.Context, r *cni.Request[struct{}], unwanted func(wire.Key) bool) error {
	if n.tryAgent(ctx) == nil {
		return nil
	}
	if err := n.records.Remove(unwanted); err != nil {
		r.Log.Warn("cannot remove the attachment's record; the node agent will remove it later", "error", err)
	}
	return nil
}
