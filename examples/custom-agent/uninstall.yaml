# This patch turns the agents into uninstallers, with the same image and mounts. Drain the nodes first, and delete
# the DaemonSets whose pods use the pod network. Then:
#
#   kubectl -n kube-system patch daemonset custom-agent --type=json --patch-file=uninstall.yaml
#   kubectl -n kube-system rollout status daemonset custom-agent
#   kubectl delete --cascade=foreground -f custom-agent.yaml
#
# A pod becomes ready when its node is clean. Nothing is removed from a node that still has pods, because the runtime
# needs the plugins to delete them; the log of the container "uninstall" says so. To cancel, apply the manifest again.
- {op: add, path: /spec/template/spec/containers/0/readinessProbe, value: null}
- {op: add, path: /spec/template/spec/containers/0/livenessProbe, value: null}
- {op: add, path: /spec/template/spec/containers/0/args, value: [wait]}
- {op: copy, from: /spec/template/spec/containers, path: /spec/template/spec/initContainers}
- {op: add, path: /spec/template/spec/initContainers/0/name, value: uninstall}
# If you gave the agents other names or paths, such as -network or -bin-dir, repeat these flags here.
- {op: add, path: /spec/template/spec/initContainers/0/args, value: [uninstall]}
