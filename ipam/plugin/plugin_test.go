package plugin

import (
	"context"
	"encoding/json"
	"log/slog"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/test/plugintest"
	"github.com/cnikit/cnikit/ipam"
)

// An allocator with ranges of its own does not need ranges in the configuration.
func TestNew(t *testing.T) {
	pool, err := ipam.NewPool(ipam.NewMemory(ipam.MemoryOptions{}), ipam.PoolOptions{},
		ipam.RangeSet{{Subnet: netip.MustParsePrefix("10.1.0.0/24")}},
		ipam.RangeSet{{Subnet: netip.MustParsePrefix("fd00:1::/64")}})
	require.NoError(t, err)
	n := &network{New("agent", pool).Handler(), "/networks", "1.1.0"}
	config := n.config("")
	require.Equal(t, []string{"10.1.0.2/24", "fd00:1::2/64"}, n.add(t, "a", config))
	require.NoError(t, n.do(t, cni.CommandStatus, "", config))
	check := func(addr string) error {
		return n.do(t, cni.CommandCheck,
			"a", n.config("", `"prevResult":{"cniVersion":"1.1.0","ips":[{"address":"192.0.2.1/24"},{"address":"`+addr+`"}]}`))
	}
	require.NoError(t, check("fd00:1::2/64"))
	plugintest.RequireCode(t, check("fd00:1::3/64"), CodeLeaseLost)
	_, err = n.call(t, cni.CommandAdd, "b", n.config(dualStack))
	plugintest.RequireCode(t, err, cni.CodeInvalidConfig)
	require.ErrorContains(t, err, "cannot be used: plugin agent has ranges of its own; remove all ranges")
	require.NoError(t, n.do(t, cni.CommandDel, "a", config))
	plugintest.RequireCode(t, check("fd00:1::2/64"), CodeLeaseLost)
}

func TestOnlyAddRefusesTheBoundsOfWhereabouts(t *testing.T) {
	const (
		subnet = `"subnet":"10.1.0.0/24"`
		theirs = `"range_start":"10.1.0.200","range_end":"10.1.0.220"`
		start  = `"rangeStart":"10.1.0.200"`
	)

	for keys, refused := range map[string]string{
		subnet + "," + theirs:                                   "ipam.range_start",
		subnet + "," + theirs + "," + start:                     "ipam.range_end",
		`"ranges":[[{` + subnet + "," + theirs + `}]]`:          "ipam.ranges[0][0].range_start",
		`"ranges":[[{` + subnet + `}]],` + theirs + "," + start: "ipam.range_start",
	} {
		n := newNetwork(t)
		both := n.config(subnet + "," + theirs + "," + start + `,"rangeEnd":"10.1.0.220"`)
		require.Equal(t, []string{"10.1.0.200/24"}, n.add(t, "old", both))

		_, err := n.call(t, cni.CommandAdd, "new", n.config(keys))
		plugintest.RequireCode(t, err, cni.CodeInvalidConfig)
		require.ErrorContains(t, err, refused)
		require.ErrorContains(t, err, "rangeStart")

		require.NoError(t, n.do(t, cni.CommandStatus, "", n.config(keys)))
		require.NoError(t, n.do(t, cni.CommandDel, "old", n.config(keys)))
		require.Empty(t, n.leases(t))
	}
}

