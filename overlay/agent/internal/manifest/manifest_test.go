package manifest

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay/policy"
	policykube "github.com/cnikit/cnikit/overlay/policy/kube"
)

const (
	podYAML     = "apiVersion: v1\nkind: Pod\nmetadata: {name: a}\n"
	podJSON     = `{"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "%s"}}`
	policyHead  = "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {name: p}\n"
	clusterHead = "apiVersion: policy.networking.k8s.io/v1beta1\nkind: ClusterNetworkPolicy\nmetadata: {name: c}\n" +
		"spec:\n  tier: Admin\n  priority: 1\n  subject: {namespaces: {}}\n"
)

func read(text string) (*Objects, error) { return Read([]string{"-"}, strings.NewReader(text), "ns") }

func podNames(o *Objects) (names []string) {
	for _, p := range o.Pods {
		names = append(names, p.Namespace+"/"+p.Name)
	}
	return names
}

func TestFormsOfFiles(t *testing.T) {
	a, b := fmt.Sprintf(podJSON, "a"), fmt.Sprintf(podJSON, "b")
	other := strings.Replace(podYAML, "name: a", "name: b", 1)
	for name, text := range map[string]string{
		"documents":    "# head\n---\n" + podYAML + "--- # empty\n---\n" + other + "---",
		"end markers":  "%YAML 1.1\n---\n" + podYAML + "...\n---\n" + other,
		"from Windows": "\ufeff" + strings.ReplaceAll(podYAML+"---\n"+other, "\n", "\r\n"),
		"a list":       "apiVersion: v1\nkind: List\nitems:\n- " + a + "\n- " + b,
		"a typed list": `{"apiVersion":"v1","kind":"PodList","items":[` +
			`{"metadata":{"name":"a"}},{"metadata":{"name":"b"}}]}`,
		"a JSON stream":   a + "\n" + b + "\n",
		"a JSON array":    "[" + a + "," + b + "]",
		"JSON documents":  a + "\n---\n" + b,
		"flow style":      "{apiVersion: v1, kind: Pod, metadata: {name: a}}\n--- " + b,
		"an equal object": podYAML + "---\n" + podYAML + "---\n" + b,
		"other things": podYAML + "---\nreplicas: 3\n---\njust text\n---\n- 1\n---\n" +
			"apiVersion: v1\nkind: ConfigMap\ndata:\n  x: |\n    ---\n    kind: Pod\n---\n" +
			"apiVersion: example.com/v1\nkind: Pod\nmetadata: {name: c}\n---\n" + b,
	} {
		o, err := read(text)
		require.NoError(t, err, name)
		assert.Equal(t, []string{"ns/a", "ns/b"}, podNames(o), name)
		assert.Empty(t, o.Warnings, name)
	}
}

func TestDirectories(t *testing.T) {
	dir := t.TempDir()
	for name, text := range map[string]string{
		"a.yaml": podYAML, "deep/er/b.json": fmt.Sprintf(podJSON, "b"), "c.YML": fmt.Sprintf(podJSON, "c"),
		"README.md": "a: b: c", ".git/x.yaml": "a: b: c", "empty/notes.txt": "", "named": fmt.Sprintf(podJSON, "d"),
	} {
		require.NoError(t, os.MkdirAll(filepath.Dir(filepath.Join(dir, name)), 0o755))
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600))
	}
	o, err := Read([]string{dir, filepath.Join(dir, "named")}, nil, "ns")
	require.NoError(t, err)
	assert.Equal(t, []string{"ns/a", "ns/b", "ns/c", "ns/d"}, podNames(o))

	_, err = Read([]string{filepath.Join(dir, "empty")}, nil, "ns")
	require.ErrorContains(t, err, "no .yaml")
	_, err = Read([]string{filepath.Join(dir, "none")}, nil, "ns")
	require.ErrorIs(t, err, os.ErrNotExist)
}

func TestTheDefaultsOfTheAPIServer(t *testing.T) {
	o, err := read(policyHead + "spec:\n  egress: [{ports: [{port: 80}]}]\nstatus: {}\n---\n" +
		"apiVersion: v1\nkind: Namespace\nmetadata: {name: shop}\n")
	require.NoError(t, err)
	assert.Equal(t, []policy.Policy{{
		Namespace: "ns", Name: "p", Ingress: &policy.Isolation{},
		Egress: &policy.Isolation{Allow: []policy.Rule{{Ports: []policy.Port{{Protocol: policy.TCP, Number: 80}}}}},
	}}, o.Policies)
	name, _ := policykube.ConvertNamespace(o.Namespaces[0]).Labels.Get("kubernetes.io/metadata.name")
	assert.Equal(t, "shop", name)
}

func TestAPolicyFromACluster(t *testing.T) {
	o, err := read(strings.Replace(policyHead, "{name: p}", `
  name: p
  creationTimestamp: 2026-01-02T03:04:05Z
  generation: 2
  resourceVersion: "7"
  managedFields: [{manager: kubectl, fieldsType: FieldsV1, fieldsV1: {"f:spec": {"f:ingress": {}}}}]
spec:
  podSelector:
  ingress:
  - &rule {ports: [{port: 80}]}
  - {<<: *rule, ports: [{port: http}]}`, 1))
	require.NoError(t, err)
	assert.Len(t, o.Policies[0].Ingress.Allow, 2)
}

