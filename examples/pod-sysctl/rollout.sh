#!/bin/sh
# Deploys or uninstalls the plugin in the cluster of kubectl's context:
#
#   sh rollout.sh deploy|uninstall <pod-sysctl.yaml
#
# The manifest has one DaemonSet, and may have a Namespace, ServiceAccounts, roles and bindings.
# A ready installer doesn't prove that ADD works, so deploy first updates one node and starts a pod there.
# NODE chooses that node, and TEST_NAMESPACE the pod's namespace, which the plugin must not skip.
# If the file test-pod.yaml exists, it patches that pod, for example with a label that the plugin selects.
# TIMEOUT limits each step on that node, in seconds; all nodes together get five times as long.
set -eu

timeout=${TIMEOUT:-120}
test_namespace=${TEST_NAMESPACE:-default}
manifest=$(cat)
stamp=$(date +%s)

fail() {
	printf '%s\n' "$@" >&2
	exit 1
}

# feed TEXT ARGUMENTS runs kubectl on the objects in TEXT, if there are any.
feed() {
	text=$1
	shift
	[ -z "$text" ] || printf '%s\n' "$text" | kubectl "$@" -f -
}

# split_manifest lets kubectl print each object as its kind and one line of JSON.
split_manifest() {
	objects=$(feed "$manifest" patch --local --type=merge -p '{}' -o 'jsonpath={.kind} {@}{"\n"}')
	daemonset=$(printf '%s\n' "$objects" | sed -n 's/^DaemonSet //p')
	rbac=$(printf '%s\n' "$objects" | sed -nE 's/^(ServiceAccount|(Cluster)?Role(Binding)?) //p')
	namespaces=$(printf '%s\n' "$objects" | sed -n 's/^Namespace //p')

	kinds=$(printf '%s\n' "$objects" | awk '$1 !~ /^(Namespace|ServiceAccount|(Cluster)?Role(Binding)?)$/ { print $1 }')
	[ "$kinds" = DaemonSet ] ||
		fail "Besides Namespaces, ServiceAccounts, roles and bindings, the manifest has:" "${kinds:-nothing}" \
			"It needs exactly one DaemonSet; move other objects to another file."
}

# patched PATCH FORMAT prints the DaemonSet with a change.
patched() { feed "$daemonset" patch --local --type=merge -p "$1" -o "$2"; }
field() { patched '{}' "jsonpath={$1}"; }
selector() { patched '{}' "go-template={{range \$k, \$v := $1}}{{\$k}}={{\$v}},{{end}}" | sed 's/,$//'; }
kube() { kubectl --namespace "$namespace" "$@"; }

# flags REGEXP prints the installer's matching arguments, as JSON strings.
flags() { field '.spec.template.spec.containers[0].args' | grep -oE "\"--?($1)\"" || true; }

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
	if [ -n "$old" ] && [ -z "$executable_only" ]; then
		fail "These nodes would ignore the plugin, because drop-ins need containerd 2.1 or CRI-O 1.33:" \
			"$old" "Upgrade them, or exclude them with the manifest's nodeSelector. Nothing was changed."
	fi

	# A node that an earlier attempt has broken may be NotReady, so a named one is taken in any condition.
	wanted=${NODE:-$pinned}
	node=$(echo "$nodes" | awk -v wanted="$wanted" '(wanted == "" ? $3 == "True" : $1 == wanted) { print $1; exit }')

	# Before a main plugin is installed, the cluster may have no pod network, and so no Ready node.
	no_network=
	if [ -n "$executable_only" ] && ! echo "$nodes" | grep -q ' True$'; then
		no_network=yes
		[ -n "$wanted" ] || node=$(echo "$nodes" | awk '$3 == "False" { print $1; exit }')
	fi
	[ -n "$node" ] || fail "The manifest selects no node that is ${wanted:+named }${wanted:-Ready}; choose one with NODE."
}

# reconcile_rbac TEXT DRY_RUN makes the cluster's roles and bindings equal to those in TEXT.
reconcile_rbac() { feed "$1" auth reconcile --remove-extra-permissions --remove-extra-subjects --dry-run="$2"; }

# check_rbac refuses to remove permissions, because that would affect the running plugin on all nodes at once.
check_rbac() {
	changes=$(reconcile_rbac "$rbac" client 2>&1) || fail "$changes"
	if echo "$changes" | grep -qE 'extra (rules|subjects) removed'; then
		fail "$changes" "The manifest lacks RBAC permissions that the running release has. Nothing was changed." \
			"Add them again. To drop one, deploy a release that doesn't use it, then remove it with kubectl edit."
	fi
}

