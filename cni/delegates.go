package cni

import (
	"context"
	"slices"
)

// Delegates are the delegates of a request that attach one container to several
// networks, each with its own configuration and interface name, as in a meta plugin.
// All commands must be given the same delegates in the same order.
//
//	func networks(r *cni.Request[config]) (all cni.Delegates) {
//		for i, network := range r.Config.Networks {
//			ifName := r.IfName
//			if i > 0 {
//				ifName = fmt.Sprint("net", i)
//			}
//			all = append(all, r.DelegateWith("", cni.DelegateOptions{Config: network, IfName: ifName}))
//		}
//		return all
//	}
//
// GC and STATUS requests do not have an interface name. Leave IfName empty for a
// delegate whose interface name comes from the request, like the first delegate here:
// it then keeps the name of each attachment.
type Delegates []*Delegate

// IfNames returns the interface names of the delegates.
func (ds Delegates) IfNames() []string {
	names := make([]string, len(ds))
	for i, d := range ds {
		names[i] = d.ifName
	}
	return names
}

// Add runs ADD in order and merges the results with [MergeResults]. If all delegates have a
// Config, none of them gets the request's prevResult, so the merged result starts with
// it. When a delegate fails, its DEL has run, and the DELs of the delegates before it
// are registered with [Request.Undo]. Two delegates with the same interface name are
// refused before any delegate runs.
//
// So is a name that the container already has, unless prevResult lists it for a chained
// plugin. That interface also survives the runtime's DEL, as [Delegate.Add] describes.
func (ds Delegates) Add(ctx context.Context) (*Result, error) {
	for i, d := range ds {
		if slices.ContainsFunc(ds[:i], func(other *Delegate) bool { return other.ifName == d.ifName }) {
			return nil, Errorf(CodeInvalidConfig, "delegate to plugin %q: "+
				"the interface name %q belongs to another network of the container; give each network its own", d.plugin, d.ifName)
		}
	}

	if err := ds.refuseTakenNames(); err != nil {
		return nil, err
	}

	var results []*Result
	if len(ds) > 0 && !slices.ContainsFunc(ds, func(d *Delegate) bool { return d.config == nil }) {
		results = append(results, ds[0].prev)
	}

	for _, d := range ds {
		result, err := d.Add(ctx)
		if err != nil {
			return nil, err
		}
		results = append(results, result)
	}
	return MergeResults(results...), nil
}

// Del runs DEL for all delegates in reverse order, each with its part of prevResult, and
// joins the errors.
func (ds Delegates) Del(ctx context.Context) error {
	calls := ds.calls(CommandDel)
	slices.Reverse(calls)
	return runAll(ctx, calls)
}

// Check runs CHECK for all delegates in order, each with its part of prevResult, and joins
// the errors.
func (ds Delegates) Check(ctx context.Context) error { return runAll(ctx, ds.calls(CommandCheck)) }

// Status runs STATUS for all delegates in order and joins the errors.
func (ds Delegates) Status(ctx context.Context) error { return runAll(ctx, ds.calls(CommandStatus)) }

// GC runs GC for all delegates in order and joins the errors. Each delegate gets the valid
// attachments of all delegates whose network has the same name.
func (ds Delegates) GC(ctx context.Context) error {
	type entry struct {
		network string
		Attachment
	}
	valid, listed := map[string][]Attachment{}, map[entry]bool{}
	for _, d := range ds {
		for _, a := range d.validAttachments() {
			if e := (entry{d.network, a}); !listed[e] {
				listed[e] = true
				valid[d.network] = append(valid[d.network], a)
			}
		}
	}

	calls := ds.calls(CommandGC)
	for i, d := range ds {
		calls[i].request.valid = valid[d.network]
		calls[i].request.derived = true
	}
	return runAll(ctx, calls)
}

// boundCall pairs a call with the delegate that receives it.
type boundCall struct {
	*Delegate
	request delegateCall
}

// calls returns the call of a command for each delegate, with its part of the request's
// prevResult.
func (ds Delegates) calls(command Command) []boundCall {
	names := ds.IfNames()
	calls := make([]boundCall, len(ds))
	for i, d := range ds {
		c := d.prepareCall(command)
		if d.wantsPart(command) {
			c.prev = d.prev.Split(names...)[i]
		}
		calls[i] = boundCall{d, c}
	}
	return calls
}

func runAll(ctx context.Context, calls []boundCall) error {
	var errs []error
	for _, c := range calls {
		_, err := c.run(ctx, c.request)
		errs = append(errs, err)
	}
	return joinErrors(errs...)
}
