package cnitest

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// caseEnv is the environment of a case: a node, a fresh directory, and the plugin.
type caseEnv struct {
	*suite
	id      string          // of the case
	ctx     context.Context //nolint:containedctx // it lives as long as one case
	node    *Namespace
	caseDir string   // the directory of this case
	path    []string // CNI_PATH
	config  document // of the plugin, as written; the placeholder is replaced for each request
	random  *rand.Rand
	values  callValues
	faults  []string      // the violations of the rule found so far
	failed  bool          // the case could not be run
	advice  string        // goes before the case's own fix in the report
	fix     string        // replaces the case's own fix
	mounts  *netns.Mounts // nil: the mounts of this process

	inherited       []string // faults that the author of a plugin on skel cannot fix
	breaksMust      bool     // a fault breaks a "must" rule, although the rest of the case is a "should"
	attachments     []*attachment
	fillerNetns     *attachment // owns the namespace that fillers share; see newFiller
	deleteOnClose   bool        // close deletes the attachments
	fakedInterfaces int
	namespaces      []*Namespace

	// These are for Target.Single.
	occupants occupants
	devices   inventory // of the node before any ADD
	oldFiles  []string  // of the plugin at that time
	returned  []string  // the devices that the kit has taken back from a container
}

// newEnv creates a fresh node for a case, and a directory with the given name. The caller must close the result.
func (x *suite) newEnv(ctx context.Context, name string) (*caseEnv, error) {
	p := &caseEnv{
		suite: x, ctx: ctx, caseDir: filepath.Join(x.dir, name), path: x.target.Path,
		config: x.net.plugin().clone(),
		random: rand.New(rand.NewPCG(x.seed, 0)),
		values: callValues{ifname: firstIfName, network: x.net.name, id: "%[1]x", netns: "%s"},
	}
	if err := os.MkdirAll(p.stateDir(), 0o755); err != nil {
		return nil, err
	}

	var err error
	if p.node, err = NewNamespace(); err != nil {
		return nil, err
	}
	if err := p.setUp(); err != nil {
		p.close()
		return nil, err
	}
	return p, nil
}

// setUp gives the node its uplink and mounts, and runs Target.Setup.
func (p *caseEnv) setUp() error {
	if err := addUplink(p.node); err != nil {
		return err
	}

	// Turn forwarding off: inherited from the machine, it would hide a plugin that fails to enable it.
	// This is best effort, because /proc/sys may be read-only.
	_ = p.node.withConn(func(c *nl.Conn) error {
		_, err := c.SetSysctl(forwardingSysctl, "0")
		return err
	})

	p.mounts, _ = newMounts(p.node, func() error { return nil }) // optional
	if p.target.Setup == "" {
		return nil
	}

	var out bytes.Buffer
	cmd := p.node.Command(p.ctx, "/bin/sh", "-c", strings.ReplaceAll(p.target.Setup, Placeholder, p.stateDir()))
	cmd.Env = append(os.Environ(), p.target.Env...)
	cmd.Stdout, cmd.Stderr = &out, &out
	cmd.Dir, _ = os.Getwd()     // the mount namespace has another current directory
	cmd.WaitDelay = time.Second // background processes may keep the outputs open
	if err := p.run(cmd); err != nil && !errors.Is(err, exec.ErrWaitDelay) {
		return fmt.Errorf("prepare the node with %q: %w: %s", p.target.Setup, err, shortened(out.String()))
	}
	return nil
}

// close removes the namespaces, the processes in them, and the directory.
func (p *caseEnv) close() {
	if p.deleteOnClose {
		p.deleteAttachments()
	}
	p.freeDevice()

	for _, n := range append(p.namespaces, p.node) {
		p.killProcessesIn(n)
		_ = n.Close()
	}
	if p.mounts != nil {
		p.mounts.Close()
	}

	hasFindings := p.failed || len(p.faults)+len(p.inherited) > 0
	if p.options.Keep != "" && hasFindings {
		p.keepFiles()
	}
	if err := removeTree(p.caseDir); err != nil {
		p.note("cannot remove a case's directory: %v", err)
	}
}

