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

// aliases is Attachment.Aliases. They exist only in the calls: offers, plans and pins have the programs' own names.
type aliases map[string]string

// aliasMark begins the cookie of an offer that used the aliases, so that the second phase uses them too.
const aliasMark = "\x00aliases\x00"

func (a aliases) check(spec *ebpf.CollectionSpec) error {
	taken := map[string]bool{"": true}
	for _, name := range sortedKeys(a) {
		switch {
		case spec.Programs[name] == nil:
			return fmt.Errorf("the collection has no program %q, which is in Aliases: name one of %v",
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

func (o *offer) aliased() bool { return strings.HasPrefix(o.response.Cookie, aliasMark) }

// callPrepare asks with one set of names, and with the other if that does not bring hooks. A failure with either counts
// unless the other brings hooks, because the extension may have wanted some.
func (p *party) callPrepare(ctx context.Context) (*wire.PrepareResponse, error) {
	aliased := len(p.aliases) > 0 && !p.ownNamesFirst.Load()
	first, err := p.prepareWith(ctx, aliased)
	if len(p.aliases) == 0 || err == nil && len(first.Hooks) > 0 || errors.Is(err, ErrUnavailable) {
		return first, err
	}
	second, secondErr := p.prepareWith(ctx, !aliased)
	if secondErr == nil && len(second.Hooks) > 0 {
		return second, nil
	}
	first.Uniform = first.Uniform && second.Uniform
	return first, cmp.Or(err, secondErr)
}

func (p *party) prepareWith(ctx context.Context, aliased bool) (*wire.PrepareResponse, error) {
	response := &wire.PrepareResponse{}
	if !aliased {
		return response, p.call(ctx, p.session, wire.Prepare, p.request, response)
	}
	request := proto.Clone(p.request).(*wire.PrepareRequest)
	request.Collection.Programs = withAliases(p.aliases, request.Collection.Programs)
	if err := p.call(ctx, p.session, wire.Prepare, request, response); err != nil {
		return response, err
	}
	mark := "" // an extension may name the programs without a look at the request
	for _, h := range response.Hooks {
		for name, alias := range p.aliases {
			if h.Target == alias {
				h.Target, mark = name, aliasMark
			}
		}
	}
	response.Cookie = mark + response.Cookie
	return response, nil
}

// callInstrument uses the names of the first phase.
func (op *operation) callInstrument(ctx context.Context, response *wire.InstrumentResponse) error {
	request := op.message
	if op.offer().aliased() {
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

// switchNames follows the failure of an answer. An extension may hook every program, and compare names only in the
// second phase, so its next answer is for the other names.
func (p *party) switchNames() {
	if len(p.aliases) > 0 && p.answer != nil {
		p.ownNamesFirst.Store(p.answer.aliased())
	}
}
