package extension

import (
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/extension/internal/wire"
	"github.com/cnikit/cnikit/internal/advice"
)

// prepareResult is an extension's answer to Prepare. It does not change. The exported fields are stored in the cache.
//
// The shape of a request is a digest of its contents without the pod and interface names, so pods with the same
// collection and config have the same shape. It is the cache key for uniform answers, which hold for all such pods.
type prepareResult struct {
	Owner    string   // the extension's name
	Shape    string   // of the request
	Key      string   // equal for results that can share their programs
	Programs []string // of the request
	Answer   []byte   // a PrepareResponse

	response *wire.PrepareResponse

	// These return the object of a linked result. parsed skips checkObject, so that an object that exceeds the limits
	// can still pass its maps to its next version.
	parsed func() (*object, error)
	object func() (*object, error) // within the limits
}

func newPrepareResult(owner, shape string, response *wire.PrepareResponse, l Limits) (*prepareResult, error) {
	if len(response.Hooks) == 0 {
		response = &wire.PrepareResponse{Uniform: response.Uniform, Digest: "none"}
	}

	answer, err := wire.Codec{}.Marshal(response)
	r := &prepareResult{Owner: owner, Shape: shape, Key: digest(owner, shape, answer), Answer: answer}
	r.setResponse(response, l)
	if !r.shared() {
		r.Key = rand.Text()
	}
	return r, err
}

// setResponse sets the fields that are not stored.
func (r *prepareResult) setResponse(response *wire.PrepareResponse, l Limits) {
	r.response = response

	r.parsed = sync.OnceValues(func() (_ *object, err error) {
		defer recoverPanic(&err)
		spec, err := parseObject(response.Object, l)
		if err == nil {
			err = changes{sizes: response.Sizes, variables: response.Variables}.apply(spec)
		}
		if err == nil {
			err = setConstants(spec, response.Constants)
		}
		if err != nil {
			return nil, err
		}
		return newObject(spec, response.HostMaps), nil
	})

	r.object = sync.OnceValues(func() (*object, error) {
		object, err := r.parsed()
		if err == nil {
			err = l.checkObject(object.spec, response.HostMaps)
		}
		if err != nil {
			return nil, fmt.Errorf("object: %w", err)
		}
		return object, nil
	})
}

// schema is empty unless the result has a valid object.
func (r *prepareResult) schema() string {
	if !r.linked() {
		return ""
	}
	if object, err := r.parsed(); err == nil {
		return object.schema
	}
	return ""
}

func (r *prepareResult) hasHooks() bool { return r != nil && len(r.response.Hooks) > 0 }
func (r *prepareResult) linked() bool   { return r != nil && len(r.response.Object) > 0 }
func (r *prepareResult) hasSlots() bool { return r.hasHooks() && !r.linked() }
func (r *prepareResult) shared() bool   { return r.response.Digest != "" || r.linked() }
func (r *prepareResult) uniform() bool  { return r.response.Uniform && r.shared() }

// programsKey is equal for results that lead to the same programs.
func (r *prepareResult) programsKey() string {
	if !r.hasHooks() {
		return ""
	}
	return r.Key
}

// maxList limits the lists in an answer that do not have a field in Limits.
const maxList = 256

// check validates the result as an answer to the request. It returns all faults, but at most one invalid constraint per
// hook. Package datapath checks the code.
func (r *prepareResult) check(request *wire.PrepareRequest, l Limits) error {
	response := r.response
	err := errors.Join(
		exceeds("hooks", len(response.Hooks), l.Hooks), exceeds("required extensions", len(response.Requires), maxList),
		exceeds("constants", len(response.Constants), maxList), exceeds("maps of the host", len(response.HostMaps), maxList),
		exceeds("maps to migrate", len(response.Migrates), maxList),
	)
	if err != nil {
		return err
	}

	errs := []error{r.checkCode(request.Features)}
	for _, name := range response.HostMaps {
		if m := request.Collection.Maps[name]; m == nil && strings.HasPrefix(name, "dp_") {
			errs = append(errs, fmt.Errorf("the name %.253q is reserved for the maps of dispatchers and other extensions: "+
				"choose a map that the request lists", name))
		} else if m.GetWithheld() {
			errs = append(errs, errWithheld(name))
		}
	}

	for i, h := range response.Hooks {
		for _, err := range checkHook(h, request.Collection.Programs) {
			if err != nil {
				errs = append(errs, fmt.Errorf("hook %d: %w", i, err))
			}
		}
	}
	return errors.Join(errs...)
}

