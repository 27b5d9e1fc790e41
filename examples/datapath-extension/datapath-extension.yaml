# Runs the extension on each node, and registers it with cnikit's agents, which need the Helm value "extensions".
# The process doesn't use the Kubernetes API, so it needs no RBAC permissions.
apiVersion: cnikit.io/v1alpha1
kind: DatapathExtension
metadata:
  name: datapath-extension
spec:
  attachmentPolicy: Eventually # Always needs hostNetwork below, or the extension's own pod would wait for it
  link: true # the agent loads the hooks with its own privileges
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: datapath-extension
  namespace: kube-system
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: datapath-extension}
  updateStrategy: # the old process stays until the agent runs the hooks of the new one
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  template:
    metadata:
      labels: {app.kubernetes.io/name: datapath-extension}
    spec:
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      nodeSelector: {kubernetes.io/os: linux}
      tolerations: [{operator: Exists}]
      containers:
        - name: extension
          image: localhost/datapath-extension:dev
          args:
            - -socket=/run/cnikit/extensions/datapath-extension/plugin.sock
            - -http=:8080
            - -count=53 # -drop=69 would drop the packets for that port
          readinessProbe:
            httpGet: {path: /readyz, port: 8080}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL], add: [BPF]} # for its maps
            seLinuxOptions: {type: spc_t} # with SELinux, other types may not write to the node's directories
          volumeMounts:
            - {name: socket, mountPath: /run/cnikit/extensions/datapath-extension}
            - {name: bpf, mountPath: /host/bpf} # at the same path as in the agent
      volumes:
        - {name: socket, hostPath: {path: /run/cnikit/extensions/datapath-extension, type: DirectoryOrCreate}}
        - {name: bpf, hostPath: {path: /sys/fs/bpf, type: Directory}}