func TestDel(t *testing.T) {
	n := newNetwork(t)
	config := n.config(dualStack)
	n.add(t, "a", config)
	n.add(t, "b", config)
	bare := func(id, netns, config string) error {
		_, err := n.handler.Handle(t.Context(),
			cni.Invocation{Command: cni.CommandDel, ContainerID: id, IfName: "eth0", NetNS: netns, Config: []byte(config)})
		return err
	}

	t.Run("del/without a namespace, ranges and path", func(t *testing.T) {
		require.NoError(t, bare("a", "", n.config("")))
		assert.Equal(t, []string{"10.1.0.3", "fd00:1::3"}, n.leases(t))
	})
	t.Run("del/without the files beside the leases", func(t *testing.T) {
		n.add(t, "c", config)
		require.NoError(t, os.RemoveAll(filepath.Join(n.dataDir, ".cnikit")))
		require.NoError(t, bare("c", "", n.config("")))
		assert.Equal(t, []string{"10.1.0.3", "fd00:1::3"}, n.leases(t))
	})
	t.Run("del/idempotent", func(t *testing.T) {
		require.NoError(t, bare("a", "/run/netns/gone", config))
		require.NoError(t, n.do(t, cni.CommandDel, "unknown", config))
		assert.Len(t, n.leases(t), 2)
	})
	t.Run("del/a broken configuration frees all the same", func(t *testing.T) {
		require.NoError(t, bare("b", "", n.config(`"subnet":"x","ranges":"y","routes":7`, `"runtimeConfig":9`)))
		assert.Empty(t, n.leases(t))
	})
	t.Run("del/unknown network creates nothing", func(t *testing.T) {
		other := newNetwork(t)
		require.NoError(t, other.do(t, cni.CommandDel, "a", other.config("")))
		assert.NoDirExists(t, other.dataDir)
	})
	t.Run("del/a relative dataDir is nowhere", func(t *testing.T) {
		relative := &network{n.handler, "networks", "1.1.0"}
		plugintest.RequireCode(t, relative.do(t, cni.CommandDel, "a", relative.config("")), cni.CodeInvalidConfig)
	})
}

// Damaged parts of a request do not prevent the release of an address.
func TestDelOfDamagedRequests(t *testing.T) {
	for name, c := range map[string]struct {
		ipam, other, version, args string
	}{
		"prevResult that is not an object": {other: `"prevResult":7`},
		"prevResult of another version":    {other: `"prevResult":{"cniVersion":"9.9.9","ips":[{"address":"x"}]}`},
		"prevResult without a version":     {other: `"prevResult":{"ips":[null]}`},
		"addresses of others":              {other: `"prevResult":{"cniVersion":"1.1.0","ips":[{"address":"192.0.2.9/24"}]}`},
		"other ranges":                     {ipam: `"ranges":[[{"subnet":"10.9.0.0/24"}]]`},
		"ranges that overlap":              {ipam: `"subnet":"10.9.0.0/24","ranges":[[{"subnet":"10.9.0.0/24"}]]`},
		"values of the wrong type": {
			ipam: `"subnet":7,"exclude":"x","quarantine":5,"refuseDuplicate":"yes","notReadyWhenFull":1,"routes":0,"resolvConf":[]`,
		},
		"an ipam.type of the wrong type": {ipam: `"type":[]`},
		"args and capabilities":          {other: `"args":"x","runtimeConfig":[],"capabilities":7`},
		"CNI_ARGS":                       {args: "=;x;IP=y"},
		"an unknown version":             {version: "9.9.9"},
		"an invalid version":             {version: "latest"},
		"no version":                     {version: ""},
	} {
		t.Run(name, func(t *testing.T) {
			n := newNetwork(t)
			n.add(t, "a", n.config(dualStack))
			n.add(t, "b", n.config(dualStack))
			if c.version != "" || name == "no version" {
				n.version = c.version
			}
			others := []string{`"x":1`}
			if c.other != "" {
				others = append(others, c.other)
			}
			_, err := n.call(t, cni.CommandDel, "a", n.config(c.ipam, others...), c.args)
			assert.NoError(t, err)
			assert.Equal(t, []string{"10.1.0.3", "fd00:1::3"}, n.leases(t))
		})
	}
}

