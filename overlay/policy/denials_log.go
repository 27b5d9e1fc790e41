package policy

import (
	"cmp"
	"context"
	"fmt"
	"net/netip"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/wait"
)

// These are the limits of the log. The kernel applies them, so a flood does not reach the process.
const (
	repeatAfter = 10 * time.Second // before the same client, server, protocol and port are logged again

	linesOfClient, burstOfClient = 1, 10   // lines per second and burst, for each client IP
	linesOfFamily, burstOfFamily = 20, 200 // the same for each IP family

	maxClients = 4096 // clients with denied packets within repeatAfter; further ones are not logged
	maxRecent  = 4096 // well above the number of lines that the limits allow within repeatAfter
)

// These are names in the table.
const (
	omittedCounter = "not_logged"
	familyLimits   = "log_limits"
	logPrefix      = "cnikit " // before the outcome
)

func (f family) clientLimits() string { return familyLimits + f.suffix }

// recent returns the name of the set with the connections that were logged within repeatAfter.
func (o outcome) recent(f family) string { return "logged_" + o.original().String() + f.suffix }

// connection returns the fields with the client, the server, the protocol and the port.
func (w packetPath) connection(f family) []nft.Field {
	if w.replies {
		return []nft.Field{f.dest, f.source, nft.Protocol, w.port()}
	}
	return []nft.Field{f.source, f.dest, nft.Protocol, w.port()}
}

// logRules returns the rules that log a packet or count it as omitted. The order of the expressions matters: repeated
// packets do not use up their client's rate limit, one client does not use up the shared limit, and only logged packets
// enter the recent set.
func (o outcome) logRules(group uint16) (rules []nft.Rule) {
	comment := fmt.Sprintf("log %d/s of a client and %d/s of all, with bursts of %d and %d",
		linesOfClient, linesOfFamily, burstOfClient, burstOfFamily)
	for _, f := range families() {
		connection := o.connection(f)
		rules = append(rules, rule(comment, nft.Return(), f.only,
			nft.NotIn(o.recent(f), connection...),
			nft.Limit(f.clientLimits(), connection[0], nft.Rate{PerSecond: linesOfClient, Burst: burstOfClient}),
			nft.Limit(familyLimits, nft.Family, nft.Rate{PerSecond: linesOfFamily, Burst: burstOfFamily}),
			nft.Log(group, logPrefix+o.String()),
			nft.Remember(o.recent(f), connection...)))
	}
	return append(rules, rule("not logged", nft.Count(omittedCounter)))
}

// addLog adds the sets and the counter that logRules needs.
func (l *layout) addLog(c Config) {
	filled := func(size uint32, fields ...nft.Field) nft.Set {
		return nft.Set{Type: nft.SetType{Timeout: repeatAfter, Size: size}.Of(fields...)}
	}

	l.Counters[omittedCounter] = true
	l.Sets[familyLimits] = filled(16, nft.Family) // expired elements count until they are collected
	for _, f := range families() {
		l.Sets[f.clientLimits()] = filled(maxClients, f.source)
		for _, o := range c.outcomes() {
			l.Sets[o.recent(f)] = filled(maxRecent, o.original().connection(f)...)
		}
	}
}

// These are the intervals between attempts to bind the nflog group, and between reports of omitted packets.
const (
	listenInterval  = time.Second
	omittedInterval = repeatAfter
)

// startLog logs denied packets until ctx ends or stop is called. Its errors appear in [Enforcer.Problems].
func (e *Enforcer) startLog(ctx context.Context) (stop func()) {
	if e.config.LogGroup == 0 {
		return func() {}
	}

	ctx, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	var lost atomic.Uint64
	earlier := e.omitted() // from an earlier enforcer
	running.Go(func() { e.reportOmitted(ctx, earlier, &lost) })

	running.Go(func() {
		for ctx.Err() == nil {
			if err := e.listen(ctx, &lost); err != nil {
				e.noteUnlogged(newProblem(codes.DenialsNotLogged, "", fmt.Errorf("denied packets are not logged: %w", err),
					"the log needs an unused nflog group, and the module nfnetlink_log"))
			}
			wait.Sleep(ctx, listenInterval)
		}
	})

	return func() {
		cancel()
		running.Wait()
	}
}

func (e *Enforcer) noteUnlogged(err error) {
	e.change(func() { e.unlogged, e.index.problemsStale = err, true })
}