# missing TEXT prints the objects that the cluster lacks.
missing() {
	printf '%s\n' "$1" | while read -r object; do
		present=$(feed "$object" get --ignore-not-found -o name) || exit
		[ -n "$present" ] || printf '%s\n' "$object"
	done
}

apply_rbac() {
	previous_rbac=$(feed "$rbac" get --ignore-not-found -o json)
	new_rbac=$(missing "$rbac")

	trap restore_rbac EXIT
	feed "$rbac" apply
}

# restore_rbac keeps the accounts that existed, because other nodes may use their tokens.
restore_rbac() {
	reconcile_rbac "$previous_rbac" none
	feed "$new_rbac" delete --ignore-not-found
}

on_node() { kube "$@" --field-selector "spec.nodeName=$node"; }

# explain NAMESPACE NAME prints an object's last warnings.
explain() {
	kubectl -n "$1" get events --field-selector "involvedObject.name=$2,type=Warning" -o custom-columns=:.message |
		tail -n 4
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
	[ -n "$state" ] || fail "$(explain "$namespace" "$name")" "The DaemonSet has created no installer on $node."
	echo "$state" | grep -q ' true' ||
		fail "$(explain "$namespace" "${state%% *}")" "$(kube logs "${state%% *}" --tail=5)" \
			"The installer on $node is not ready; the lines above give the cause." \
			"If the runtime has other directories, as in k3s, set CONF_DIR and BIN_DIR."
}

# start_test_pod FLAGS runs the plugin's image, which describes itself and exits. It meets the "restricted" standard.
start_test_pod() {
	image=$(field '.spec.template.spec.containers[0].image')
	pod=$(kubectl -n "$test_namespace" run "$test_pod" "$@" --dry-run=client -o json --restart=Never \
		--image="$image" --image-pull-policy=IfNotPresent --override-type=strategic \
		--overrides='{"spec": {"nodeName": "'"$node"'", "tolerations": [{"operator": "Exists"}],
			"automountServiceAccountToken": false, "dnsPolicy": "Default",
			"securityContext": {"runAsNonRoot": true, "runAsUser": 65534, "seccompProfile": {"type": "RuntimeDefault"}},
			"containers": [{"name": "'"$test_pod"'",
				"securityContext": {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}}}]}}')
	if [ -f test-pod.yaml ]; then
		pod=$(feed "$pod" patch --local -o json -p "$(sed "s|INSTALLER_IMAGE|$image|" test-pod.yaml)")
	fi

	feed "$pod" -n "$test_namespace" create ||
		fail "Cannot create the test pod in namespace $test_namespace; choose another with TEST_NAMESPACE."
}

delete_test_pod() { kubectl -n "$test_namespace" delete pod "$test_pod" --ignore-not-found --wait=false; }

# The pod gets its IP after all plugins have succeeded. It need not finish, which an injected sidecar would prevent.
test_pod_has_ip() { [ -n "$(kubectl -n "$test_namespace" get pod "$test_pod" -o 'jsonpath={.status.podIP}')" ]; }

try_first_node() {
	replace_installer "deployed-at!=$stamp" "deployed-at=$stamp"

	if [ -n "$no_network" ]; then
		echo "No node is Ready, so no test pod is started."
		return
	elif [ -z "$executable_only" ]; then
		start_test_pod
	elif kubectl -n "$test_namespace" get network-attachment-definitions "$name" >/dev/null 2>&1; then
		start_test_pod --annotations="k8s.v1.cni.cncf.io/networks=$name"
	else
		echo "There is no NetworkAttachmentDefinition $test_namespace/$name, so the test pod uses only the pod network."
		start_test_pod
	fi

	await test_pod_has_ip ||
		fail "$(explain "$test_namespace" "$test_pod")" "A pod does not start on $node with this release."
	delete_test_pod
}

api_answers() { kube get daemonset "$name" --ignore-not-found >/dev/null 2>&1; }

# roll_back waits for the API server, because its outage may be why the release failed.
roll_back() {
	echo "Rolling back $node. No other node was changed." >&2
	await api_answers || true

	# On the left of "||", the shell would carry on after a failed step.
	set +e
	(set -e && restore_node)
	status=$?
	[ "$status" = 0 ] || fail "The rollback is incomplete, so $node may still have the new release." \
		"Deploy a working release with NODE=$node, or uninstall."
}

