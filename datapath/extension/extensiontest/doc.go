// Package extensiontest tests an extension or a host against the protocol of
// [github.com/cnikit/cnikit/datapath/extension], whichever way it is implemented.
//
// [Run] is a scripted host. It drives an extension through both phases, and through the faults of hosts:
//
//	extensiontest.Run(t, extensiontest.Subject{Serve: serve})
//
// The test passes if the extension hooks the entrypoints of either cnikit or Cilium. To require hooks for cnikit,
// attach only [AgentDatapath]; for Cilium, attach only [Datapath]. A hook that Cilium would refuse then fails too.
//
// [Extension] is a scripted extension for the tests of a host. Its hooks count or deny, and it can have any [Fault]:
//
//	meter := &extensiontest.Extension{Fault: extensiontest.HangsInInstrument}
//	stop := extensiontest.Start(t, socket, meter.Serve)
//
// The tests need root. The cases for slots also need a kernel that loads program extensions.
package extensiontest
