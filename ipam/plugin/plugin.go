package plugin

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/document"
	"github.com/cnikit/cnikit/ipam"
	"github.com/cnikit/cnikit/ipam/hostlocal"
)

// Type is the type of the plugin that [Plugin] returns.
const Type = "cnikit-ipam"

// CodeLeaseLost is the code of CHECK for an address that is no longer held.
const CodeLeaseLost cni.Code = 100

// Open returns the allocator for a request. sets are the ranges of the configuration, and always
// empty for DEL and GC. The allocator may have other ranges, or find them during Allocate; keys of
// its own are in r.RawConfig. If nodes share a store, the pool needs [ipam.PoolOptions].Node.
type Open func(r *cni.Request[Config], sets []ipam.RangeSet) (ipam.Allocator, error)

// Plugin returns the plugin "cnikit-ipam", which keeps its leases in the directory
// of the reference plugin, see package ipam/hostlocal.
func Plugin() cni.Plugin[Config] {
	return server{open: openHostLocal, ranges: configuredRanges, storePerNetwork: true}.plugin(Type)
}

// Over returns a plugin of the given type that serves the allocators of open.
func Over(typ string, open Open) cni.Plugin[Config] {
	return server{open: open, ranges: configuredRanges}.plugin(typ)
}

func configuredRanges(_ context.Context, c Config) ([]ipam.RangeSet, error) { return c.RangeSets() }

// New returns a plugin of the given type that serves an allocator with ranges of its own, such as
// the pool of a node agent. It may find them during Allocate. Ranges in the configuration are refused.
func New(typ string, a ipam.Allocator) cni.Plugin[Config] {
	open := func(*cni.Request[Config], []ipam.RangeSet) (ipam.Allocator, error) { return a, nil }
	ranges := func(ctx context.Context, c Config) ([]ipam.RangeSet, error) {
		if sets, err := c.RangeSets(); err != nil || len(sets) > 0 {
			return nil, cmp.Or(err, error(&cni.FieldError{
				Key: "ipam.ranges", Value: sets, Reason: "cannot be used: plugin " + typ + " has ranges of its own",
				Fix: "remove all ranges",
			}))
		}
		return rangesOf(ctx, a)
	}
	return server{open: open, ranges: ranges}.plugin(typ)
}

// rangesOf returns the range sets that an allocator has found so far.
func rangesOf(ctx context.Context, a ipam.Allocator) (sets []ipam.RangeSet, _ error) {
	usage, err := a.Usage(ctx)
	for _, used := range usage.Sets {
		var set ipam.RangeSet
		for _, r := range used.Ranges {
			set = append(set, r.Range)
		}
		if len(set) > 0 {
			sets = append(sets, set)
		}
	}
	return sets, err
}

func missingRanges() error {
	return &cni.FieldError{Key: "ipam.ranges", Reason: "has no range to allocate an address from",
		Fix: `add "subnet" or "ranges" to ipam, or pass the capability ipRanges`}
}

func (s server) plugin(typ string) cni.Plugin[Config] {
	return cni.Plugin[Config]{
		Type:   typ,
		About:  "cnikit IPAM plugin " + typ + ": allocates IP addresses from configured ranges",
		Add:    s.add,
		Del:    s.del,
		Check:  s.check,
		Status: s.status,
		GC:     s.gc,

		AllowHostNetNS: true, // the plugin never enters a namespace
	}
}

// openHostLocal is the [Open] function of cnikit-ipam. It returns a pool over the network's lease directory.
func openHostLocal(r *cni.Request[Config], sets []ipam.RangeSet) (ipam.Allocator, error) {
	store, err := r.Config.Store(r.Network)
	if err != nil {
		return nil, cni.Errorf(cni.CodeInvalidConfig, "%w", err)
	}
	if r.Command == cni.CommandAdd && len(sets) == 0 {
		return nil, missingRanges()
	}

	opts, _ := r.Config.PoolOptions() // Validate has refused invalid options, unless this is a cleanup
	pool, err := ipam.NewPool(store, opts, sets...)
	if err != nil {
		return nil, err
	}
	return onDisk{pool, store}, nil
}

