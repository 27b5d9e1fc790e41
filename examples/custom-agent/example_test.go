package main

import (
	"encoding/json"
	"fmt"
	"net/netip"
	"strings"

	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/overlay/agent"
)

func conflist() agent.Conflist {
	template, err := install.ParseTemplate(strings.NewReplacer(
		"cnikit-ptp", name+"-ptp",
		"{{- range .Chained}}", `, {"type": "`+name+`-extra"} {{- range .Chained}}`,
	).Replace(install.PTPTemplate))
	if err != nil {
		panic(err) // the template is constant
	}
	return agent.Conflist{Plugin: "ptp", Template: template}
}

func Example_chainOneMorePlugin() {
	text, _ := conflist().Template.Render(install.Network{
		Name: "net", Subnets: []install.Subnet{{Prefix: netip.MustParsePrefix("10.1.0.0/24")}},
		Chained: []json.RawMessage{[]byte(`{"type": "custom-agent-portmap"}`)}, // from the agent
	})
	list, _ := chain.Parse(text)
	for _, plugin := range list.Plugins {
		fmt.Println(plugin.Type)
	}
	// Output:
	// custom-agent-ptp
	// custom-agent-extra
	// custom-agent-portmap
}
