package policies

import (
	"context"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay/agent"
)

// withFile returns the flag for a file of documents.
func withFile(t *testing.T, documents ...string) string {
	file := filepath.Join(t.TempDir(), "more.yaml")
	require.NoError(t, os.WriteFile(file, []byte(strings.Join(documents, "\n---\n")), 0o600))
	return " -f " + file
}

func TestExplainTakesTheKindsOfKubectl(t *testing.T) {
	requireOutcomes(t, shop, map[string]outcome{
		"deploy/web sts/db sql":               {0, "stands for a pod of the Deployment web"},
		"deployment.apps/web pod/db-1 sql":    {0, "to pod shop/db-1"},
		"shop/deploy/web statefulsets/db sql": {0, "allowed"},
		"job/report db sql":                   {0, "allowed"},
		"cj/report db sql":                    {2, "denied"},
		"sts/db po/db-0 sql":                  {1, "the pods of a StatefulSet"},
		"ds/web db sql":                       {1, "shop/ds/web: is not a pod or a workload"},
		"web services/database 1":             {1, "it is a Service"},
		"web db sql -n ..":                    {1, "is not the name of a namespace"},
		"monitoring/ds/exporter sts/db sql":   {2, "pod monitoring/exporter"},
	})
	pod := withFile(t, "{apiVersion: v1, kind: Pod, metadata: {name: web, namespace: deploy}}")
	requireOutcomes(t, shop+pod, map[string]outcome{
		"deploy/web db sql":    {2, "pod deploy/web"},
		"web db sql -n deploy": {2, "pod deploy/web"},
	})
}

func TestExplainDoesNotGuessBehindATranslatedAddress(t *testing.T) {
	const api = "{apiVersion: v1, kind: Service, metadata: {name: kubernetes, namespace: default}, " +
		"spec: {clusterIP: 10.43.0.1}}"
	requireOutcomes(t, shop, map[string]outcome{
		"db 10.43.7.7 80":                 {1, "the Service default/kubernetes"},
		"web 10.43.7.7 80 -expect denied": {1, "ingress unknown"},
		"db 100.64.0.9 80":                {1, "may be the address of a Service"},
		"db fd00:10:96::9 80":             {1, "may be the address of a Service"},
		"db 10.43.7.7 icmp":               {0, "allowed"},
		"db 203.0.113.9 30080":            {0, "unless a Service"},
	})
	requireOutcomes(t, shop+withFile(t, api), map[string]outcome{
		"db 10.43.255.7 80":   {1, "since the Service kubernetes has 10.43.0.1"},
		"db 10.44.0.7 80":     {0, "unless a Service"},
		"web 10.44.0.7 80":    {2, "unless a Service"},
		"db 10.44.0.7 30080":  {1, "may be a NodePort"},
		"db fd00:10:96::9 80": {1, "may be the address of a Service"},
	})
	exposed := withFile(t,
		"{apiVersion: v1, kind: Service, metadata: {name: s}, "+
			"spec: {externalIPs: [192.0.2.2], ports: [{port: 443, nodePort: 8443}]}}",
		"{apiVersion: v1, kind: Pod, metadata: {name: p}, "+
			"spec: {nodeName: b, containers: [{ports: [{containerPort: 53, hostPort: 5353, protocol: UDP}]}]}}",
		"{apiVersion: apps/v1, kind: DaemonSet, metadata: {name: d}, "+
			"spec: {template: {spec: {containers: [{ports: [{containerPort: 80, hostPort: 8080}]}]}}}}")
	requireOutcomes(t, shop+" -f testdata/cluster"+exposed, map[string]outcome{
		"db 192.0.2.1 8443":     {1, "belongs to the Service shop/s"},
		"db 192.0.2.2 443":      {1, "belongs to the Service shop/s"},
		"db 192.0.2.1 443":      {0, "allowed"},
		"db 192.0.2.1 32767":    {1, "may be a NodePort"},
		"db 192.0.2.2 5353/udp": {1, "is a hostPort for 53/udp of shop/p"},
		"db 192.0.2.2 5353":     {0, "allowed"},
		"db 192.0.2.1 5353/udp": {0, "allowed"},
		"db 10.244.1.1 8080":    {1, "is a hostPort for 80/tcp of shop/d"},
	})
}

func TestExplainEscapesControlCharactersInNames(t *testing.T) {
	const bad = `x\nforged\e[2J`
	objects := withFile(t, strings.ReplaceAll(`{apiVersion: v1, kind: Pod, status: {podIP: 10.244.1.9},
		metadata: {name: "BAD", labels: {app: "BAD"}},
		spec: {nodeName: "BAD", containers: [{ports: [{name: "BAD", containerPort: 1}]}]}}`, "BAD", bad))
	refused := withFile(t, `{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: "`+bad+`"}}`)
	for _, line := range []string{
		"10.244.1.9 db sql", "web 10.244.1.9 80", "web 10.244.1.9 80 -json", "web 10.244.1.9 http", "absent db 80",
		"web db 80" + refused,
	} {
		_, stdout, stderr := runExplain(t, shop+objects+" "+line)
		assert.NotContains(t, stdout+stderr, "\nforged", line)
		assert.NotContains(t, stdout+stderr, "\x1b", line)
		assert.Contains(t, stdout+stderr, `x\nforged`, line)
	}
}

func TestExplainCanBeInterruptedWhileAPipeIsSilent(t *testing.T) {
	in, out, err := os.Pipe()
	require.NoError(t, err)
	stdin := os.Stdin
	os.Stdin = in
	t.Cleanup(func() {
		os.Stdin = stdin
		assert.NoError(t, out.Close())
	})
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	c := agent.Config{Features: []agent.Feature{Feature(nil, Options{Disabled: true})}}
	assert.Equal(t, 1, agent.Execute(ctx, c, strings.Fields("explain -f - web db 80"), io.Discard, io.Discard))
}

func TestExplainKnowsThePodCIDRsOfNodes(t *testing.T) {
	requireOutcomes(t, shop+" -f testdata/cluster", map[string]outcome{
		"db 10.244.1.0 22":    {2, `Deny by egress[0] "ssh"`},
		"db 10.244.1.1 22":    {2, `Deny by egress[0] "ssh"`},
		"db 10.244.2.1 22":    {0, "to node b"},
		"db-0 db-1 22":        {2, "egress allowed"}, // a pod without an address does not get one of its node
		"10.244.2.9 web-x 80": {1, "unknown"},
	})
}
