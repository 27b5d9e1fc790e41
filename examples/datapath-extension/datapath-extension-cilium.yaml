# Runs the extension on each node, and registers it with Cilium 1.20, which needs the Helm value
# datapathPlugins.enabled. Use "make deploy CNI=cilium", which applies the registration after the rollout: Cilium backs
# off from an extension that is not running yet, and may then load its programs without the hooks.
# See https://github.com/cnikit/cnikit/blob/main/docs/sdk/write-an-extension.md#deploy-it-on-cilium
apiVersion: cilium.io/v2alpha1
kind: CiliumDatapathPlugin
metadata:
  name: datapathextension # only letters and digits, because Cilium names eBPF functions after it
  labels: {after-rollout: "true"}
spec:
  # Only Always is reliable across reboots and on new nodes, but with it, no pod starts while the extension is down.
  attachmentPolicy: BestEffort
  version: "1" # "make deploy" changes it, so that Cilium reloads its programs with the hooks
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: datapath-extension
  namespace: kube-system
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: datapath-extension}
  minReadySeconds: 5 # the probe passes before Cilium has called
  updateStrategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  template:
    metadata:
      labels: {app.kubernetes.io/name: datapath-extension}
    spec:
      hostNetwork: true # so that this pod can start before Cilium loads its programs, and sees the pods' links
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      nodeSelector: {kubernetes.io/os: linux}
      tolerations: [{operator: Exists}]
      containers:
        - name: extension
          image: localhost/datapath-extension:dev
          args:
            - -socket=/var/run/cilium/plugins/datapathextension/plugin.sock
            - -pin-dir=/sys/fs/bpf/datapath-extension-maps # a new process has the counts before Cilium calls
            - -status-file=/status/refusal
            - -direction=egress # with Cilium's defaults, a hook for ingress misses the packets between pods
            - -count=53 # -drop=69 would drop the packets for that port
          readinessProbe:
            exec:
              command: [datapath-extension, ready, /status/refusal]
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 1
          resources:
            requests: {cpu: 10m, memory: 32Mi}
          securityContext:
            readOnlyRootFilesystem: true
            capabilities: # the process loads its hooks itself, and opens Cilium's programs by their IDs
              drop: [ALL]
              add: [BPF, NET_ADMIN, PERFMON, SYS_ADMIN]
            appArmorProfile: {type: Unconfined} # the default profiles forbid writes below /sys/fs/bpf
            seLinuxOptions: {type: spc_t} # with SELinux, other types may not write to the node's directories
          volumeMounts:
            - {name: socket, mountPath: /var/run/cilium/plugins/datapathextension}
            - {name: bpf, mountPath: /sys/fs/bpf, mountPropagation: HostToContainer} # Cilium may mount it later
            - {name: status, mountPath: /status}
      volumes:
        - name: socket
          hostPath: {path: /var/run/cilium/plugins/datapathextension, type: DirectoryOrCreate}
        - name: bpf
          hostPath: {path: /sys/fs/bpf, type: Directory}
        - name: status
          emptyDir: {medium: Memory}