restore_node() {
	delete_test_pod || true
	started=$(on_node get pods -l "$installers" -o 'jsonpath={..containerID}')

	if [ -n "$previous" ]; then
		printf '%s\n' "$previous" | grep -v '^  resourceVersion:' | kube replace -f -
		replace_installer "deployed-at=$stamp" "deployed-at!=$stamp"
		echo "The previous DaemonSet is back. If you reused its image tag, $node still has the new executable." >&2
	elif [ -n "$started$pinned" ]; then
		clean_nodes
		echo "There is no previous DaemonSet to return to, so the plugin is now uninstalled on $node." >&2
	else # the image doesn't run, so it has installed nothing and couldn't uninstall
		kube delete daemonset "$name"
	fi
	restore_rbac
}

deploy() {
	previous=$(kube get daemonset "$name" --ignore-not-found -o yaml)
	pinned=$(kube get daemonset "$name" --ignore-not-found -o 'jsonpath={.spec.template.spec.nodeName}')
	[ -z "$pinned" ] || previous= # a first deployment was interrupted
	check_nodes
	check_rbac

	echo "Trying the release on $node."
	feed "$namespaces" apply
	apply_rbac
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

# uninstall_patch turns the installers into uninstallers, all at once, so that an unreachable node holds up no other.
uninstall_patch() {
	shared=$(flags '(conf-dir|bin-dir|status-file)(=|",")[^"]*|executable-only(=true)?' | sed 's/^/, /')
	printf '%s\n' '[
		{"op": "add", "path": "/spec/template/spec/containers/0/args", "value": ["uninstall", "-wait"'"$shared"']},
		{"op": "add", "path": "/spec/updateStrategy", "value": {"rollingUpdate": {"maxUnavailable": "100%"}}}]'
}

clean_nodes() {
	kube patch daemonset "$name" --type=json -p "$(uninstall_patch)"
	await_all_nodes "Some nodes may still have the plugin. The DaemonSet stays to clean them; uninstall again later."
	kube delete daemonset "$name" --cascade=foreground --timeout="${timeout}s"
}

# restore_namespace brings back a deleted namespace for the uninstallers.
restore_namespace() {
	restored_namespace=
	[ -n "$namespace" ] || return 0 # the manifest uses that of kubectl's context

	phase=$(kubectl get namespace "$namespace" --ignore-not-found -o 'jsonpath={.status.phase}')
	[ "$phase" != Terminating ] ||
		fail "Namespace $namespace is terminating, perhaps waiting for a node that is off. Uninstall again once it is gone."
	[ -z "$phase" ] || return 0

	kubectl create namespace "$namespace" --save-config
	feed "$namespaces" apply
	restored_namespace=yes
}

# restore_daemonset brings back a deleted DaemonSet, with uninstallers. The label lets a later run correct its settings.
restore_daemonset() {
	deployed=$(kube get daemonsets --field-selector "metadata.name=$name" -l '!uninstall-only' -o name)
	[ -z "$deployed" ] || return 0

	echo "DaemonSet $name was deleted. Cleaning $(field ..hostPath.path) with the image $(field ..image)."
	echo "If you deployed with another IMAGE, CONF_DIR or BIN_DIR, uninstall again with those."
	labeled=$(patched '{"metadata": {"labels": {"uninstall-only": "true"}}}' json)
	uninstallers=$(feed "$labeled" patch --local --type=json -p "$(uninstall_patch)" -o json)
	feed "$uninstallers" apply
}

# uninstall also works after "kubectl delete", which misses the nodes that are off.
uninstall() {
	restore_namespace
	deleted_rbac=$(missing "$rbac")
	feed "$deleted_rbac" apply # a pod cannot be created without its ServiceAccount
	restore_daemonset

	clean_nodes
	feed "$rbac" delete --ignore-not-found

	if [ -n "$restored_namespace" ]; then
		kubectl delete namespace "$namespace" --timeout="${timeout}s"
	elif [ -n "$namespaces" ]; then
		echo "The namespace stays, because it may hold other objects."
	fi
}

echo "$timeout" | grep -qx '[1-9][0-9]*' || fail "TIMEOUT=$timeout: is not a number of seconds; use one such as 120"
split_manifest
name=$(field .metadata.name)
namespace=$(field .metadata.namespace)
installers=$(selector .spec.selector.matchLabels)
executable_only=$(flags 'executable-only(=true)?')
test_pod=$name-test-$stamp

case ${1:-} in
deploy | uninstall) "$1" ;;
*) fail "usage: sh rollout.sh deploy|uninstall <MANIFEST" ;;
esac