// onDisk is an allocator whose Status fails for a read-only directory.
type onDisk struct {
	ipam.Allocator
	store *hostlocal.Store
}

// Status implements [ipam.Allocator].
func (d onDisk) Status(ctx context.Context) error {
	if err := d.store.Writable(); err != nil {
		return err
	}
	return d.Allocator.Status(ctx)
}

// withCNICode adds the CNI error code to an allocator's error.
func withCNICode(err error) error {
	switch {
	case errors.Is(err, ipam.ErrExhausted):
		return cni.Errorf(cni.CodeNotAvailable, "%w", err)
	case errors.Is(err, ipam.ErrTaken): // temporary: until its owner is deleted
		return cni.Errorf(cni.CodeTryAgain, "%w", err)
	case errors.Is(err, ipam.ErrNotAllocatable), errors.Is(err, ipam.ErrHeld):
		return cni.Errorf(cni.CodeInvalidConfig, "%w", err)
	}
	return err
}

// server has the functions of a plugin over an allocator.
type server struct {
	open   Open
	ranges func(context.Context, Config) ([]ipam.RangeSet, error)

	// storePerNetwork means that networks never share leases, so the leases need not record theirs.
	storePerNetwork bool
}

// network returns the network for the calls of the allocator.
func (s server) network(r *cni.Request[Config]) string {
	if s.storePerNetwork {
		return ""
	}
	return r.Network
}

// del frees the owner's addresses whatever the configuration is. Only then does it report too
// many range sets, for which host-local refuses DEL.
func (s server) del(ctx context.Context, r *cni.Request[Config]) error {
	a, err := s.open(r, nil)
	if err != nil {
		return err
	}
	if err := a.Release(ctx, s.network(r), owner(r)); err != nil {
		return err
	}

	if sets, err := r.Config.RangeSets(); err == nil { // invalid ranges are ignored here
		return checkFamilies(r, sets)
	}
	return nil
}

func (s server) gc(ctx context.Context, r *cni.Request[Config]) error {
	a, err := s.open(r, nil)
	if err != nil {
		return err
	}

	valid := make([]ipam.Owner, 0, len(r.Valid))
	for _, v := range r.Valid {
		valid = append(valid, ipam.Owner{ContainerID: v.ContainerID, IfName: v.IfName})
	}

	err = a.Retain(ctx, s.network(r), valid)
	if errors.Is(err, errors.ErrUnsupported) && !s.storePerNetwork {
		r.Log.Warn("GC is skipped, because it could free the leases of another network", "reason", err)
		return nil
	}
	return err
}

// check compares the leases of the owner with the addresses of the previous result inside the
// ranges. Addresses outside come from another plugin, or from earlier ranges.
func (s server) check(ctx context.Context, r *cni.Request[Config]) error {
	a, sets, err := s.openWithRanges(ctx, r)
	if err != nil {
		return err
	}

	leases, err := a.Leases(ctx, s.network(r), owner(r))
	if err != nil {
		return err
	}
	if len(leases) == 0 {
		return cni.Errorf(CodeLeaseLost, "%s does not hold an address of network %q any more; attach it again",
			owner(r), r.Network)
	}

	if r.PrevResult == nil {
		return nil
	}

	held := make(map[netip.Addr]bool, len(leases))
	for _, l := range leases {
		held[l.Address.Addr()] = true
	}
	for _, ip := range r.PrevResult.IPs {
		if held[ip.Address.Addr()] {
			continue
		}
		if len(sets) == 0 { // only now, because Usage may read every lease
			if sets, err = rangesOf(ctx, a); err != nil {
				return err
			}
		}
		if slices.ContainsFunc(sets, func(s ipam.RangeSet) bool { return s.Contains(ip.Address.Addr()) }) {
			return cni.Errorf(CodeLeaseLost, "%s has %s, which it does not hold any more; attach it again", owner(r), ip.Address)
		}
	}
	return nil
}

