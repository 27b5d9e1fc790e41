# Copies the plugin to each node, and keeps it there. The executable stays after the DaemonSet is deleted, because the
# runtime needs it to delete the pods that use it.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: point-to-point
  namespace: kube-system
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: point-to-point}
  updateStrategy: # the plugin keeps working while its installer is down
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 25%}
  template:
    metadata:
      labels: {app.kubernetes.io/name: point-to-point}
    spec:
      hostNetwork: true # otherwise a broken plugin would block its own repair
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      nodeSelector: {kubernetes.io/os: linux}
      tolerations: [{operator: Exists}]
      containers:
        - name: installer
          image: localhost/point-to-point:dev
          args: [install, -executable-only]
          readinessProbe:
            exec: {command: [point-to-point, ready]}
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            requests: {cpu: 5m, memory: 16Mi}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL], add: [DAC_OVERRIDE]} # another user may own the node's directories
            seLinuxOptions: {type: spc_t} # with SELinux, other types may not write to them
          volumeMounts:
            - {name: bin, mountPath: /opt/cni/bin}
            - {name: status, mountPath: /run}
      volumes:
        - {name: bin, hostPath: {path: /opt/cni/bin, type: DirectoryOrCreate}}
        - {name: status, emptyDir: {medium: Memory}}