// keepFiles copies the case's directory into Options.Keep.
func (p *caseEnv) keepFiles() {
	dir, err := os.MkdirTemp(p.options.Keep, strings.ReplaceAll(p.id, "/", "-")+"-")
	if err == nil {
		err = os.CopyFS(dir, os.DirFS(p.caseDir))
	}
	if err != nil {
		p.note("cannot save all files of %s: %v", p.id, err)
		return
	}
	p.note("the files and calls of %s are in %s", p.id, dir)
}

func (p *caseEnv) killProcessesIn(n *Namespace) {
	if _, err := n.EndProcesses(0); err != nil && !errors.Is(err, os.ErrClosed) {
		p.note("cannot kill a process that a plugin left behind: %v", err)
	}
}

func (p *caseEnv) stateDir() string { return filepath.Join(p.caseDir, "state") }

func (p *caseEnv) dirs() []string { return append([]string{p.stateDir()}, p.target.Dirs...) }

// fault records that the rule of the case is broken, and continues.
func (p *caseEnv) fault(format string, args ...any) {
	p.faults = append(p.faults, fmt.Sprintf(format, args...))
}

// broken records that the rule of the case is broken, and ends the case.
func (p *caseEnv) broken(format string, args ...any) {
	p.fault(format, args...)
	panic(abort{})
}

// skip ends a case that does not apply, or that requires a feature that is broken.
func (p *caseEnv) skip(format string, args ...any) {
	panic(abort{verdict: Skipped, reason: fmt.Sprintf(format, args...)})
}

// must aborts the case if err is not nil. Any error other than an [abort] means that the kit has failed.
func (p *caseEnv) must(err error) {
	var end abort
	if errors.As(err, &end) {
		panic(end)
	}
	if err != nil {
		panic(abort{verdict: FailedToRun, reason: err.Error()})
	}
}

// attachment is one interface of a container, with what a runtime would remember about it.
type attachment struct {
	id, ifname string
	version    string
	ns         *Namespace
	netns      string      // CNI_NETNS, a symlink to the namespace
	prepared   bool        // the earlier plugins of the chain have run
	previous   document    // their result
	result     document    // from the last successful ADD
	parsed     *cni.Result // result, parsed
	args       cni.Args

	early     State    // the state before the previous plugins ran
	parseErr  error    // why parsed is nil after an ADD that succeeded
	mentioned []string // the previous plugins' files that mention the container ID
}

func (a *attachment) String() string { return fmt.Sprintf("%.12s/%s", a.id, a.ifname) }

// container creates a namespace and returns an attachment that has not been added yet.
func (p *caseEnv) container() *attachment {
	if p.target.Single && len(p.attachments) == 0 {
		p.devices, p.oldFiles = p.inventory(p.node), p.stateFiles()
	}

	ns, err := netns.New()
	p.must(err)
	n := &Namespace{name: fmt.Sprintf("container-%d", len(p.attachments)), ns: ns}
	p.namespaces = append(p.namespaces, n)

	a := &attachment{
		id: p.nextID(), ifname: p.values.ifname, version: p.version, ns: n,
		netns: filepath.Join(p.caseDir, fmt.Sprintf(p.values.netns, n.name)), args: p.target.Args,
	}
	p.must(os.MkdirAll(filepath.Dir(a.netns), 0o755))
	p.must(os.Symlink(n.Path(), a.netns))

	p.attachments = append(p.attachments, a)
	return a
}

// nextID returns the container ID of the next attachment.
func (p *caseEnv) nextID() string {
	n := len(p.attachments)
	return fmt.Sprintf(p.values.id, sha256.Sum256(fmt.Appendf(nil, "%s %d", p.caseDir, n)),
		sha256.Sum256([]byte(p.caseDir)), n)
}

// secondInterface returns another interface of the same container.
func (p *caseEnv) secondInterface(of *attachment) *attachment {
	a := *of
	a.ifname = "eth1"
	a.prepared, a.previous = false, nil
	a.result, a.parsed = nil, nil
	p.attachments = append(p.attachments, &a)
	return &a
}

