#!/bin/sh
# Deploys or uninstalls the plugin in the cluster of kubectl's context:
#
#   sh rollout.sh deploy|uninstall <pod-sysctl.yaml
#
# A ready installer doesn't prove that ADD works, so deploy first updates one node and starts a pod there.
# NODE chooses that node. TIMEOUT limits each step on it, in seconds; all nodes together get five times as long.
set -eu

timeout=${TIMEOUT:-120}
manifest=$(cat)
stamp=$(date +%s)

fail() {
	printf '%s\n' "$@" >&2
	exit 1
}

# patched PATCH FORMAT prints the manifest with a change.
patched() { printf '%s\n' "$manifest" | kubectl patch --local -f - --type=merge -p "$1" -o "$2"; }
field() { patched '{}' "jsonpath={$1}"; }
selector() { patched '{}' "go-template={{range \$k, \$v := $1}}{{\$k}}={{\$v}},{{end}}" | sed 's/,$//'; }
kube() { kubectl --namespace "$namespace" "$@"; }

# apply STRATEGY NODE takes JSON values. The label restarts the installers even if only the image's content is new.
apply() {
	patched '{"spec": {"updateStrategy": '"$1"', "template": {
		"metadata": {"labels": {"deployed-at": "'"$stamp"'"}}, "spec": {"nodeName": '"$2"'}}}}' yaml | kube apply -f -
}

# await COMMAND repeats a command until it succeeds or the time is up.
await() {
	end=$(($(date +%s) + timeout))
	until "$@"; do
		[ "$(date +%s)" -lt "$end" ] || return 1
		sleep 1
	done
}

await_all_nodes() {
	kube rollout status daemonset "$name" --timeout="$((timeout * 5))s" ||
		fail "$(kube get pods -l "$installers" -o wide)" "$@"
}

# check_nodes refuses runtimes without drop-ins, and chooses the first node.
check_nodes() {
	nodes=$(kubectl get nodes -l "$(selector .spec.template.spec.nodeSelector)" --no-headers -o custom-columns=\
':.metadata.name,:.status.nodeInfo.containerRuntimeVersion,:.status.conditions[?(@.type=="Ready")].status')

	old=$(echo "$nodes" | awk 'NF && $2 != "<none>" {
		split($2, part, "://v?|[.]")
		version = part[2] * 1000 + part[3]
		if (part[1] == "containerd" && version >= 2001) next
		if (part[1] == "cri-o" && version >= 1033) next
		print "  " $1 ": " $2
	}')
	[ -z "$old" ] || fail "These nodes would ignore the plugin, because drop-ins need containerd 2.1 or CRI-O 1.33:" \
		"$old" "Upgrade them, or exclude them with the manifest's nodeSelector. Nothing was changed."

	# A node that an earlier attempt has broken may be NotReady, so a named one is taken in any condition.
	wanted=${NODE:-$pinned}
	node=$(echo "$nodes" | awk -v wanted="$wanted" '(wanted == "" ? $3 == "True" : $1 == wanted) { print $1; exit }')
	[ -n "$node" ] || fail "The manifest selects no node that is ${wanted:+named }${wanted:-Ready}; choose one with NODE."
}

on_node() { kube "$@" --field-selector "spec.nodeName=$node"; }

explain() {
	kube get events --field-selector "involvedObject.name=$1,type=Warning" -o custom-columns=:.message | tail -n 4
}

# installer_settled OLD NEW takes selectors. It succeeds once the node's new installer is ready or has exited.
installer_settled() {
	on_node delete pods -l "$installers,$1" --wait=false >/dev/null
	state=$(on_node get pods -l "$installers,$2" -o \
		'jsonpath={range .items[*]}{.metadata.name} {.status.containerStatuses[0].restartCount} {..ready}{end}')
	echo "$state" | grep -qE ' ([1-9]|true)'
}