func TestFaultsHaveFileAndPlace(t *testing.T) {
	const job = "apiVersion: batch/v1\nkind: Job\nmetadata: {name: j}\n"
	rule := func(text string) string { return policyHead + "spec:\n  ingress:\n  - " + text + "\n" }
	for want, text := range map[string]string{
		`:10: NetworkPolicy ns/p: unknown field "spec.ingress[0].form"`: rule("form: [{podSelector: {}}]"),
		`:9: NetworkPolicy ns/p: unknown field "spec.podselector"`:      policyHead + "spec:\n  podselector: {}\n",
		`unknown field "spec.ingress[0].from[0].ports"`:                 rule("from: [{podSelector: {}, ports: []}]"),

		`Namespace a: unknown field "metadata.lables"`: "{apiVersion: v1, kind: Namespace, metadata: {name: a, lables: {}}}",
		`Pod ns/a: unknown field "labels"`:             podYAML + "labels: {app: a}",

		`pod template of Job ns/j: unknown field "metadata.lables"`: job + "spec: {template: {metadata: {lables: {}}}}",
		`pod template of CronJob ns/j: unknown field "metdata"`: strings.Replace(job, "Job", "CronJob", 1) +
			"spec: {jobTemplate: {spec: {template: {metdata: {}}}}}",

		"ports[0] lacks containerPort": podYAML + "spec: {containers: [{ports: [{containerport: 80}]}]}",
		"k8s.io/v1; use NetworkPolicy": strings.Replace(policyHead, "Network", "Net", 1),
		":10: ClusterNetworkPolicy c: spec.priority: is 2000": strings.Replace(clusterHead, ": 1\n", ": 2000\n", 1) +
			"  ingress: [{action: Deny, from: [{namespaces: {}}]}]",

		`unknown field "metadata.namspace"`: strings.Replace(policyHead, "p}", "p, namspace: a}", 1),

		`:10: NetworkPolicy ns/p: spec.ingress[0].ports[0].protocol: is "tcp"`: rule("ports: [{protocol: tcp}]"),

		`ports[0].port: is "80"; use a number without quotes`: rule(`ports: [{port: "80"}]`),
		"ports[0].port: is 70000":                             rule("ports: [{port: 70000}]"),
		"ports[0].endPort: is 79":                             rule("ports: [{port: 80, endPort: 79}]"),
		"from[0]: needs either ipBlock or selectors":          rule("from: [{podSelector: }]"),
		`ipBlock.cidr: is "10.0.0.1"`:                         rule("from: [{ipBlock: {cidr: 10.0.0.1}}]"),

		"except[0]: is 11.0.0.0/24": rule("from: [{ipBlock: {cidr: 10.0.0.0/8, except: [11.0.0.0/24]}}]"),
		`"in" is not a valid`:       rule("from: [{podSelector: {matchExpressions: [{key: a, operator: in}]}}]"),

		"needs a list; start each item with a dash":       rule("from: {podSelector: {}}"),
		"put it in quotes":                                rule("from: [{podSelector: {matchLabels: {v: 1}}}]"),
		`policyTypes[0]: is "egress"`:                     policyHead + "spec: {policyTypes: [egress]}",
		`:5: NetworkPolicy ns/p: apiVersion: is "v1"`:     strings.Replace(policyHead, "networking.k8s.io/", "", 1),
		`kind: "Networkpolicy" is not a kind`:             strings.Replace(policyHead, "Policy", "policy", 1),
		"metadata.name: is missing":                       strings.Replace(policyHead, "name: p", "", 1),
		"a line with ---":                                 policyHead + podYAML,
		"has the key":                                     `{"kind": "NetworkPolicy", "kind": "Pod"}`,
		"is not YAML: line 6":                             "a:\n b: c: d\n",
		":6: is not JSON":                                 "{}\n{",
		"looks like a template":                           "a: {{ .Values.a }}: b\n",
		"is not YAML: control characters are not allowed": "a\x00",

		`:12: cluster policy c: ingress[0] is omitted: unknown field "form"`: clusterHead +
			"  ingress: [{action: Accept, form: []}]\n",
	} {
		_, err := read(podYAML + "---\n" + text)
		if assert.ErrorContains(t, err, want) {
			assert.ErrorContains(t, err, "standard input")
		}
	}
	_, err := read("\n")
	require.ErrorContains(t, err, "standard input: is empty")
}

func TestWarnings(t *testing.T) {
	for want, text := range map[string]string{
		"NetworkPolicy ns/p replaces the one in": policyHead + "---\n" + policyHead + "spec: {ingress: [{}]}",
		"does not enforce this kind":             strings.Replace(policyHead, "networking.k8s.io", "projectcalico.org", 1),
		"a direction that policyTypes omits":     policyHead + "spec: {policyTypes: [Ingress], egress: [{}]}",
		"ingress[0] is omitted":                  policyHead + "spec: {ingress: [{from: [{ipBlock: {cidr: 010.0.0.0/8}}]}]}",
		"domainNames are not supported":          clusterHead + "  egress: [{action: Accept, to: [{domainNames: [a.b]}]}]",
	} {
		o, err := read(text)
		require.NoError(t, err, want)
		require.Len(t, o.Warnings, 1, want)
		assert.Contains(t, o.Warnings[0], want)
	}
}

func FuzzRead(f *testing.F) {
	f.Add(podYAML + "---\n" + policyHead + "spec: {ingress: [{ports: [{port: 80}]}]}")
	f.Add(clusterHead + "  egress: [{action: Deny, to: [{networks: [10.0.0.0/8]}]}]")
	f.Add(fmt.Sprintf(podJSON, "a") + "\n{}")
	f.Fuzz(func(t *testing.T, text string) {
		if o, err := read(text); (o == nil) == (err == nil) {
			t.Fatalf("objects %v, error %v", o, err)
		}
	})
}
