# Runs the extension on each node, and registers it with Cilium 1.20, which needs the Helm value
# datapathPlugins.enabled. The hook sees packets only if Cilium attaches cil_to_container, as it does with
# endpointRoutes.enabled. This file follows Cilium's CRD and source, but has not been run on a cluster with Cilium.
# See https://github.com/cnikit/cnikit/blob/main/docs/sdk/write-an-extension.md#deploy-it-on-cilium
apiVersion: cilium.io/v2alpha1
kind: CiliumDatapathPlugin
metadata:
  name: datapathextension # only letters and digits, because Cilium names eBPF functions after it
spec:
  attachmentPolicy: BestEffort # with Always, Cilium loads no programs while the extension is down
  version: "1" # change it after each rollout, so that Cilium reloads its programs with the hooks
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: datapath-extension
  namespace: kube-system
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: datapath-extension}
  minReadySeconds: 5 # instead of a readiness probe, because Cilium sends no reports
  updateStrategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  template:
    metadata:
      labels: {app.kubernetes.io/name: datapath-extension}
    spec:
      hostNetwork: true # so that this pod can start before Cilium loads its programs
      automountServiceAccountToken: false
      nodeSelector: {kubernetes.io/os: linux}
      tolerations: [{operator: Exists}]
      containers:
        - name: extension
          image: localhost/datapath-extension:dev
          args:
            - -socket=/var/run/cilium/plugins/datapathextension/plugin.sock
            - -pin-dir=/sys/fs/bpf/datapath-extension-maps # keeps the counts across restarts
            - -count=53 # -drop=69 would drop the packets for that port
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
      volumes:
        - name: socket
          hostPath: {path: /var/run/cilium/plugins/datapathextension, type: DirectoryOrCreate}
        - name: bpf
          hostPath: {path: /sys/fs/bpf, type: Directory}
