package main

import (
	"cmp"
	"context"
	"fmt"
	"testing"

	"github.com/stretchr/testify/assert"
)

// shop has a client on node2 and a server on node3. Only node3 knows that it denies the connection.
func shop() *cluster {
	c := newCluster(3)
	c.agent = func(_ context.Context, node string, args []string) *output {
		if args[0] != "explain" {
			return nil
		}
		ingress := map[bool]string{true: "denied", false: "allowed"}[node == "node3"]
		return prints(fmt.Sprintf(`{"connections":[{"port":"5432/tcp",
			"from":{"namespace":"shop","name":"web","node":"node2","address":"10.244.2.7"},
			"to":{"namespace":"shop","name":"db","node":"node3","address":"10.244.3.5"},
			"egress":{"verdict":"allowed","reason":"says %s","predicted":%t},
			"ingress":{"verdict":%q,"reason":"says %[1]s","predicted":%[4]t}}],"notes":["shared","of %[1]s"]}`,
			node, node != "node2", ingress, node != "node3"), 0)
	}
	return c
}

func TestExplainAsksBothEnds(t *testing.T) {
	c := shop()
	code, stdout, _ := c.run(t.Context(), t, "explain", "-n", "shop", "web", "db", "5432")
	assert.Equal(t, exitFault, code)
	golden(t, "explain.txt", stdout)
	assert.Equal(t, []string{"/bin/agent", "explain", "-json", "-namespace=shop", "web", "db", "5432"}, c.execs[0])
}

func TestExplainWithoutOneEndOnlyPredicts(t *testing.T) {
	c := shop()
	crashLoop(&c.agents[2], "")
	code, stdout, _ := c.run(t.Context(), t, "explain", "web", "db", "5432")
	assert.Equal(t, exitUnknown, code)
	assert.Contains(t, stdout, "ingress allowed (predicted)")
	assert.Contains(t, stdout, "node3 has not confirmed")
}

func TestExplainDoesNotTrustAnOldAgent(t *testing.T) {
	c := shop()
	explains, old := c.agent, lacking("-brief")
	c.agent = func(ctx context.Context, node string, args []string) *output {
		return cmp.Or(old(ctx, node, args), explains(ctx, node, args))
	}

	_, stdout, _ := c.run(t.Context(), t, "explain", "web", "db", "5432")
	assert.Regexp(t, "node2 has not confirmed.*not defined: -brief", stdout)
}

func TestExplainPassesOnRefusals(t *testing.T) {
	c := newCluster(3)
	c.agent = answers("explain", &output{stderr: []byte("PORT: is invalid"), code: 1})
	code, _, stderr := c.run(t.Context(), t, "explain", "web", "db", "x")
	assert.Equal(t, exitUnknown, code)
	assert.Contains(t, stderr, "PORT: is invalid")
	assert.Len(t, c.execs, 1)
}
