#!/usr/bin/env bash
# Runs the unit and the kernel tier, and with CI=true every other tier, too. The arguments
# go to each go test. The components of the e2e tier take minutes to build when they are not
# in the cache, so that goes on in the background meanwhile.
set -euo pipefail
cd "$(dirname "$0")/.."
go=${GO:-go}
cache=.cache
log=$cache/e2e-build.log
packages=$(($(getconf _NPROCESSORS_ONLN) + 1)) # at once
build=

finish() { # ends a build that is no longer needed; finished programs stay
	[ -n "$build" ] || return 0
	kill -TERM -- "-$build" 2>/dev/null || true
	wait "$build" || true
}
trap finish EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

start_build() {
	mkdir -p "$cache"
	"$go" build -C internal/e2e -o "$PWD/$cache/e2e-build" ./cmd/build
	# A process group of its own, to end it with all that it started; not a session of its
	# own, since between sessions the kernel does not look at how nice a process is.
	set -m
	"$cache/e2e-build" >"$log" 2>&1 &
	set +m
	build=$!
}

await_build() {
	echo "waiting for the components of the e2e tier ($log)"
	tail -n +1 -f --pid="$build" "$log"
	local rc=0
	wait "$build" || rc=$?
	build=
	[ "$rc" = 0 ] || echo "the components of the e2e tier could not be built; see above, or: make e2e"
	return "$rc"
}

# Tests wait for the kernel more than they compute, so more of them run at once than there are
# processors. "make lint" runs vet. The race detector would sleep for a second in each process.
test_sdk() {
	GORACE=atexit_sleep_ms=0 CGO_ENABLED=1 "$go" test -race -vet=off -count=1 -timeout 30m -p "$packages" -parallel 4 "$@" ./...
}

# Without CI=true these tests are skipped, unless -run or -skip is given.
groups='faults|concurrency|protocol|results|version|check|gc' # of the conformance kit
long=(
	'^TestImage$' # compiles all dependencies once more, with -trimpath
	'^TestDifferences$'
	'^Test(Resting)?MemoryAgainstOracle$'
	'^TestLiesNeedBoundedMemory$'
	'^TestMemoryPerNode$/(JSON|streamed)'
	'^Test(ManyRanges|KilledWorkers|TreeAgainstMap)$'
	'^TestAgainstSkel$/^executed$'
	'^Test(Remote|Runtime)SurvivesKills$'
	'^TestTraceKills$/^.?[1-9]$' # all subtests but 10 and 20
	'^TestLab$' # "make lab" runs the same steps
	'^TestBackoff$/^key$/retried_together'
	'^Test(EndlessNest|HangingADD|BlamesDEL|KnownFaults)$' # the kit's slowest tests
	'^TestSoundPlugins$'                                   # the tests of each plugin run the kit, too
	"^TestConformance$/^($groups)$"
	"^TestConformance$/^(program|handler)$/^($groups)$"
	'^TestExecutable$/^(faults|concurrency)$' # minimal-plugin still runs all other groups
)

if [ "${CI:-}" != true ]; then
	[[ " $*" =~ \ --?(run|skip) ]] || set -- -skip "$(IFS='|' && echo "${long[*]}")" "$@"
	packages=$((packages + 1)) # the e2e components are not built meanwhile
	# Compiler and linker take half of the time. They omit debug information, collect less garbage, and do not
	# optimise large packages in which tests spend little time. GOFLAGS also reaches the programs that tests build.
	flags=-gcflags=all=-dwarf=false
	for large in k8s.io google.golang.org github.com/{gogo,prometheus} \
		github.com/cnikit/cnikit/{cni,datapath/{attach,extension},examples,overlay/{filter,policy,vxlan}}; do
		flags+=" '-gcflags=$large/...=-dwarf=false -N -l'"
	done
	GOFLAGS="$flags ${GOFLAGS:-}" GOGC=${GOGC:-300} test_sdk "$@"
	echo "The other tests: make test RUN=. (with the long ones), make guest (other kernels), make e2e (Kubernetes), make soak (full size); CI=true make test runs every tier."
	exit
fi

start_build
failed=0
test_sdk "$@" || failed=1
await_build
# Without the race detector: the cluster is other processes, it would watch the tests
# alone, and compile Kubernetes' client once more. One cluster at a time.
scripts/nested.sh test -vet=off -p 1 -count=1 -timeout 40m "$@"
exit "$failed"
