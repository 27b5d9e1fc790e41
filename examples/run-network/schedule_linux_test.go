package main

import (
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/cnikit/cnikit/cni/cnitest"
)

// strictPlugin owns one file for each container and reports each broken rule of runtimes.
// Like the reference portmap it frees its resource only with the capabilities of the ADD, and its GC frees nothing.
// An empty file in the runtime's directory orders a kill: ADD.a.before.runtime.
const strictPlugin = `#!/bin/sh
me=${0##*/}; owned=DIR/$CNI_CONTAINERID.$me.owned
read -r request
fault() { echo "$CNI_COMMAND $me $CNI_CONTAINERID: $1" >>DIR/faults; }
step() {
	[ -e $CNI_COMMAND.$me.$1.runtime ] && exec 8>&- 9>&- && kill -9 $PPID $$
	[ -e $CNI_COMMAND.$me.$1.plugin ] && kill -9 $$
}
exec 8>DIR/gc.lock 9>DIR/$CNI_CONTAINERID.lock
if [ $CNI_COMMAND = GC ]; then flock -n 8; else flock -ns 8 && flock -n 9; fi || fault "overlaps another command"
step before
case $CNI_COMMAND in
ADD) [ -e $owned ] && fault "a second ADD"; : >$owned; echo {} ;;
DEL) case $request in *'"token":1'*) rm -f $owned ;; esac ;;
CHECK) [ -e $owned ] || exit 1 ;;
esac
step after
exit 0
`

// TestSchedules runs seeded commands for three containers in three processes at a time, and kills runtimes and plugins.
// Container "kept" is never deleted. Afterwards it must still work, and one GC must remove everything else.
func TestSchedules(t *testing.T) {
	cnitest.Tool(t, "flock")
	program := cnitest.Build(t, ".")
	seeds := 1
	if scale, _ := strconv.Atoi(os.Getenv("CNIKIT_SCALE")); scale > 0 || os.Getenv("CI") == "true" {
		seeds = 10 * max(scale, 1)
	}
	for seed := range uint64(seeds) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			h := host{t, t.TempDir()}
			h.write("a", strictPlugin)
			h.write("b", strictPlugin)
			h.write("valid", `[{"containerID": "kept", "ifname": "eth0"}]`)
			h.write("net.conflist", `{"cniVersion": "1.1.0", "name": "net", "plugins": [
				{"type": "a", "capabilities": {"token": true}}, {"type": "b", "capabilities": {"token": true}}]}`)
			h.run(0, "add", "net", "kept", h.path("kept"), "-cap", "token=1")
			var workers sync.WaitGroup
			var killed atomic.Int32
			for worker := range uint64(3) {
				workers.Go(func() {
					random := rand.New(rand.NewPCG(seed, worker))
					for range 12 {
						if h.runAny(program, random) {
							killed.Add(1)
						}
					}
				})
			}
			workers.Wait()
			assert.NotZero(t, killed.Load())
			h.run(0, "gc", "net", h.path("valid"))
			h.run(0, "check", "net", "kept")
			faults, _ := os.ReadFile(h.path("faults"))
			assert.Empty(t, string(faults))
			owned, _ := filepath.Glob(h.path("*.owned"))
			assert.Equal(t, []string{h.path("kept.a.owned"), h.path("kept.b.owned")}, owned)
			assert.Regexp(t, `^NETWORK.*\nnet +kept .*\n$`, h.run(0, "list"))
		})
	}
}

// runAny executes a random command with up to two orders to kill, and reports whether a process was killed.
func (h host) runAny(program string, random *rand.Rand) bool {
	pick := func(choices ...string) string { return choices[random.IntN(len(choices))] }
	verb, id := pick("add", "add", "del", "gc"), pick("c1", "c2", "c3")
	operands := map[string][]string{"add": {id, h.path(id), "-cap", "token=1"}, "del": {id}, "gc": {h.path("valid")}}
	cmd := exec.CommandContext(h.t.Context(), program, append(h.arguments(verb, "net"), operands[verb]...)...)
	cmd.Dir = h.t.TempDir()
	for _, command := range []string{strings.ToUpper(verb), "DEL"}[:random.IntN(3)] {
		order := strings.Join([]string{command, pick("a", "b"), pick("before", "after"), pick("runtime", "plugin")}, ".")
		assert.NoError(h.t, os.WriteFile(filepath.Join(cmd.Dir, order), nil, 0o600))
	}
	out, err := cmd.CombinedOutput()
	outcome := fmt.Sprint(string(out), err)
	if err != nil {
		assert.Regexp(h.t, "signal: killed|already attached", outcome)
	}
	return strings.Contains(outcome, "signal: killed")
}