func (s server) openWithRanges(ctx context.Context, r *cni.Request[Config]) (ipam.Allocator, []ipam.RangeSet, error) {
	sets, err := s.ranges(ctx, r.Config)
	if err != nil {
		return nil, nil, err
	}
	a, err := s.open(r, sets)
	return a, sets, err
}

func owner(r *cni.Request[Config]) ipam.Owner {
	return ipam.Owner{ContainerID: r.ContainerID, IfName: r.IfName}
}

// add reads and checks all inputs before it reserves an address.
func (s server) add(ctx context.Context, r *cni.Request[Config]) (*cni.Result, error) {
	if err := checkWhereaboutsBounds(r.RawConfig); err != nil {
		return nil, err
	}

	a, sets, err := s.openWithRanges(ctx, r)
	if err != nil {
		return nil, err
	}
	if err := errors.Join(checkFamilies(r, sets), r.Config.checkExclude(sets)); err != nil {
		return nil, err
	}
	if i := r.Config.IPAM; i.Subnet == "" && i.RangeStart+i.RangeEnd+i.Gateway != "" {
		r.Log.Warn(
			"rangeStart, rangeEnd and gateway next to ipam.ranges have no effect, as with host-local; move them into a range")
	}

	opts, err := options(r)
	if err != nil {
		return nil, err
	}
	result, err := baseResult(r.Config)
	if err != nil {
		return nil, err
	}

	opts.Network = s.network(r)
	leases, err := a.Allocate(ctx, owner(r), opts)
	recordType(r, a, leases)
	switch {
	case err == nil && len(leases) == 0, len(sets)+len(opts.Requested) == 0 && errors.Is(err, ipam.ErrNotAllocatable):
		return nil, missingRanges()
	case err != nil:
		return nil, withCNICode(err)
	}
	r.Undo("address allocation", func(ctx context.Context) error { return a.Undo(ctx, leases) })

	given := make([]ipam.RangeSet, len(leases)) // the allocator may have found further ranges
	for i, l := range leases {
		result.IPs = append(result.IPs, cni.IP{Address: l.Address, Gateway: l.Gateway})
		given[i] = ipam.RangeSet{{Start: l.Address.Addr()}}
	}
	if err := checkFamilies(r, given); err != nil {
		return nil, err
	}
	return result, nil
}

// options returns the pod and the requested addresses. As with host-local, the requests of CNI_ARGS,
// of args.cni.ips and of the capability ips must all be satisfied.
func options(r *cni.Request[Config]) (ipam.Options, error) {
	opts := ipam.Options{Pod: podOf(r.Args)}
	if text := requestedByArgs(r.Args); text != "" {
		addr, err := parseAddr(text)
		if err != nil {
			return opts, cni.Errorf(cni.CodeInvalidEnvironment,
				"CNI_ARGS: IP=%q is not an IP address; request one such as 10.1.0.5", text)
		}
		opts.Requested = []netip.Addr{addr}
	}

	more, err := r.Config.requested()
	opts.Requested = append(opts.Requested, more...)
	return opts, err
}

// podOf returns "namespace/name" from the arguments that runtimes of Kubernetes pass, or "".
func podOf(args cni.Args) string {
	namespace, _ := args.Get("K8S_POD_NAMESPACE")
	name, _ := args.Get("K8S_POD_NAME")
	if namespace == "" || name == "" {
		return ""
	}
	return namespace + "/" + name
}

// requestedByArgs returns the last value of IP, as host-local does.
func requestedByArgs(args cni.Args) string {
	text := ""
	for _, arg := range args {
		if arg.Key == "IP" {
			text = arg.Value
		}
	}
	return text
}

// baseResult returns the result with routes and DNS settings, but without addresses.
func baseResult(c Config) (*cni.Result, error) {
	routes, err := c.routes()
	if err != nil {
		return nil, err
	}

	result := &cni.Result{Routes: routes}
	if path := c.IPAM.ResolvConf; path != "" {
		if result.DNS, err = readResolvConf(path); err != nil {
			return nil, &cni.FieldError{Key: "ipam.resolvConf", Value: path, Reason: err.Error(),
				Fix: "use a readable file in resolv.conf format, or omit the key"}
		}
	}
	return result, nil
}