// oneDefaultRoute adapts the configuration for a second interface: a container has only one default route.
func (p *caseEnv) oneDefaultRoute() {
	delete(p.config.object("ipam"), "routes")
	delete(p.config, "isDefaultGateway")
}

// newAddRequest returns an ADD request for a new container, with variables overridden as in [request.with].
func (p *caseEnv) newAddRequest(variables ...string) *request {
	return p.request(cni.CommandAdd, p.container()).with(variables...)
}

// expectSuccess reports a call that fails.
func (p *caseEnv) expectSuccess(what string, r *request) {
	if got := p.do(r); !got.succeeded() {
		p.claimFailure(got)
		p.fault("%s: %s", what, got)
	}
}

// mustSucceed ends the case as broken if a call has failed. The format describes the call.
func (p *caseEnv) mustSucceed(got reply, format string, args ...any) {
	if !got.succeeded() {
		p.claimFailure(got)
		p.broken("%s: %s", fmt.Sprintf(format, args...), got)
	}
}

// mustNotDiffer ends the case as broken if a state diff is not empty. The format describes what caused the change.
func (p *caseEnv) mustNotDiffer(diff, format string, args ...any) {
	if diff != "" {
		p.broken("%s:\n%s", fmt.Sprintf(format, args...), excerpt(diff))
	}
}

// expectWellFormed reports a reply that is neither a success nor an error document, such as a crash.
func (p *caseEnv) expectWellFormed(what string, got reply) {
	if !got.wellFormed() {
		p.fault("%s: %s", what, got)
	}
}

// expectFailure reports a call that succeeds or does not answer.
func (p *caseEnv) expectFailure(what string, r *request) {
	if got := p.do(r); got.exit == 0 || got.timedOut {
		p.fault("%s: %s", what, got)
	}
}

// removeNetns removes the namespace of the container, as a reboot does, and waits until its interfaces on the node
// are gone.
func (p *caseEnv) removeNetns(a *attachment) {
	p.vacate(a)

	var ends []int // the node's ends of veth pairs
	err := a.ns.withConn(func(c *nl.Conn) error {
		links, err := c.Links()
		for _, link := range links {
			if kind := link.Type(); kind == "veth" || kind == "netkit" {
				ends = append(ends, link.Attrs().ParentIndex)
			}
		}
		return err
	})
	if !errors.Is(err, os.ErrClosed) {
		p.must(err)
	}

	p.killProcessesIn(a.ns)
	inode := a.ns.ns.Inode()
	if err := a.ns.Close(); !errors.Is(err, os.ErrClosed) {
		p.must(err)
	}
	p.must(os.Remove(a.netns))

	// The kernel removes namespaces asynchronously. Give up early if the same holders show up twice in a row.
	p.must(p.node.withConn(func(c *nl.Conn) error {
		exists := func(index int) bool { _, err := c.LinkByIndex(index); return err == nil }
		var held []string
		began, lastScan := time.Now(), time.Now()
		for ; slices.ContainsFunc(ends, exists); time.Sleep(5 * time.Millisecond) {
			if time.Since(lastScan) < settleTimeout {
				continue
			}
			lastScan = time.Now()

			before := held
			held = holders(inode)
			if len(held) > 0 && slices.Equal(before, held) {
				return p.heldBy(held)
			}
			if time.Since(began) > netnsRemovalTimeout {
				return fmt.Errorf("a container's namespace still exists after %s; check whether it is mounted",
					netnsRemovalTimeout)
			}
		}
		return nil
	}))
}

// heldBy returns the error for a namespace that stays open. A daemon on the node may keep it until DEL, as dhcp does to
// renew the lease; the case is then skipped.
func (p *caseEnv) heldBy(held []string) error {
	daemons, _ := p.node.Processes()
	for _, d := range daemons {
		otherHolder := func(h string) bool { return !strings.HasSuffix(h, d.String()) }
		if p.target.Setup != "" && !slices.ContainsFunc(held, otherHolder) {
			return abort{
				verdict: Skipped,
				reason:  "the container's namespace cannot be destroyed before DEL: the daemon " + d.Command + " keeps it open",
			}
		}
	}
	return fmt.Errorf("a container's namespace cannot be destroyed while it is open: close %s",
		strings.Join(held, " and "))
}

