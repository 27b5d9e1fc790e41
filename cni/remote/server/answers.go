package server

import (
	"context"
	"encoding/json"
	"fmt"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/remote"
	"github.com/cnikit/cnikit/cni/remote/internal/wire"
)

// An Answer serves one query of the plugins. [Answering] creates it.
type Answer struct {
	// Query is the name of the remote.Query.
	Query string

	// Reply gets the question and returns the answer, both as JSON.
	Reply func(ctx context.Context, question []byte) ([]byte, error)
}

// Answering returns the [Answer] that calls reply for each question of a query. Calls run concurrently, also with the
// other services. Their context ends at the plugin's deadline, or when the plugin exits.
//
// The plugin gets the error of reply with its CNI code, and doesn't ask again. Use cni.CodeTryAgain for a fault that
// will pass.
func Answering[Q, A any](query remote.Query[Q, A], reply func(context.Context, Q) (A, error)) Answer {
	return Answer{Query: string(query), Reply: func(ctx context.Context, body []byte) ([]byte, error) {
		var question Q
		if err := json.Unmarshal(body, &question); err != nil {
			return nil, cni.Errorf(cni.CodeDecode, "the node agent cannot read the question of the query %q: %w; %s",
				query, err, wire.SameRelease)
		}

		answer, err := reply(ctx, question)
		if err != nil {
			return nil, err
		}

		out, err := json.Marshal(answer)
		if err != nil {
			return nil, cni.Errorf(cni.CodeInternal, "encode the node agent's answer to the query %q: %w", query, err)
		}
		return out, nil
	}}
}

// handle refuses an answer that the plugin would take for a broken connection.
func (a Answer) handle(ctx context.Context, inv cni.Invocation) ([]byte, error) {
	out, err := a.Reply(ctx, inv.Config)
	if len(out) > wire.MaxBody {
		return nil, cni.Errorf(cni.CodeInternal,
			"the node agent's answer to the query %q has %d bytes; plugins accept %d", a.Query, len(out), wire.MaxBody)
	}
	return out, err
}

func validateAnswers(answers []Answer) error {
	seen := map[string]bool{}
	for _, a := range answers {
		switch {
		case a.Reply == nil:
			return fmt.Errorf("the answer to the query %q has no function; create it with server.Answering", a.Query)
		case seen[a.Query]:
			return fmt.Errorf("the query %q has two answers; give one of the queries another name", a.Query)
		}
		seen[a.Query] = true
	}
	return nil
}
