# Runs the installer on each node. Remove it with "make uninstall", because "kubectl delete" can leave the plugin active.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: pod-sysctl
  namespace: kube-system
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: pod-sysctl}
  updateStrategy: # the plugin keeps working while its installer is down
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 25%}
  template:
    metadata:
      labels: {app.kubernetes.io/name: pod-sysctl}
    spec:
      hostNetwork: true # otherwise a broken plugin would block its own repair
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      nodeSelector: {kubernetes.io/os: linux}
      tolerations: [{operator: Exists}]
      containers:
        - name: installer
          image: localhost/pod-sysctl:dev
          args:
            - install
            - -config
            - '{"sysctls": {"net.ipv4.tcp_keepalive_time": "300"}}'
          readinessProbe:
            exec: {command: [pod-sysctl, ready]}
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
            - {name: conf, mountPath: /etc/cni/net.d}
            - {name: bin, mountPath: /opt/cni/bin}
            - {name: status, mountPath: /run}
      volumes:
        - {name: conf, hostPath: {path: /etc/cni/net.d, type: DirectoryOrCreate}}
        - {name: bin, hostPath: {path: /opt/cni/bin, type: DirectoryOrCreate}}
        - {name: status, emptyDir: {medium: Memory}}