// If a result of the version cannot contain all addresses of a family, ADD fails with
// host-local's text, and so does DEL, after it has released the addresses.
func TestTooManyForOldVersions(t *testing.T) {
	for version, more := range map[string]bool{"0.1.0": true, "0.2.0": true, "0.3.0": false} {
		for name, c := range map[string]struct {
			ipam, other string
			more        bool
		}{
			"two of IPv4": {`"ranges":[[{"subnet":"10.1.0.0/24"}],[{"subnet":"10.2.0.0/24"}]]`, `"x":1`, true},
			"two of IPv6": {
				`"ranges":[[{"subnet":"10.1.0.0/24"}],[{"subnet":"fd00::/64"}],[{"subnet":"fd01::/64"}]]`, `"x":1`, true,
			},
			"one of the runtime": {`"subnet":"10.1.0.0/24"`, `"runtimeConfig":{"ipRanges":[[{"subnet":"10.2.0.0/24"}]]}`, true},
			"one of each":        {dualStack, `"x":1`, false},
			"two ranges of one":  {`"ranges":[[{"subnet":"10.1.0.0/24"},{"subnet":"10.2.0.0/24"}]]`, `"x":1`, false},
			"unusable":           {`"ranges":[[{"subnet":"10.1.0.0/24"}],[{"subnet":"x"}]]`, `"x":1`, false},
		} {
			t.Run(version+" "+name, func(t *testing.T) {
				n := newNetwork(t)
				n.add(t, "a", n.config(dualStack))
				n.add(t, "b", n.config(dualStack))
				n.version = version
				err := n.do(t, cni.CommandDel, "a", n.config(c.ipam, c.other))
				assert.Equal(t, []string{"10.1.0.3", "fd00:1::3"}, n.leases(t), "nothing leaks")
				if !more || !c.more {
					require.NoError(t, err)
					return
				}
				plugintest.RequireCode(t, err, cni.CodeInvalidConfig)
				refusal := "CNI version " + version + " does not support more than 1 address per family"
				assert.EqualError(t, err, refusal)
				_, err = n.call(t, cni.CommandAdd, "a", n.config(c.ipam, c.other))
				plugintest.RequireCode(t, err, cni.CodeInvalidConfig)
				assert.EqualError(t, err, refusal)
				assert.Len(t, n.leases(t), 2)
			})
		}
	}
}

func TestCheck(t *testing.T) {
	n := newNetwork(t)
	prev := `"prevResult":{"cniVersion":"1.1.0","ips":[{"address":"10.1.0.2/24"},{"address":"fd00:1::2/64"},{"address":"192.0.2.1/32"}]}`
	n.add(t, "a", n.config(dualStack))
	lose := func(t *testing.T, name string) {
		t.Helper()
		require.NoError(t, os.Remove(filepath.Join(n.dataDir, "net", name)))
	}

	t.Run("check/in order", func(t *testing.T) {
		require.NoError(t, n.do(t, cni.CommandCheck, "a", n.config(dualStack, prev)),
			"addresses outside the ranges are not ours")
		require.NoError(t, n.do(t, cni.CommandCheck, "a", n.config(dualStack)), "without prevResult")
		require.NoError(t, n.do(t, cni.CommandCheck, "a", n.config("", prev)), "without ranges")
	})
	t.Run("check/never added", func(t *testing.T) {
		plugintest.RequireCode(t, n.do(t, cni.CommandCheck, "b", n.config(dualStack, prev)), CodeLeaseLost)
	})
	t.Run("check/one address lost", func(t *testing.T) {
		lose(t, "fd00:1::2")
		err := n.do(t, cni.CommandCheck, "a", n.config(dualStack, prev))
		plugintest.RequireCode(t, err, CodeLeaseLost, "a/eth0 has fd00:1::2/64, which it does not hold any more")
	})
	t.Run("check/all lost", func(t *testing.T) {
		lose(t, "10.1.0.2")
		err := n.do(t, cni.CommandCheck, "a", n.config(dualStack, prev))
		plugintest.RequireCode(t, err, CodeLeaseLost, `a/eth0 does not hold an address of network "net" any more`)
	})
}

