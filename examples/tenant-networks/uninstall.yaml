# This patch turns the agents into uninstallers, with the same image and mounts. First delete the pods that use a
# tenant network; all others keep running. Then:
#
#   kubectl -n kube-system patch daemonset tenant-networks --type=json --patch-file=uninstall.yaml
#   kubectl -n kube-system rollout status daemonset tenant-networks
#   kubectl delete --cascade=foreground -f tenant-networks.yaml
#
# A pod becomes ready when its node is clean. Nothing is removed from a node where a pod is still attached, because the
# runtime needs the plugin to delete it; the log of the container "uninstall" says so. To cancel, apply the manifest.
- {op: add, path: /spec/template/spec/containers/0/readinessProbe, value: null}
- {op: add, path: /spec/template/spec/containers/0/livenessProbe, value: null}
- {op: add, path: /spec/template/spec/containers/0/args, value: [wait]}
- {op: copy, from: /spec/template/spec/containers, path: /spec/template/spec/initContainers}
- {op: add, path: /spec/template/spec/initContainers/0/name, value: uninstall}
# If you gave the agents other paths, such as -bin-dir or -data-dir, repeat these flags here.
- {op: add, path: /spec/template/spec/initContainers/0/args, value: [uninstall]}
