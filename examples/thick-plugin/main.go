// Command thick-plugin is a CNI plugin that runs wholly in a node agent, the program thick-agent. The
// executable only passes commands on, and queues DELs while the agent is down. README.md lists the privileges
// that the agent needs.
package main

import (
	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/remote"
)

func main() { cni.Main(remote.Handler("/var/lib/thick-plugin/agent/agent.sock")) }
