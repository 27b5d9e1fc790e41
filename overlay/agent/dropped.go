package agent

import (
	"errors"
	"os"

	"github.com/cnikit/cnikit/cni/remote"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
)

// removeDroppedPolicies removes the tables of the feature policies if the program no longer has that feature. They
// would deny the pods of the next network that get the same IPs. The feature's files show that the tables are ours, and
// not those of another program's enforcer.
func (r removal) removeDroppedPolicies() error {
	_, noPods := os.Lstat(conflist.PolicyPods(r.DataDir, r.Network))
	_, noGate := os.Lstat(remote.GatePath(conflist.Socket(r.DataDir, r.Network)))
	if noPods != nil && noGate != nil {
		return nil
	}
	return errors.Join(host.RemoveTables("cnikit_policy_"+r.Network), host.RemoveTables("cnikit_sources_"+r.Network))
}
