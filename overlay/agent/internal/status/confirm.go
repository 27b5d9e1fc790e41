package status

import (
	"crypto/sha256"
	"fmt"
	"net"
)

// confirm names a socket in a ready report, and binds it unless the report is only inherited. The first pod of a node
// waits for that socket, because the status file outlives "kubeadm reset". An abstract socket ends with the process,
// and its name depends on the Pod CIDRs, so it never confirms the report of a former Node. Nor does an agent that
// refuses the bridge confirm a report that allows it, which stays in the file for a moment after the socket is bound.
func (r *Reporter) confirm(current *Report) {
	current.ConfirmSocket = ""
	admitsPods := current.Ready || current.TryAdd
	if r.File == nil || !admitsPods {
		return
	}

	digest := sha256.Sum256(fmt.Append(nil, r.Path, current.PodCIDRs, current.NoBridgeFor))
	name := fmt.Sprintf("@cnikit/ready-%x", digest[:8])
	if !current.Inherited && name != r.confirmed {
		r.bind(name)
	}
	if current.Inherited || r.socket != nil {
		current.ConfirmSocket = name
	}
}

// bind replaces the socket. Plugins only connect to it, which for a datagram socket takes no work of the agent.
func (r *Reporter) bind(name string) {
	r.Close()
	r.confirmed = name

	socket, err := net.ListenUnixgram("unixgram", &net.UnixAddr{Name: name})
	if err != nil {
		r.Log.Warn("after a reset of this node, its first pods will not wait for the agent", "error", err)
		return
	}
	_ = socket.CloseRead() // otherwise any process could queue data
	r.socket = socket
}

// Close withdraws the confirmation of the last report. The status file stays.
func (r *Reporter) Close() {
	if r.socket != nil {
		_ = r.socket.Close()
		r.socket = nil
	}
}
