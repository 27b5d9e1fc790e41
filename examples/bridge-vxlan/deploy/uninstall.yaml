# Removes the network of cnikit from every Linux node. Drain the nodes first: see
# https://github.com/cnikit/cnikit/blob/main/docs/run/upgrade.md#uninstall
# Each pod of this DaemonSet becomes ready when its node is clean.
#
#   kubectl delete --cascade=foreground -f cnikit.yaml
#   kubectl apply -f uninstall.yaml
#   kubectl -n kube-system rollout status daemonset cnikit-uninstall
#   kubectl -n kube-system wait --for=condition=complete --timeout=5m job/cnikit-cleanup
#   kubectl delete -f uninstall.yaml
#
# Generated from the chart by "make manifests".
apiVersion: v1
kind: ServiceAccount
metadata:
  namespace: kube-system
  name: cnikit-cleanup
  labels:
    app.kubernetes.io/name: cnikit-cleanup
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: cnikit-cleanup
  labels:
    app.kubernetes.io/name: cnikit-cleanup
rules:
  - apiGroups: [""]
    resources: [nodes, pods]
    verbs: [list]
  - apiGroups: [""]
    resources: [nodes/status, pods/status]
    verbs: [patch]
  - apiGroups: [apps] # the Job waits for the end of the agents
    resources: [daemonsets]
    verbs: [list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: cnikit-cleanup
  labels:
    app.kubernetes.io/name: cnikit-cleanup
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: cnikit-cleanup
subjects:
  - kind: ServiceAccount
    name: cnikit-cleanup
    namespace: kube-system
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: cnikit-uninstall
  namespace: kube-system
  labels:
    app.kubernetes.io/name: cnikit-uninstall
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: cnikit-uninstall
  template:
    metadata:
      labels:
        app.kubernetes.io/name: cnikit-uninstall
    spec:
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      hostNetwork: true # the pod runs without a pod network
      securityContext:
        seccompProfile:
          type: RuntimeDefault
      dnsPolicy: Default # the pod does not resolve names of the cluster
      terminationGracePeriodSeconds: 5 # the program ends at once
      nodeSelector:
        kubernetes.io/os: linux
      tolerations:
        - operator: Exists
      initContainers: # repeated until it succeeds
        - name: uninstall
          image: localhost/cnikit:dev
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          # Add the agent's changed flags (-vni, -device, -network, -bridge, -conflist), and
          # -bridge= if another plugin made the bridge. The log says what was removed, or why
          # it failed.
          command: [/bin/cnikit-agent, uninstall]
          resources:
            requests:
              cpu: 20m
              memory: 32Mi
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
              add:
                - NET_ADMIN # to delete interfaces and routes
                - DAC_OVERRIDE # directories may belong to the user that unpacked plugins there
            seLinuxOptions:
              type: spc_t
          volumeMounts:
            - name: plugins
              mountPath: /opt/cni/bin
            - name: conflists
              mountPath: /etc/cni/net.d
            - name: state
              mountPath: /run/cnikit
            - name: leases
              mountPath: /var/lib/cni/networks
            - name: keys
              mountPath: /var/lib/cnikit
            - name: filesystems
              mountPath: /host/sys/fs
              readOnly: true # it does not apply to the bpffs below
      containers:
        - name: done
          image: localhost/cnikit:dev
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          command: [/bin/cnikit-agent, wait]
          resources:
            requests:
              cpu: 1m
              memory: 8Mi
          securityContext:
            runAsNonRoot: true
            runAsUser: 65534
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
      volumes:
        - name: plugins
          hostPath:
            path: /opt/cni/bin
            type: DirectoryOrCreate
        - name: conflists
          hostPath:
            path: /etc/cni/net.d
            type: DirectoryOrCreate
        - name: state # status and locks, shared with the plugins
          hostPath:
            path: /run/cnikit
            type: DirectoryOrCreate
        - name: leases # of the IPAM plugin; the agent warns if no address is free, and stores the topology here
          hostPath:
            path: /var/lib/cni/networks
            type: DirectoryOrCreate
        - name: keys # the private key for -backend=wireguard
          hostPath:
            path: /var/lib/cnikit
            type: DirectoryOrCreate
        - name: filesystems # to remove the programs of the component extensions; not every kernel has /sys/fs/bpf
          hostPath:
            path: /sys/fs
            type: Directory
---
# Removes the annotations and conditions of the network from Nodes and Pods.
apiVersion: batch/v1
kind: Job
metadata:
  namespace: kube-system
  name: cnikit-cleanup
  labels:
    app.kubernetes.io/name: cnikit-cleanup
spec:
  template:
    metadata:
      labels:
        app.kubernetes.io/name: cnikit-cleanup
    spec:
      serviceAccountName: cnikit-cleanup
      restartPolicy: Never
      priorityClassName: system-node-critical
      hostNetwork: true # the pod runs without a pod network
      securityContext:
        seccompProfile:
          type: RuntimeDefault
      dnsPolicy: Default # the pod does not resolve names of the cluster
      terminationGracePeriodSeconds: 5 # the program ends at once
      nodeSelector:
        kubernetes.io/os: linux
      tolerations: # the nodes are cordoned and not ready, but the pod must leave a lost node
        - {operator: Exists, effect: NoSchedule}
        - {operator: Exists, effect: NoExecute, key: node.kubernetes.io/not-ready}
        - {operator: Exists, effect: NoExecute, key: node.kubernetes.io/unreachable, tolerationSeconds: 10}
      containers:
        - name: cleanup
          image: localhost/cnikit:dev
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          command: [/bin/cnikit-agent, cleanup]
          args:
            - -namespace=$(POD_NAMESPACE)
          env:
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            # Without kube-proxy, or before it runs, set the address of the API server that nodes
            # use:
            # - name: KUBERNETES_SERVICE_HOST
            #   value: 192.0.2.10
            # - name: KUBERNETES_SERVICE_PORT
            #   value: "6443"
          resources:
            requests:
              cpu: 20m
              memory: 32Mi
          securityContext:
            runAsNonRoot: true
            runAsUser: 65534
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
---
# The Job's node can read its token, so this policy lets the token do nothing but remove our own values.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: cnikit-cleanup
  labels:
    app.kubernetes.io/name: cnikit-cleanup
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: ["*"]
        operations: [UPDATE]
        resources: [nodes/status, pods/status]
  matchConditions:
    - name: cleanup
      expression: request.userInfo.username.matches('^system:serviceaccount:[^:]+:cnikit-cleanup$')
  variables:
    - name: after
      expression: dyn(object)
    - name: before
      expression: dyn(oldObject)
    - name: annotations
      expression: object.metadata.?annotations.orValue({})
    - name: oldAnnotations
      expression: oldObject.metadata.?annotations.orValue({})
    - name: conditions
      expression: variables.after.status.?conditions.orValue([])
    - name: oldConditions
      expression: variables.before.status.?conditions.orValue([])
  validations:
    - expression: >-
        variables.annotations.all(k, variables.annotations[?k] == variables.oldAnnotations[?k]) &&
        variables.oldAnnotations.all(k, k in variables.annotations ||
        k in ['cnikit.io/tunnel', 'cnikit.io/underlay-address', 'cnikit.io/public-address'] ||
        k.startsWith('data.cnikit.io/')) &&
        (variables.conditions == variables.oldConditions || variables.conditions ==
        variables.oldConditions.filter(c, !(c.type in ['NetworkUnavailable', 'cnikit.io/Addresses']))) &&
        variables.after.metadata.all(k, k in ["managedFields","annotations"] ||
        k in variables.before.metadata && variables.after.metadata[k] == variables.before.metadata[k]) &&
        variables.before.metadata.all(k, k in ["managedFields","annotations"] || k in variables.after.metadata) &&
        variables.after.status.all(k, k in ["conditions"] ||
        k in variables.before.status && variables.after.status[k] == variables.before.status[k]) &&
        variables.before.status.all(k, k in ["conditions"] || k in variables.after.status)
      reason: Forbidden
      message: the cleanup may only remove the network's annotations and conditions
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: cnikit-cleanup
  labels:
    app.kubernetes.io/name: cnikit-cleanup
spec:
  policyName: cnikit-cleanup
  validationActions: [Deny]
