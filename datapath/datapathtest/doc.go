// Package datapathtest lets you unit test eBPF programs, alone or as hooks. It builds packets, runs programs on them,
// records the order in which programs ran, and compiles C.
//
//	frame := datapathtest.Packet(
//		datapathtest.Ethernet{},
//		datapathtest.IPv4{Src: netip.MustParseAddr("192.0.2.1"), Dst: netip.MustParseAddr("192.0.2.2")},
//		datapathtest.UDP{Src: 1000, Dst: 53},
//		datapathtest.Payload("question"),
//	)
//	collection := datapathtest.Load(t, spec)
//	result := datapathtest.Run(t, collection.Programs["entry"], frame)
//
// [Compile] returns the collection of a C file, and [CompileObject] its ELF object. An extension's server takes the
// object, so a test can pass it on to package extensiontest without a generated file.
//
// Each function ends the test if it fails; [Load] also prints the verifier's log. The package does not attach
// programs and does not need an interface. It uses the kernel's test run (BPF_PROG_TEST_RUN), which works for XDP, TC,
// cgroup_skb and sk_lookup programs. Other socket programs run only in a cgroup.
package datapathtest
