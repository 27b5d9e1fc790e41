package extension

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/cilium/ebpf"
	"google.golang.org/protobuf/proto"

	"github.com/cnikit/cnikit/datapath/extension/internal/wire"
)

// aliases is Attachment.Aliases. Only the gRPC calls use them: results, plans and pins use the real program names.
type aliases map[string]string

// aliasMark prefixes the cookie of a result that used the aliases, so that Instrument uses them too.
const aliasMark = "\x00aliases\x00"

func (a aliases) check(spec *ebpf.CollectionSpec) error {
	taken := map[string]bool{"": true}
	for _, name := range sortedKeys(a) {
		switch {
		case spec.Programs[name] == nil:
			return fmt.Errorf("the collection has no program %q, which is in Aliases: use one of %v",
				name, sortedKeys(spec.Programs))
		case taken[a[name]] || spec.Programs[a[name]] != nil:
			return fmt.Errorf("the alias %q of %q is empty or in use: choose another name", a[name], name)
		}
		taken[a[name]] = true
	}
	return nil
}

func withAliases[V any](a aliases, programs map[string]V) map[string]V {
	renamed := map[string]V{}
	for name, p := range programs {
		renamed[cmp.Or(a[name], name)] = p
	}
	return renamed
}

func (r *prepareResult) aliased() bool { return strings.HasPrefix(r.response.Cookie, aliasMark) }

// callPrepare calls Prepare with one set of program names, and again with the other set if it gets no hooks. An error
// from either call is returned unless the other call yields hooks, because the extension may have wanted some.
func (st *loadState) callPrepare(ctx context.Context) (*wire.PrepareResponse, error) {
	aliased := len(st.aliases) > 0 && !st.ownNamesFirst.Load()
	first, err := st.prepareWith(ctx, aliased)
	gotHooks := err == nil && len(first.Hooks) > 0
	if len(st.aliases) == 0 || gotHooks || errors.Is(err, ErrUnavailable) {
		return first, err
	}

	second, secondErr := st.prepareWith(ctx, !aliased)
	if secondErr == nil && len(second.Hooks) > 0 {
		return second, nil
	}

	first.Uniform = first.Uniform && second.Uniform
	return first, cmp.Or(err, secondErr)
}

// prepareWith makes one Prepare call, with the aliases or the real program names. Either way, the response it returns
// uses the real names.
func (st *loadState) prepareWith(ctx context.Context, aliased bool) (*wire.PrepareResponse, error) {
	response := &wire.PrepareResponse{}
	if !aliased {
		return response, st.call(ctx, st.session, wire.Prepare, st.request, response)
	}

	request := proto.Clone(st.request).(*wire.PrepareRequest)
	request.Collection.Programs = withAliases(st.aliases, request.Collection.Programs)
	if err := st.call(ctx, st.session, wire.Prepare, request, response); err != nil {
		return response, err
	}

	mark := "" // stays empty if the extension ignored the request and used the real names
	for _, h := range response.Hooks {
		for name, alias := range st.aliases {
			if h.Target == alias {
				h.Target, mark = name, aliasMark
			}
		}
	}
	response.Cookie = mark + response.Cookie
	return response, nil
}

// callInstrument calls Instrument with the same program names as Prepare.
func (op *operation) callInstrument(ctx context.Context, response *wire.InstrumentResponse) error {
	request := op.message
	if op.result().aliased() {
		request = proto.Clone(request).(*wire.InstrumentRequest)
		request.Cookie = strings.TrimPrefix(request.Cookie, aliasMark)
		for _, h := range request.Hooks {
			h.Target = cmp.Or(op.aliases[h.Target], h.Target)
		}
		if c := request.Collection; c != nil {
			c.Programs = withAliases(op.aliases, c.Programs)
		}
	}
	return op.call(ctx, op.session, wire.Instrument, request, response)
}

// switchNames makes the next Prepare start with the other set of names, after an answer has failed. An extension may
// hook every program in Prepare, and check the names only in Instrument.
func (st *loadState) switchNames() {
	if len(st.aliases) > 0 && st.answer != nil {
		st.ownNamesFirst.Store(st.answer.aliased())
	}
}
