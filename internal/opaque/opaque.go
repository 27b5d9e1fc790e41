// Package opaque has interfaces for values that the importers of a public package must not see.
//
// A [Table] hides a reconcile.Table. Go compiles a generic type's methods again in every package that can reach the
// type, even through private fields. The tables behind a node agent would add several seconds to the build of each
// feature, test and program.
//
// A [Simulation] passes from package policy to the agent.
package opaque

import "github.com/cnikit/cnikit/reconcile"

// Table is the type for a struct field that holds a *[reconcile.Table].
type Table[K comparable, V any] interface {
	reconcile.Target

	Set(key K, value V)
	Amend(changed map[K]V, missing []K)
	Replace(desired map[K]V)
	Synced() bool
}

var _ Table[string, string] = (*reconcile.Table[string, string])(nil)

// A Simulation answers many questions about one cluster, which it indexes only once. The type parameters are
// policy.Question, End, Explanation and Verdict. It is not safe for concurrent use.
type Simulation[Question, End, Explanation, Verdict any] interface {
	// Explain is policy.Explain for the cluster.
	Explain(q Question) (Explanation, error)

	// Verdicts answers q for each client and each server, with the port that has the server's index. The result is
	// indexed by client and server. It has the verdict of each connection that Explain would return, or none for an error.
	Verdicts(q Question, clients, servers []End, ports []string) [][][]Verdict
}

// NewSimulation returns the [Simulation] of a policy.Cluster. The agent's explain command needs one for the pods of
// StatefulSets. Package policy sets this variable, so that it need not export the function.
var NewSimulation func(cluster any) any //nolint:gochecknoglobals // it is constant after initialization