func TestGC(t *testing.T) {
	for _, key := range []string{"cni.dev/valid-attachments", "cni.dev/attachments"} {
		t.Run(key, func(t *testing.T) {
			n := newNetwork(t)
			config := n.config(dualStack)
			for _, id := range []string{"a", "b", "c"} {
				n.add(t, id, config)
			}
			list := `"` + key + `":[{"containerID":"b","ifname":"eth0"},{"containerID":"c","ifname":"net1"}]`
			require.NoError(t, n.do(t, cni.CommandGC, "", n.config(dualStack, list)))
			assert.Equal(t, []string{"10.1.0.3", "fd00:1::3"}, n.leases(t))
			require.NoError(t, n.do(t, cni.CommandGC, "", n.config("", `"`+key+`":[]`)))
			assert.Empty(t, n.leases(t), "an empty list means that everything is stale")
		})
	}
}

func TestStatus(t *testing.T) {
	n := newNetwork(t)
	require.NoError(t, n.do(t, cni.CommandStatus, "", n.config("")), "ranges may come with the ADD")
	require.NoError(t, n.do(t, cni.CommandStatus, "", n.config(dualStack)))
	assert.NoDirExists(t, n.dataDir)
	require.NoError(t, os.MkdirAll(filepath.Join(n.dataDir, "net", "lock"), 0o755))
	err := n.do(t, cni.CommandStatus, "", n.config(dualStack))
	plugintest.RequireCode(t, err, cni.CodeNotAvailable, "net/lock is not a regular file; remove it")
}

// A canceled query does not report a state of the addresses.
func TestStatusCancelled(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	n := newNetwork(t)
	n.handler = Over("test", func(_ *cni.Request[Config], sets []ipam.RangeSet) (ipam.Allocator, error) {
		pool, err := ipam.NewPool(ipam.NewMemory(ipam.MemoryOptions{}), ipam.PoolOptions{}, sets...)
		return waiting{pool, cancel}, err
	}).Handler()
	_, err := n.handler.Handle(ctx, cni.Invocation{Command: cni.CommandStatus, Config: []byte(n.config(dualStack))})
	plugintest.RequireCode(t, err, cni.CodeTryAgain)
}

// waiting is an allocator whose caller cancels the wait for its store.
type waiting struct {
	ipam.Allocator
	cancel context.CancelFunc
}

func (w waiting) Status(ctx context.Context) error {
	w.cancel()
	<-ctx.Done()
	return ctx.Err()
}

func TestVersion(t *testing.T) {
	out, err := Plugin().Handler().Handle(t.Context(),
		cni.Invocation{Command: cni.CommandVersion, Config: []byte(`{"cniVersion":"1.0.0"}`)})
	require.NoError(t, err)
	assert.Contains(t, compact(t, out), strings.Join(cni.SupportedVersions(), `","`))
}

// fullNetworks are configurations without a free address after an ADD of "a" and its DEL.
func fullNetworks() map[string]string {
	return map[string]string{
		"taken":             `"subnet":"10.1.0.0/30"`,
		"one set of two":    `"ranges":[[{"subnet":"fd00::/64"}],[{"subnet":"10.1.0.0/30"}]]`,
		"are in quarantine": `"subnet":"10.1.0.0/30","quarantine":"1h"`,
	}
}

func (n *network) status(t *testing.T, config string) (logged string, err error) {
	t.Helper()
	var log strings.Builder
	out, err := n.handler.Handle(t.Context(),
		cni.Invocation{Command: cni.CommandStatus, Config: []byte(config), Log: slog.New(slog.NewTextHandler(&log, nil))})
	assert.Empty(t, out)
	return log.String(), err
}