# replace_installer OLD NEW doesn't wait for a rolling update, which an unreachable node can hold up.
replace_installer() {
	await installer_settled "$@" || true
	echo "$state" | grep -q ' true' ||
		fail "$(explain "${state%% *}")" "$(kube logs "${state%% *}" --tail=5)" "The installer on $node is not ready." \
			"If the runtime has other directories, as in k3s, set CONF_DIR and BIN_DIR."
}

# start_test_pod runs the plugin's image, which describes itself and exits.
start_test_pod() {
	kube run "$name-test-$stamp" --restart=Never --image="$(field '.spec.template.spec.containers[0].image')" \
		--overrides='{"spec": {"nodeName": "'"$node"'", "tolerations": [{"operator": "Exists"}],
			"automountServiceAccountToken": false, "dnsPolicy": "Default",
			"imagePullSecrets": '"$(field .spec.template.spec.imagePullSecrets | grep . || echo null)"'}}'
}

delete_test_pod() { kube delete pod "$name-test-$stamp" --ignore-not-found --wait=false; }

try_first_node() {
	replace_installer "deployed-at!=$stamp" "deployed-at=$stamp"

	start_test_pod
	kube wait pod "$name-test-$stamp" --for='jsonpath={.status.phase}=Succeeded' --timeout="${timeout}s" ||
		fail "$(explain "$name-test-$stamp")" "A pod does not start on $node with this release."
	delete_test_pod
}

roll_back() {
	echo "Rolling back $node. No other node was changed." >&2
	delete_test_pod || true
	started=$(on_node get pods -l "$installers" -o 'jsonpath={..containerID}')

	if [ -n "$previous" ]; then
		printf '%s\n' "$previous" | grep -v '^  resourceVersion:' | kube replace -f -
		replace_installer "deployed-at=$stamp" "deployed-at!=$stamp"
		echo "The previous DaemonSet is back. If you reused its image tag, $node still has the new executable." >&2
	elif [ -n "$started$pinned" ]; then
		uninstall
	else # the image doesn't run, so it has installed nothing and couldn't uninstall
		kube delete daemonset "$name"
	fi
}

deploy() {
	previous=$(kube get daemonset "$name" --ignore-not-found -o yaml)
	pinned=$(kube get daemonset "$name" --ignore-not-found -o 'jsonpath={.spec.template.spec.nodeName}')
	[ -z "$pinned" ] || previous= # a first deployment was interrupted
	check_nodes

	echo "Trying the release on $node."
	if [ -z "$previous" ]; then
		apply '{}' "\"$node\""
	else
		apply '{"type": "OnDelete"}' null
	fi

	trap roll_back EXIT
	trap 'exit 1' HUP INT TERM
	try_first_node
	trap - EXIT

	apply '{}' null
	await_all_nodes "The rollout continues. The logs of the pods that are not ready give the reason."
}

# uninstall turns the installers into uninstallers, all at once, so that an unreachable node holds up no other.
uninstall() {
	present=$(kube get daemonset "$name" --ignore-not-found -o name)
	[ -n "$present" ] ||
		fail "There is no DaemonSet $name. If you deleted it by hand, the plugin is still active: deploy, then uninstall."

	kube patch daemonset "$name" --type=json -p '[
		{"op": "add", "path": "/spec/template/spec/containers/0/args", "value": ["uninstall", "-wait"]},
		{"op": "add", "path": "/spec/updateStrategy", "value": {"rollingUpdate": {"maxUnavailable": "100%"}}}]'
	await_all_nodes "Some nodes may still have the plugin. The DaemonSet stays to clean them; uninstall again later."
	kube delete daemonset "$name" --cascade=foreground --timeout="${timeout}s"
}

echo "$timeout" | grep -qx '[1-9][0-9]*' || fail "TIMEOUT=$timeout: is not a number of seconds; use one such as 120"
name=$(field .metadata.name)
namespace=$(field .metadata.namespace)
installers=$(selector .spec.selector.matchLabels)
[ "$(field .kind)" = DaemonSet ] || fail "The manifest must be one DaemonSet; move other objects to another file."

case ${1:-} in
deploy | uninstall) "$1" ;;
*) fail "usage: sh rollout.sh deploy|uninstall <MANIFEST" ;;
esac
