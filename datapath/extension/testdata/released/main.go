// This program is built in the tree of the last release. It runs a host with an extension, and an attachment of its
// own, which all drop the packets of a namespace. It adds 1 to an entry of each map, prints the entries, and ends.
package main

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"time"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/extension"
)

const entry, drop = "cil_to_container", int32(2)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func increment(flows *ebpf.Map) uint64 {
	var value [2]uint64
	_ = flows.Lookup(uint32(1), &value)
	value[1]++
	return must(value[1], flows.Put(uint32(1), value))
}

func main() {
	ctx, object := context.Background(), must(os.ReadFile(os.Args[1]))
	root, socket, link, hosted, own := os.Args[2], os.Args[3], os.Args[4] == "true", os.Args[5], os.Args[6]
	spec := &ebpf.CollectionSpec{Programs: map[string]*ebpf.ProgramSpec{entry: {
		Type: ebpf.SchedCLS, License: "GPL", Instructions: asm.Instructions{asm.Mov.Imm(asm.R0, 0), asm.Return()},
	}}}

	counted := make(chan uint64, 1)
	before, _ := os.Stat(socket)
	go func() {
		panic(extension.Serve(ctx, extension.Server{
			Socket: socket, Object: object, PinDir: root + "-meter",
			Prepare: func(context.Context, *extension.Request) (extension.Answer, error) {
				return extension.Answer{
					Uniform: true, Constants: map[string]any{"verdict": drop},
					Hooks: []extension.Hook{{Entrypoint: entry, Kind: datapath.Pre, Program: "count"}},
				}, nil
			},
			Configure: func(_ context.Context, maps map[string]*ebpf.Map) error {
				counted <- increment(maps["flows"])
				return nil
			},
		}))
	}()
	for now, err := os.Stat(socket); err != nil || os.SameFile(now, before); now, err = os.Stat(socket) {
		time.Sleep(10 * time.Millisecond)
	}
	host := must(extension.NewHost(extension.Options{Root: root, Timeout: time.Minute, Sources: []extension.Source{
		extension.Static{{Name: "meter", Socket: socket, Link: link, Policy: extension.Always}},
	}}))
	go func() { panic(host.Run(ctx)) }()
	must(0, host.Attach(ctx, extension.Attachment{
		Name: "a", Context: extension.Context{Kind: extension.Pod}, Spec: spec,
		Points: attach.Points{attach.TCX{Interface: 1, NetNS: hosted}: entry},
	}))
	if s := host.Status(); s.Err != nil || s.Attachments[0].State != extension.Ready {
		panic(s)
	}

	code := must(ebpf.LoadCollectionSpecFromReader(bytes.NewReader(object)))
	must(0, code.Variables["verdict"].Set(drop))
	plan := must(datapath.NewPlan(spec, []datapath.Hook{{
		Owner: "acme.io", Name: "count", Entrypoint: entry, Kind: datapath.Pre, Collection: code, Program: "count",
	}}, datapath.Options{}))
	a := must(attach.Open(ctx, root+"-own", "a"))
	g := must(a.Apply(plan, attach.Points{attach.TCX{Interface: 1, NetNS: own}: entry}))
	fmt.Print(<-counted, increment(g.Collection.Maps[plan.Maps(entry, "acme.io", "count")["flows"]]))
}
