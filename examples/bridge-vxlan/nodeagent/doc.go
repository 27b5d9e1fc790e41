// Package nodeagent is the program cnikit-agent: the node agent of the bridge + VXLAN example, and
// its installer.
//
//	cnikit-agent [run] -node worker-1 [flags]   keep tunnel, routes, conflist and plugins as they should be
//	cnikit-agent install [flags]                put the plugins on this host, once
//	cnikit-agent uninstall [flags]              undo run and install
//	cnikit-agent status [flags]                 print the state of the running agent, and the nodes
//	cnikit-agent plan [flags]                   print the changes that run would make
//	cnikit-agent check [flags]                  look for faults of this host
//	cnikit-agent gc [flags]                     delete the attachments that the runtime has forgotten
//	cnikit-agent ready [flags]                  exit 0 when the node is ready, for probes
//	cnikit-agent wait                           do nothing until it is ended, for the pods that uninstall
//	cnikit-agent version                        print the version and the commit
//	cnikit-agent help [command]
//
// ../deploy/operations.md is the manual, and ../deploy/reference.md lists flags, metrics and exit codes.
//
// run uses only packages of this module. A source feeds a planner (overlay). A backend
// (overlay/vxlan), the conflist and the executables (cni/install) add targets to one engine
// (reconcile). The nodes come from a file (overlay/file) or from the Kubernetes API (overlay/kube).
// The agent can be killed at any time: the network stays, and the next agent takes it over without
// a write.
//
// Pods can be attached when the conflist exists. The agent writes it when tunnel and plugins are in
// place, and then keeps the status file up to date. The conflist names this file, so that the
// STATUS command of the plugin returns the agent's report, even if the agent does not run any more.
// The file is below /run, because a node has no tunnel after a boot.
//
// A Node that is deleted and created again usually gets other Pod CIDRs. The agent then moves
// tunnel, bridge and conflist to the new Pod CIDRs. Old pods lose their gateway, but can still be
// deleted.
package nodeagent