// A full range must not cause the eviction of the pods that use its addresses.
func TestStatusOfFullRange(t *testing.T) {
	for name, members := range fullNetworks() {
		t.Run(name, func(t *testing.T) {
			n := newNetwork(t)
			config := n.config(members)
			logged, err := n.status(t, config)
			require.NoError(t, err)
			assert.Empty(t, logged)
			require.NoError(t, CheckFree(t.Context(), []byte(config)))

			n.add(t, "a", config)
			if strings.Contains(members, "quarantine") {
				require.NoError(t, n.do(t, cni.CommandDel, "a", config))
			}
			logged, err = n.status(t, config)
			require.NoError(t, err)
			assert.Contains(t, logged, "no free address")
			assert.Contains(t, logged, "level=WARN")

			_, err = n.status(t, n.config(members+`,"notReadyWhenFull":true`))
			plugintest.RequireCode(t, err, cni.CodeNotAvailable, "no free address")

			for _, text := range []string{config, `{"name":"net","plugins":[{"type":"first"},` + config + `]}`,
				strings.Replace(config, "cnikit-ipam", "host-local", 1)} {
				require.ErrorIs(t, CheckFree(t.Context(), []byte(text)), ipam.ErrExhausted, text)
			}
			require.NoError(t, CheckFree(t.Context(), []byte(strings.Replace(config, "cnikit-ipam", "dhcp", 1))),
				"its addresses are elsewhere")
		})
	}
}

func TestCheckFreeOfUnreadable(t *testing.T) {
	n := newNetwork(t)
	for text, want := range map[string]string{
		`{`:                            "read network configuration",
		`{"name":"net","plugins":[7]}`: `read plugin 0 of network "net"`,
		n.config(`"subnet":"x"`):       `ipam.subnet="x"`,
		n.config(`"quarantine":"x"`):   `ipam.quarantine="x"`,
	} {
		require.ErrorContains(t, CheckFree(t.Context(), []byte(text)), want)
	}
	require.NoError(t, CheckFree(t.Context(), []byte(n.config(dualStack))), "nothing was ever attached")
	assert.NoDirExists(t, n.dataDir)
	require.NoError(t, os.MkdirAll(filepath.Join(n.dataDir, "net", "lock"), 0o755))
	require.ErrorContains(t, CheckFree(t.Context(), []byte(n.config(dualStack))), "is not a regular file")
}

func TestConfigurationOfTheManual(t *testing.T) {
	text, err := os.ReadFile("../../docs/reference/plugins.md")
	require.NoError(t, err)
	_, block, found := strings.Cut(string(text), "```json\n")
	require.True(t, found)
	block, _, _ = strings.Cut(block, "```")
	var list struct {
		Plugins []struct{ IPAM map[string]any }
	}
	require.NoError(t, json.Unmarshal([]byte(block), &list))
	n := newNetwork(t)
	ipam := list.Plugins[0].IPAM
	ipam["dataDir"] = n.dataDir
	config, err := json.Marshal(map[string]any{
		"cniVersion": n.version, "name": "net", "type": "cnikit-bridge", "ipam": ipam,
	})
	require.NoError(t, err)
	require.Equal(t, []string{"10.244.1.2/24", "fd00:244:1::2/64"}, n.add(t, "a", string(config)))
}

func TestUsageCountsEachSet(t *testing.T) {
	n := newNetwork(t)
	used := func() (counts []uint64) {
		sets, err := Usage(t.Context(), []byte(n.config(`"ranges":[[{"subnet":"10.9.0.0/29"}],[{"subnet":"fd00::/125"}]]`)))
		require.NoError(t, err)
		for _, set := range sets {
			counts = append(counts, set.Used, set.Size)
		}
		return counts
	}
	require.Equal(t, []uint64{0, 5, 0, 6}, used())
	assert.NoDirExists(t, n.dataDir)
	require.NoError(t, os.MkdirAll(filepath.Join(n.dataDir, "net"), 0o755))
	require.NoError(t, os.WriteFile(filepath.Join(n.dataDir, "net", "10.9.0.3"), []byte("pod\r\neth0"), 0o600))
	require.Equal(t, []uint64{1, 5, 0, 6}, used())
}
