package policies

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/policy"
)

func runExplain(t testing.TB, line string) (code int, stdout, stderr string) {
	var out, errs strings.Builder
	c := agent.Config{Features: []agent.Feature{Feature(nil, Options{Disabled: true})}}
	code = agent.Execute(t.Context(), c, strings.Fields("explain "+line), &out, &errs)
	return code, out.String(), errs.String()
}

type outcome struct {
	code int
	text string
}

func requireOutcomes(t *testing.T, flags string, want map[string]outcome) {
	for line, want := range want {
		code, stdout, stderr := runExplain(t, flags+" "+line)
		assert.Equal(t, want.code, code, "%s\n%s%s", line, stdout, stderr)
		assert.Contains(t, stdout+stderr, want.text, line)
	}
}

const shop = "-f testdata/shop -n shop"

func TestExplainTheManifestsOfARepository(t *testing.T) {
	requireOutcomes(t, shop, map[string]outcome{
		"web db 5432":                       {0, "ingress allowed: by ingress[0] of NetworkPolicy shop/db"},
		"shop/web shop/db-2 sql":            {0, "pod shop/db-2 stands for a pod of the StatefulSet db"},
		"web db 22":                         {2, "port: the rule has sql/tcp (5432/tcp at the destination), not 22/tcp"},
		"web db icmp":                       {2, "only a rule without ports"},
		"web db 873":                        {2, "the manifests lack the Namespace shop"},
		"web db sql -family ipv6":           {0, "any address in fd00:10:244::/56"},
		"shop/cronjob/report db sql":        {2, "pod shop/report has app=report"},
		"shop/job/report db sql":            {0, "allowed"},
		"db-1 db-0 sql":                     {0, "by ingress[0]"},
		"db db sql":                         {1, "from db-1 to db-0 it is allowed"},
		"db db 22":                          {2, "pod shop/db-0 (any address in 10.244.0.0/16) to pod shop/db-1"},
		"db-0 db-0 22":                      {0, "reaches itself"},
		"web web 80":                        {2, "to pod shop/web#2"},
		"web 203.0.113.9 443":               {0, "by egress[0] of NetworkPolicy shop/web"},
		"web 2001:db8::1 443":               {2, "not contain 2001:db8::1"},
		"web 10.96.7.7 443":                 {1, "10.96.7.7 may be the address of a Service"},
		"db web 80":                         {2, "assumed to be in 10.244.0.0/16"},
		"db web 80 -pod-cidrs=192.0.2.0/25": {0, "allowed"},
		"db web 80 -pod-cidrs=192.0.0.0/16": {1, "it depends on the address of pod shop/db-0"},
		"monitoring/exporter db sql":        {2, "allowed if both ends are on one node"},
		"db monitoring/exporter metrics":    {0, "hostNetwork), 9100/tcp"},
		"web db 22 -network-policy-audit":   {0, "would be denied, passes"},
		"web db 22 -network-policy-audit-namespaces=other": {2, "denied"},

		"web db 22 -expect denied":           {0, "denied"},
		"web db sql -expect denied":          {2, "the connection passes"},
		"web db sql -expect no":              {1, "use allowed or denied"},
		"web 2001:db8::1 443 -expect denied": {0, "denied"},

		"web 10.96.0.20 15432":    {1, "belongs to the Service shop/database; policies see the pod behind it"},
		"web database 15432":      {1, "such as shop/db sql/tcp"},
		"web svc/database 1":      {1, "it is a Service"},
		"web database.shop.svc 1": {1, "it is a Service"},
		"web example.com 443":     {1, "DNS names"},
		"report db sql":           {1, "is a CronJob and a Job; write it like shop/cronjob/report"},
		"exporter db sql":         {1, "monitoring/exporter"},
		"web db http":             {1, "or one of sql"},
		"web 10.0.0.1:80 80":      {1, "is not an address"},
		"web 10.0.0.0/8 80":       {1, "is not an address"},
		"web shop/ 80":            {1, "is not a pod or an address"},
		"web db":                  {1, "argument PORT: is missing"},
		"web db 80 -family=5":     {1, "use ipv4 or ipv6"},
		"web db 80 -f none":       {1, "none: no such file"},
	})
}

func TestExplainADumpOfACluster(t *testing.T) {
	requireOutcomes(t, shop+" -f testdata/cluster", map[string]outcome{
		"web-x db sql":                {0, "(fd00:1::5 on a)"},
		"10.244.1.5 db sql":           {0, "pod shop/web-x"},
		"192.0.2.1 web-x 80":          {0, "a node always reaches its own pods"},
		"192.0.2.2 web-x 80":          {0, "ask about 10.244.2.0"},
		"10.244.1.1 web-x 80":         {0, "a node always reaches its own pods"},
		"10.244.2.0 web-x 80":         {2, "node b (10.244.2.0)"},
		"proxy web-x 80 -family=ipv4": {1, "allowed at 192.0.2.2, denied at 10.244.2.0"},
		"web-x 192.0.2.1 80":          {2, "except: the CIDR 0.0.0.0/0 excludes 192.0.2.0/24"},
		"db 192.0.2.1 22":             {2, `Deny by egress[0] "ssh" of ClusterNetworkPolicy control-plane (tier Admin)`},
		"db 192.0.2.2 22":             {0, "no cluster rule denies it"},
		"done db sql":                 {1, "has finished"},

		"web-x 192.0.2.1 80 -network-policy-own-node=false": {0, "from a pod to its own node"},
	})
}