// netnsRemovalTimeout is generous, because a single kernel thread removes the namespaces of the whole machine.
const netnsRemovalTimeout = 30 * time.Second

// add runs ADD, after the plugins before the tested one.
func (p *caseEnv) add(a *attachment) reply {
	r := p.do(p.request(cni.CommandAdd, a))

	// A plugin may reject the unusual interface name with code 4, invalid environment variables.
	code, _, _ := r.failure()
	if a.ifname == otherIfName && code == 4 && strings.Contains(r.errorText(), "CNI_IFNAME") {
		p.mayRefuse(r, "CNI_IFNAME="+otherIfName)
	}

	p.storeResult(a, r)
	return r
}

func (p *caseEnv) storeResult(a *attachment, r reply) {
	if !r.succeeded() {
		return
	}

	doc, err := parseDocument(r.stdout)
	if err == nil {
		a.parsed, err = cni.ParseResult(r.stdout, a.version)
	}
	a.parseErr = err
	if err == nil {
		a.result = doc
	}
}

// attached returns a new container after a successful ADD; if ADD fails, it skips the case.
func (p *caseEnv) attached() *attachment {
	a := p.container()
	p.needAdd(a)
	return a
}

// tryAdd returns the reply to the ADD of a container that the case does not need afterward.
func (p *caseEnv) tryAdd() (got reply) {
	p.apart(func(q *caseEnv) { got = q.add(q.container()) })
	return got
}

// recordAnswer records whether a call that the plugin must answer timed out, and returns r.
func (p *caseEnv) recordAnswer(r reply) reply {
	if p.ctx.Err() == nil {
		p.answers.record(r)
	}
	return r
}

func (p *caseEnv) del(a *attachment) reply   { return p.do(p.request(cni.CommandDel, a)) }
func (p *caseEnv) check(a *attachment) reply { return p.do(p.request(cni.CommandCheck, a)) }
func (p *caseEnv) status() reply             { return p.do(p.request(cni.CommandStatus, nil)) }

func (p *caseEnv) gc(valid ...*attachment) reply { return p.do(p.gcRequest(valid...)) }

func (p *caseEnv) emptyFile(name string) string {
	path := filepath.Join(p.caseDir, name)
	p.must(os.WriteFile(path, nil, 0o600))
	return path
}

func (p *caseEnv) directory(name string) string {
	path := filepath.Join(p.caseDir, name)
	p.must(os.MkdirAll(path, 0o755))
	return path
}

func (p *caseEnv) inside(a *attachment, fn func(*nl.Conn) error) { p.must(a.ns.withConn(fn)) }

// withoutDelegates removes delegates, and the keys that need addresses, from the configuration.
func (p *caseEnv) withoutDelegates() {
	for _, key := range []string{"ipam", "isGateway", "isDefaultGateway", "ipMasq", "forceAddress"} {
		delete(p.config, key)
	}
	if left := delegations(p.config, p.target.Profile); len(left) > 0 {
		p.skip("needs a plugin without a delegate, and the configuration names %s outside of ipam", left[0].text("type"))
	}

	p.apart(func(q *caseEnv) {
		a := q.container()
		q.mayRefuse(q.add(a), "the configuration without its ipam section")
		q.del(a)
	})
}

// emptyPath empties CNI_PATH. It skips the case if the plugin still attaches containers.
func (p *caseEnv) emptyPath() {
	p.path = []string{p.directory("empty")}
	got := p.needAnswer(p.tryAdd())
	if got.succeeded() {
		p.skip("the delegate is built in: the plugin attaches although CNI_PATH does not contain it")
	}
	p.claimFailure(got) // ADD may fail with its delegate, too
}