func errWithheld(name string) error {
	return fmt.Errorf("it uses the host's map %q: %w", name, advice.GrantMap)
}

func (r *prepareResult) checkCode(f *wire.Features) (err error) {
	switch {
	case r.hasSlots() && !f.Slots:
		return fmt.Errorf("%w: it needs slots, and the host cannot load program extensions: send an ELF object, and %w",
			errors.ErrUnsupported, advice.AllowLink)
	case r.linked() && !f.Objects:
		return fmt.Errorf("it sent an ELF object: %w", advice.AllowLink)
	case r.linked():
		_, err = r.object()
	}
	return err
}

// checkHook validates one hook of an answer against the host's programs. The result may contain nil errors.
func checkHook(h *wire.HookSpec, programs map[string]*wire.ProgramSpec) []error {
	errs := []error{
		exceeds("constraints", len(h.Constraints), maxList), exceeds("verdicts in Proceed", len(h.Proceed), maxList),
		exceeds("bytes in a name", max(len(h.Name), len(h.Program)), maxName),
	}

	switch target := programs[h.Target]; {
	case target == nil:
		errs = append(errs, fmt.Errorf("the collection has no program %.253q: use one of %v",
			h.Target, sortedKeys(programs)))
	case ebpf.ProgramType(target.Type) == ebpf.XDP && target.Flags&flagFrags != 0 && !h.Frags:
		errs = append(errs, fmt.Errorf(`%q handles XDP frags, and the hook does not: use the section "xdp.frags"`, h.Target))
	}
	if decodeHook(h).Kind == 0 {
		errs = append(errs, fmt.Errorf("the type is %v: use PRE, or POST for post hooks and observers", h.Type))
	}

	for _, c := range h.Constraints[:min(len(h.Constraints), maxList)] {
		knownOrder := c.Order == wire.Order_BEFORE || c.Order == wire.Order_AFTER
		if !knownOrder || c.Plugin == "" || max(len(c.Plugin), len(c.Hook)) > maxName {
			errs = append(errs, fmt.Errorf("a constraint is %v %.253q: use BEFORE or AFTER with the name of an extension",
				c.Order, c.Plugin))
			break // keep the error small, because every attachment stores it
		}
	}
	return errs
}

// hooks returns the hooks of a checked result. Unnamed hooks at the same point are merged, as in Cilium.
func (r *prepareResult) hooks() (hooks []datapath.Hook) {
	if r == nil {
		return nil
	}

	for _, w := range r.response.Hooks {
		h := decodeHook(w)
		same := slices.IndexFunc(hooks, func(other datapath.Hook) bool {
			return other.Entrypoint == h.Entrypoint && other.Name == h.Name && other.Program == h.Program
		})
		if same >= 0 && w.Name == "" {
			hooks[same].Before = append(hooks[same].Before, h.Before...)
			hooks[same].After = append(hooks[same].After, h.After...)
			continue
		}

		hook := datapath.Hook{
			Owner: r.Owner, Name: h.Name, Entrypoint: h.Entrypoint, Kind: h.Kind, Program: h.Program,
			Before: h.Before, After: h.After, Priority: h.Priority, Proceed: h.Proceed, AfterTermination: h.AfterTermination,
		}
		if r.linked() {
			object, _ := r.object()
			hook.Collection, hook.SharedMaps = object.spec, r.response.HostMaps
		}
		hooks = append(hooks, hook)
	}
	return hooks
}