// status returns "not available" if the directory cannot be used: ADDs then cannot get an
// address, and the DEL of a pod cannot change this. A full range is only logged, unless
// [IPAM.NotReadyWhenFull] is set.
func (s server) status(ctx context.Context, r *cni.Request[Config]) error {
	a, _, err := s.openWithRanges(ctx, r)
	if err != nil {
		return err
	}

	err = a.Status(ctx)
	switch {
	case err == nil || ctx.Err() != nil:
		return err
	case errors.Is(err, ipam.ErrExhausted) && !r.Config.IPAM.NotReadyWhenFull:
		r.Log.Warn("the next ADD will fail; STATUS still succeeds, "+
			"because Kubernetes evicts the pods of a node that is not ready", "reason", err)
		return nil
	}
	return cni.Errorf(cni.CodeNotAvailable, "%w", err)
}

// CheckFree returns an error that matches [ipam.ErrExhausted] if a network does not have an
// address for the next ADD. STATUS only logs this by default, so node agents can report it.
// configuration is the text of a conflist or of a single plugin. CheckFree skips the IPAM plugins
// that keep their leases elsewhere, see [Config.UsesStore]. The cost does not grow with the number
// of leases while only this package writes to the directory. If that does not exist, every address
// is free.
func CheckFree(ctx context.Context, configuration []byte) error {
	return eachPool(configuration, func(pool *ipam.Pool) error { return pool.Status(ctx) })
}

// Usage returns the use of each range set of a network, for metrics. It reads the same directories as [CheckFree].
func Usage(ctx context.Context, configuration []byte) (sets []ipam.SetUsage, _ error) {
	err := eachPool(configuration, func(pool *ipam.Pool) error {
		usage, err := pool.Usage(ctx)
		sets = append(sets, usage.Sets...)
		return err
	})
	return sets, err
}

// eachPool visits the pool of each plugin whose IPAM uses the store, and joins their errors.
func eachPool(configuration []byte, visit func(*ipam.Pool) error) error {
	list, err := document.ParseConflist(configuration)
	if err != nil {
		return fmt.Errorf("read network configuration: %w", err)
	}

	var errs []error
	for i, text := range list.Plugins {
		var c Config
		if err := json.Unmarshal(text, &c); err != nil {
			errs = append(errs, fmt.Errorf("read plugin %d of network %q: %w", i, list.Name, err))
			continue
		}
		if c.UsesStore(list.Name) {
			errs = append(errs, c.withPool(list.Name, visit))
		}
	}
	return errors.Join(errs...)
}

func (c Config) withPool(network string, visit func(*ipam.Pool) error) error {
	sets, err := c.RangeSets()
	if err != nil {
		return err
	}
	opts, err := c.PoolOptions()
	if err != nil {
		return err
	}

	pool, err := hostlocal.NewPool(c.dataDir(), network, opts, sets...)
	if err != nil {
		return err
	}
	return visit(pool)
}

// checkFamilies refuses more addresses than a result of the request's version can contain: before
// 0.3.0, one of each family. The error has the text of host-local, because some plugins that
// delegate to it compare the text; the fix is logged.
func checkFamilies(r *cni.Request[Config], sets []ipam.RangeSet) error {
	if r.CNIVersion != "0.1.0" && r.CNIVersion != "0.2.0" {
		return nil
	}

	four := 0
	for _, s := range sets {
		if s[0].Start.Is4() {
			four++
		}
	}
	if four <= 1 && len(sets)-four <= 1 {
		return nil
	}

	r.Log.Warn("a result of this version can hold only one address of each family; use cniVersion 0.3.0 or later, " +
		"or one range set for each family")
	return cni.Errorf(cni.CodeInvalidConfig,
		"CNI version %s does not support more than 1 address per family", r.CNIVersion)
}
