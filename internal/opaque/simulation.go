package opaque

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
