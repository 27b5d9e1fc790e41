# Runs the installer on each node. Remove it with "make uninstall". Deleting these objects instead leaves the plugin
# active without credentials, so only pods in skipped namespaces start until you deploy again.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: sidecar-redirect
  namespace: kube-system
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: sidecar-redirect}
  updateStrategy: # the plugin keeps working while its installer is down
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 25%}
  template:
    metadata:
      labels: {app.kubernetes.io/name: sidecar-redirect}
    spec:
      hostNetwork: true # otherwise a broken plugin would block its own repair
      serviceAccountName: sidecar-redirect-installer
      priorityClassName: system-node-critical
      nodeSelector: {kubernetes.io/os: linux}
      tolerations: [{operator: Exists}]
      containers:
        - name: installer
          image: localhost/sidecar-redirect:dev
          args:
            - install
            - -config
            - '{"port": 15001, "skipNamespaces": []}'
          readinessProbe:
            exec: {command: [sidecar-redirect, ready]}
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            requests: {cpu: 5m, memory: 16Mi}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]} # add DAC_OVERRIDE if root doesn't own the node's directories
            seLinuxOptions: {type: spc_t} # with SELinux, other types may not write to them
          volumeMounts:
            - {name: conf, mountPath: /etc/cni/net.d}
            - {name: bin, mountPath: /opt/cni/bin}
            - {name: status, mountPath: /run}
      volumes:
        - {name: conf, hostPath: {path: /etc/cni/net.d, type: DirectoryOrCreate}}
        - {name: bin, hostPath: {path: /opt/cni/bin, type: DirectoryOrCreate}}
        - {name: status, emptyDir: {medium: Memory}}
---
# The plugin's account. Its token is stored on each node, so it can only read.
apiVersion: v1
kind: ServiceAccount
metadata: {name: sidecar-redirect-reader, namespace: kube-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: sidecar-redirect-reader}
rules:
  - {apiGroups: [""], resources: [pods, namespaces], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: sidecar-redirect-reader}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: sidecar-redirect-reader}
subjects:
  - {kind: ServiceAccount, name: sidecar-redirect-reader, namespace: kube-system}
---
# The installer's account, which can only request the plugin's tokens.
apiVersion: v1
kind: ServiceAccount
metadata: {name: sidecar-redirect-installer, namespace: kube-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: sidecar-redirect-installer, namespace: kube-system}
rules:
  - {apiGroups: [""], resources: [serviceaccounts/token], resourceNames: [sidecar-redirect-reader], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: sidecar-redirect-installer, namespace: kube-system}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: sidecar-redirect-installer}
subjects:
  - {kind: ServiceAccount, name: sidecar-redirect-installer, namespace: kube-system}
