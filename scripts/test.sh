#!/usr/bin/env bash
# Runs the unit and the kernel tier. CI=true adds the long tests, the race detector, guests with
# one kernel, and one cluster. The arguments go to each go test. The components of the cluster take
# minutes to build when they are not in the cache, so that goes on in the background meanwhile.
set -euo pipefail
cd "$(dirname "$0")/.."
go=${GO:-go}
cache=.cache
log=$cache/e2e-build.log
packages=$(($(getconf _NPROCESSORS_ONLN) + 1)) # at once
build=

# Package testenv adds a line for each test that this machine cannot run.
CNIKIT_SKIPS=$(mktemp)
export CNIKIT_SKIPS

finish() {
	echo "tests that this machine ($(uname -sr)) could not run: $(grep -c '' "$CNIKIT_SKIPS")"
	sort "$CNIKIT_SKIPS" | uniq -c | sort -rn
	rm -f "$CNIKIT_SKIPS"

	# End a build that is no longer needed. Finished programs stay.
	[ -n "$build" ] || return 0
	kill -TERM -- "-$build" 2>/dev/null || true
	wait "$build" || true
}
trap finish EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

start_build() {
	mkdir -p "$cache"
	"$go" build -C internal/test/e2e -o "$PWD/$cache/e2e-build" ./cmd/build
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
# processors. "make lint" runs vet. GOGC speeds up the compiler, and must not reach the tests.
test_sdk() {
	GOGC=400 "$go" test -exec 'env -u GOGC' -vet=off -count=1 -timeout 30m -p "$packages" -parallel 4 "$@" ./...
}

# The nested modules run other programs, which the race detector would not see.
test_module() { # DIRECTORY ARGUMENT...
	echo "$1: go test"
	GOTOOLCHAIN=auto CGO_ENABLED=0 GOGC=400 "$go" test -C "$1" -exec 'env -u GOGC' -vet=off -count=1 -timeout 30m "${@:2}"
}

if [ "${CI:-}" != true ]; then
	packages=$((packages + 2)) # without the long tests and the race detector, tests wait even more
	CGO_ENABLED=0 test_sdk "$@" # like "make lab", so that both share the build cache
	echo "The other tests: CNIKIT_SCALE=1 make test (with the long ones), make guest (another kernel),"
	echo "make e2e (Kubernetes), make soak (full size). CI=true make test adds the race detector."
	exit
fi

start_build
failed=0
# The race detector would sleep for a second in each process.
GORACE=atexit_sleep_ms=0 CGO_ENABLED=1 test_sdk -race "$@" || failed=1
for module in internal/test/{interop,cilium} internal/tools/{charts,linters,release}; do
	test_module "$module" "$@" ./... || failed=1
done
await_build
test_module internal/test/e2e -short "$@" ./... || failed=1
test_module internal/test/e2e -skip '^TestAPIServer$' "$@" ./chart || failed=1
test_module internal/test/e2e -run '^TestKubernetes$' "$@" . || failed=1
exit "$failed"
