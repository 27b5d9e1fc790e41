package cluster

// TraceDir returns the directory on the node in which containerd searches plugins
// first.
func (n *Node) TraceDir() string { return n.traceDir() }