// listen logs the packets of the nflog group, and adds the number of lost ones to lost.
func (e *Enforcer) listen(ctx context.Context, lost *atomic.Uint64) error {
	var listener *nft.Listener
	err := netns.Within(e.config.NetNS, func() (err error) {
		listener, err = nft.Listen(e.config.LogGroup)
		return err
	})
	if err != nil {
		return err
	}
	defer listener.Close()

	e.noteUnlogged(nil)
	e.config.Log.Info("logging denied packets", "group", e.config.LogGroup)

	var lookups sync.WaitGroup // the kernel's rate limit bounds their number
	defer lookups.Wait()
	return listener.Run(ctx, func(p nft.Logged) {
		lost.Add(uint64(p.Lost))
		if e.lookupFor(p.From.Addr()) != nil || e.lookupFor(p.To.Addr()) != nil {
			lookups.Go(func() { e.logPacket(ctx, p) })
		} else {
			e.logPacket(ctx, p)
		}
	})
}

// SetPodLookup lets the log of denied packets name the pods that the source has not delivered. lookup gets an IP in
// the Pod CIDRs, and returns "namespace/name" or "". It is called concurrently, and may take a few seconds.
func (e *Enforcer) SetPodLookup(lookup func(context.Context, netip.Addr) string) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.podLookup = lookup
}

// lookupFor returns the function of SetPodLookup if an unknown pod may have the IP, and otherwise nil.
func (e *Enforcer) lookupFor(a netip.Addr) func(context.Context, netip.Addr) string {
	e.mu.Lock()
	defer e.mu.Unlock()
	if !e.index.isUnknownPod(a) {
		return nil
	}
	return e.podLookup
}

// logPacket logs a denied packet, unless it comes from another program's rules. The slog handler escapes the names.
func (e *Enforcer) logPacket(ctx context.Context, p nft.Logged) {
	name, ours := strings.CutPrefix(p.Prefix, logPrefix)
	o, known := outcomeNamed(name)
	if !ours || !known || !p.From.IsValid() {
		return
	}

	client, server := p.From, p.To
	if o.replies {
		client, server = server, client
	}

	line := []any{"direction", o.direction.String()}
	line = e.appendEnd(ctx, line, "from", client.Addr())
	line = e.appendEnd(ctx, line, "to", server.Addr())
	line = append(line, "protocol", protocolName(p.Protocol))
	if server.Port() != 0 {
		line = append(line, "port", server.Port())
	}
	if o.replies {
		line = append(line, "reply", true)
	}

	if o.audited {
		e.config.Log.Info("packet would be denied", line...)
	} else {
		e.config.Log.Info("packet denied", line...)
	}
}

// appendEnd appends the log attributes for one end of a connection: its IP, and its pod's name if known.
func (e *Enforcer) appendEnd(ctx context.Context, line []any, key string, a netip.Addr) []any {
	var found string
	if lookup := e.lookupFor(a); lookup != nil {
		found = lookup(ctx, a)
	}

	line = append(line, key, a.String())
	if name := cmp.Or(e.ownerName(a), found); name != "" {
		line = append(line, key+"_pod", name)
	}
	return line
}

// ownerName returns "namespace/name" of the known pod with an IP, or "".
func (e *Enforcer) ownerName(a netip.Addr) string {
	e.mu.Lock()
	defer e.mu.Unlock()

	if attachment := e.index.attached[a]; attachment != nil && attachment.Name != "" {
		return attachment.Namespace + "/" + attachment.Name
	}
	if _, pod := e.index.owner(a); pod != nil {
		return pod.Namespace + "/" + pod.Name
	}
	return ""
}

func protocolName(number byte) string {
	switch Protocol(number) {
	case icmp:
		return "icmp"
	case icmpv6:
		return "icmpv6"
	}
	return Protocol(number).String()
}

// reportOmitted periodically logs how many denied packets got no log line, until ctx ends. reported is the count that
// it starts from.
func (e *Enforcer) reportOmitted(ctx context.Context, reported uint64, lost *atomic.Uint64) {
	for wait.Sleep(ctx, omittedInterval) {
		if all := e.omitted() + lost.Load(); all > reported {
			e.config.Log.Info("some denied packets were not logged, because they repeat a line or exceed the rate limit",
				"packets", all-reported)
			reported = all
		}
	}
}

// omitted returns the number of packets that the rules have not sent to the log.
func (e *Enforcer) omitted() uint64 {
	_, _ = e.Denials() // updates the totals; after an error, the next call catches up

	e.kernel.mu.Lock()
	defer e.kernel.mu.Unlock()
	if t := e.kernel.totals[omittedCounter]; t != nil {
		return t.Packets
	}
	return 0
}
