#!/usr/bin/env bash
# Runs the unit and the kernel tier, in a user namespace if the caller is not root, and then lists what could not run.
# CI=true adds the long tests, and guests with one kernel. The arguments go to go test.
set -euo pipefail
cd "$(dirname "$0")/.."
mode=$(scripts/userns.sh --mode)

# Package testenv adds a line for each test that this machine cannot run.
CNIKIT_SKIPS=$(mktemp)
export CNIKIT_SKIPS
trap 'rm -f "$CNIKIT_SKIPS"' EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

enter=scripts/userns.sh
if [ "$mode" = none ]; then
	echo "Namespaces are not available, so the kernel tests will be skipped. The summary says how to run them."
	enter=env
fi

# Tests wait for the kernel more than they compute, so more of them run at once than there are
# processors. "make lint" runs vet. GOGC speeds up the compiler, and must not reach the tests.
status=0
GOGC=400 "$enter" "${GO:-go}" test -exec 'env -u GOGC' -vet=off -count=1 -timeout 30m \
	-p $(($(getconf _NPROCESSORS_ONLN) + 3)) -parallel 4 "$@" ./... || status=$?

echo
echo "Further tests: CNIKIT_SCALE=1 make test (the long ones), make guest (another kernel), make e2e (Kubernetes)."
scripts/skips.sh "$mode" <"$CNIKIT_SKIPS"
case $mode in
userns) echo "The tests ran in a user namespace. Root would mainly add the eBPF tests." ;;
none) scripts/userns.sh --explain ;;
esac
if [ "$status" = 0 ]; then echo "All tests that ran have passed."; else echo "Some tests FAILED; see above."; fi
exit "$status"
