#!/bin/sh
# Deploys or uninstalls the extension in the cluster of kubectl's context:
#
#   CNI=cnikit|cilium IMAGE=NAME sh rollout.sh deploy|uninstall
#
# TIMEOUT limits the rollout, in seconds.
set -eu

name=datapath-extension
network=${CNI:-cnikit}
image=${IMAGE:-localhost/$name:dev}
timeout=${TIMEOUT:-600}

fail() {
	printf '%s\n' "$@" >&2
	exit 1
}

# check_network keeps one network's commands from replacing or deleting the process that the other has registered.
check_network() {
	kubectl get --ignore-not-found -f "$manifest" >/dev/null ||
		fail "Cannot read the objects of $manifest. Nothing was changed." \
			"Check that CNI=$network is the cluster's network (cnikit or cilium), and that its Helm value $value is true."
}

# apply FLAGS applies the manifest with the image.
apply() { sed "s|localhost/$name:dev|$image|" "$manifest" | kubectl apply "$@" -f -; }

# await_pods SECONDS CONSEQUENCE
await_pods() {
	kubectl -n "$namespace" rollout status daemonset "$name" --timeout="$1s" ||
		fail "$(kubectl -n "$namespace" get pods -l "app.kubernetes.io/name=$name" -o wide)" \
			"The events and logs of the pods that are not ready give the reason." "$2"
}

# A pod becomes ready once the agent runs its hooks, so the registration cannot wait.
deploy_on_cnikit() {
	apply
	await_pods "$timeout" "Where the agent refuses this version, the previous one keeps running."
}

# Cilium backs off from an extension that isn't running, and calls a new process only when the registration changes.
deploy_on_cilium() {
	apply -l '!after-rollout'
	await_pods "$timeout" "Cilium has not been told to load this version. Deploy again once the pods are ready."
	sed "s|^  version:.*|  version: \"$(date +%s)\"|" "$manifest" | kubectl apply -l after-rollout -f -

	echo "Waiting 30 seconds for Cilium to load the hooks. A pod whose hooks are refused becomes unready."
	sleep 30
	await_pods 10 "This version stays registered on all nodes. Deploy a working one, or uninstall."
}

# The registration comes first in the manifest, because with Always, it blocks new pods once the process is gone.
uninstall() { kubectl delete --ignore-not-found -f "$manifest"; }

echo "$timeout" | grep -qx '[1-9][0-9]*' || fail "TIMEOUT=$timeout: is not a number of seconds; use one such as 600"
case $network in
cnikit) manifest=$name.yaml value=extensions ;;
cilium) manifest=$name-cilium.yaml value=datapathPlugins.enabled ;;
*) fail "CNI=$network: is unknown; use cnikit or cilium" ;;
esac
case ${1:-} in
deploy) action=deploy_on_$network ;;
uninstall) action=uninstall ;;
*) fail "usage: sh rollout.sh deploy|uninstall" ;;
esac

check_network
objects=$(kubectl patch --local -f "$manifest" --type=merge -p '{}' -o 'jsonpath={.kind} {.metadata.namespace}{"\n"}')
namespace=$(echo "$objects" | sed -n 's/^DaemonSet //p')
"$action"