func TestExplainDoesNotSucceedOnAGuess(t *testing.T) {
	const (
		namespace = "{apiVersion: v1, kind: Namespace, metadata: {name: shop}}\n---\n"
		policyOf  = "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: "
		spec      = policyOf + "{name: x}\nspec: "
		queue     = "apiVersion: apps/v1\nkind: StatefulSet\nmetadata: {name: q}\n" +
			"spec: {replicas: 5, ordinals: {start: 1}, template: {metadata: {labels: {app: db}}}}\n---\n" + spec
	)
	for more, want := range map[string]map[string]outcome{
		"": {
			"web db sql":                  {0, "allowed"},
			"web db 22":                   {2, "denied"},
			"web db 22 -expect denied":    {0, "denied"},
			"web db 15432 -expect denied": {1, "a port of the Service shop/database"},

			"10.244.3.3 db 22 -expect denied":         {1, "the address is in the Pod CIDRs"},
			"db fd00:10:244::9 22":                    {1, "the address is in the Pod CIDRs"},
			"10.244.3.3 db 22 -pod-cidrs=10.1.0.0/16": {2, "denied"},

			"db 10.96.0.10 53/udp":                              {1, "may be the address of a Service"},
			"db web 80 -expect denied":                          {1, "depends on pod IPs"},
			"db web 80 -expect denied -pod-cidrs=10.244.0.0/16": {0, "denied"},
		},
		queue + "{podSelector: {matchLabels: {apps.kubernetes.io/pod-index: '5'}}, ingress: [{}]}": {
			"web q 22 -expect denied":   {1, "from web to q-5 it is allowed"},
			"web q-1 22 -expect denied": {0, "denied"},
			"web q-6 22 -expect denied": {1, "not include the pod q-6"},
		},
		queue + "{podSelector: {matchLabels: {statefulset.kubernetes.io/pod-name: q-0}}, ingress: [{}]}": {
			"web q 22 -expect denied": {0, "to pod shop/q-1"},
		},
		spec + "{ingress: [{from: [{ipBlock: {cidr: '::/0'}}]}]}": {
			"db-0 db-1 22 -expect denied": {2, "denied (IPv4 denied, IPv6 allowed)"},
		},
		spec + "{podSelector: {matchLabels: {app: wbe}}}": {
			"web db sql":               {1, "shop/x does not select any pod"},
			"web db sql -strict=false": {0, "warning: NetworkPolicy shop/x"},
		},
		policyOf + "{name: x, namespace: shpo}": {"web db sql": {1, "shpo/x is in a namespace that"}},
		policyOf + "{name: db}":                 {"web db sql -expect denied": {1, "replaces the one in"}},
		"apiVersion: policy.networking.k8s.io/v1beta1\nkind: ClusterNetworkPolicy\nmetadata: {name: c}\n" +
			"spec: {tier: Admin, priority: 1, subject: {namespaces: {matchLabels: {a: b}}},\n" +
			"  ingress: [{action: Deny, from: [{namespaces: {}}]}]}": {"web db sql": {1, "c does not select anything"}},
	} {
		file := filepath.Join(t.TempDir(), "more.yaml")
		require.NoError(t, os.WriteFile(file, []byte(namespace+more), 0o600))
		requireOutcomes(t, shop+" -strict -f "+file, want)
	}
}

func TestExplainInJSON(t *testing.T) {
	code, stdout, _ := runExplain(t, shop+" -f testdata/cluster -json 10.244.1.5 db 5432/udp")
	require.Equal(t, 2, code)
	var e policy.Explanation
	require.NoError(t, json.Unmarshal([]byte(stdout), &e))
	connection, err := json.Marshal(e.Connections)
	require.NoError(t, err)
	require.JSONEq(t, `[{
		"from": {"namespace": "shop", "name": "web-x", "address": "10.244.1.5", "node": "a"},
		"to": {"namespace": "shop", "name": "db-0", "within": ["10.244.1.0/24", "10.244.2.0/24"]},
		"port": "5432/udp", "verdict": "denied",
		"egress": {
			"verdict": "allowed", "reason": "by egress[0] of NetworkPolicy shop/web", "isolating": ["shop/web"],
			"rule": {"policy": "shop/web", "index": 0, "action": "Accept"}
		},
		"ingress": {
			"verdict": "denied", "isolating": ["shop/db"],
			"reason": "pod shop/db-0 is isolated by NetworkPolicy shop/db, and no rule allows the connection",
			"nearest": {"policy": "shop/db", "index": 0, "action": "Accept"},
			"mismatches": [{"kind": "protocol", "text": "the rule has sql/tcp (5432/tcp at the destination), not 5432/udp"}]
		}
	}]`, string(connection))
}

func TestExplainWithoutAnAgent(t *testing.T) {
	requireOutcomes(t, "-socket testdata/none", map[string]outcome{
		"web db 80":                       {1, "without an agent"},
		"web db 80 -network-policy-audit": {1, "-network-policy-audit: needs -f"},
	})
}

func TestAnAgentWithoutPoliciesSaysSo(t *testing.T) {
	page := explainPages(nil)["GET "+explainPage]
	assert.HTTPBodyContains(t, page.ServeHTTP, "GET", explainPage, nil, "run it with -network-policy")
}
