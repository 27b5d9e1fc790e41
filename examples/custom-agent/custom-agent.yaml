# Runs the network on every Linux node. The Nodes need Pod CIDRs, and must all be on one link.
#
# The admission policy needs Kubernetes 1.30. On an older cluster, remove it, its binding and the rule for pods/status,
# and add -network-policy-publish=false to the agent's args.
apiVersion: v1
kind: ServiceAccount
metadata: {name: custom-agent, namespace: kube-system}
---
# Agents publish the IPs of starting pods in a Pod condition. This policy allows them no other write to a Pod.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: custom-agent}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: ["*"], operations: [UPDATE], resources: [pods/status]}
  matchConditions:
    # In case the ServiceAccount is renamed, the policy also knows an agent by a verb that its ClusterRole grants along
    # with the write. The last check exempts accounts that have every verb.
    - name: account
      expression: >-
        request.userInfo.username == 'system:serviceaccount:kube-system:custom-agent' ||
        request.userInfo.username.startsWith('system:serviceaccount:') &&
        authorizer.group('').resource('pods').subresource('status').check('custom-agent-confined').allowed() &&
        !authorizer.group('').resource('pods').subresource('status').check('custom-agent-never-granted').allowed()
  variables:
    - name: condition # it begins with the prefix in main.go
      expression: "'cnikit.io/Addresses'"
    - name: nodes # the token of a pod names its node
      expression: request.userInfo.?extra[?'authentication.kubernetes.io/node-name'].orValue([])
    - name: after
      expression: dyn(object)
    - name: before
      expression: dyn(oldObject)
  validations:
    - expression: oldObject.spec.?nodeName.orValue('') in variables.nodes
      reason: Forbidden
      message: an agent may change only the Pods of the node that its token names
    - expression: >-
        variables.after.metadata.all(k, k == 'managedFields' ||
        k in variables.before.metadata && variables.after.metadata[k] == variables.before.metadata[k]) &&
        variables.before.metadata.all(k, k == 'managedFields' || k in variables.after.metadata) &&
        variables.after.status.all(k, k == 'conditions' ||
        k in variables.before.status && variables.after.status[k] == variables.before.status[k]) &&
        variables.before.status.all(k, k == 'conditions' || k in variables.after.status) &&
        object.status.?conditions.orValue([]).filter(c, c.type != variables.condition) ==
        oldObject.status.?conditions.orValue([]).filter(c, c.type != variables.condition)
      reason: Forbidden
      message: an agent may change only the condition with the pod's IPs
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: custom-agent}
spec: {policyName: custom-agent, validationActions: [Deny]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: custom-agent}
rules: # "custom-agent help run" names the flags that need more
  - {apiGroups: [""], resources: [nodes], verbs: [get, list, watch]}
  - {apiGroups: [""], resources: [pods, namespaces], verbs: [list, watch]}
  - {apiGroups: [""], resources: [pods/status], verbs: [patch, custom-agent-confined]} # see the admission policy
  - {apiGroups: [networking.k8s.io], resources: [networkpolicies], verbs: [list, watch]}
  - {apiGroups: [policy.networking.k8s.io], resources: [clusternetworkpolicies], verbs: [list, watch]}
  - {apiGroups: [apiextensions.k8s.io], resources: [customresourcedefinitions], verbs: [list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: custom-agent}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: custom-agent}
subjects:
  - {kind: ServiceAccount, name: custom-agent, namespace: kube-system}
---
# Service accounts in kube-system share a priority level with the scheduler and the controllers. After an outage, the
# lists of all agents would delay their writes.
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: FlowSchema
metadata: {name: custom-agent}
spec:
  matchingPrecedence: 850 # before kube-system-service-accounts
  priorityLevelConfiguration: {name: workload-low}
  distinguisherMethod: {type: ByUser}
  rules:
    - subjects:
        - kind: ServiceAccount
          serviceAccount: {name: custom-agent, namespace: kube-system}
      resourceRules:
        - {verbs: [list, watch], apiGroups: ["*"], resources: ["*"], namespaces: ["*"], clusterScope: true}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: custom-agent
  namespace: kube-system
  labels: {app.kubernetes.io/name: custom-agent}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: custom-agent}
  minReadySeconds: 5 # a version that fails soon after its start stops the rollout
  updateStrategy:
    rollingUpdate: {maxUnavailable: 10%} # running pods keep their network without the agent
  template:
    metadata:
      labels: {app.kubernetes.io/name: custom-agent}
    spec:
      serviceAccountName: custom-agent
      priorityClassName: system-node-critical
      hostNetwork: true
      nodeSelector: {kubernetes.io/os: linux}
      tolerations:
        - operator: Exists
      initContainers: null # so that applying this file undoes uninstall.yaml
      containers:
        - name: agent
          image: localhost/custom-agent:dev
          terminationMessagePolicy: FallbackToLogsOnError
          command: [/bin/custom-agent]
          args: [run, "-http=127.0.0.1:9700"]
          env: # without kube-proxy, also set KUBERNETES_SERVICE_HOST and KUBERNETES_SERVICE_PORT
            - name: NODE_NAME
              valueFrom: {fieldRef: {apiVersion: v1, fieldPath: spec.nodeName}}
            - name: CNIKIT_PROC_SYS # a container's own /proc/sys is read-only
              value: /host/proc/sys
          resources:
            requests: {cpu: 20m, memory: 32Mi}
          readinessProbe: # stops a rollout at the first node that cannot start pods
            httpGet: {host: 127.0.0.1, port: 9700, path: /readyz/strict}
            periodSeconds: 2
            timeoutSeconds: 5
          livenessProbe: # fails only if the agent hangs
            httpGet: {host: 127.0.0.1, port: 9700, path: /healthz}
            periodSeconds: 30
            timeoutSeconds: 10
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            seccompProfile: {type: RuntimeDefault}
            seLinuxOptions: {type: spc_t} # other types may not write to the node's directories
            # To load eBPF programs, run CHECK or change the MTU of running pods, add SYS_ADMIN.
            # eBPF programs also need the node's /sys/fs/bpf as a volume.
            capabilities:
              drop: [ALL]
              add:
                - NET_ADMIN # for interfaces, routes, nftables and sysctls
                - NET_RAW # to read iptables
                - DAC_OVERRIDE # /opt/cni/bin may belong to the user that unpacked it
          volumeMounts:
            - {name: plugins, mountPath: /opt/cni/bin}
            - {name: conflists, mountPath: /etc/cni/net.d}
            - {name: leases, mountPath: /var/lib/cni/networks}
            - {name: status, mountPath: /run/routed}
            - {name: locks, mountPath: /run/cnikit}
            - {name: sysctls, mountPath: /host/proc/sys/net}
            - {name: namespaces, mountPath: /var/run/netns, readOnly: true} # of running pods; see the capabilities
      volumes:
        - {name: plugins, hostPath: {path: /opt/cni/bin, type: DirectoryOrCreate}}
        - {name: conflists, hostPath: {path: /etc/cni/net.d, type: DirectoryOrCreate}}
        - {name: leases, hostPath: {path: /var/lib/cni/networks, type: DirectoryOrCreate}}
        - {name: status, hostPath: {path: /run/routed, type: DirectoryOrCreate}}
        - {name: locks, hostPath: {path: /run/cnikit, type: DirectoryOrCreate}}
        - {name: sysctls, hostPath: {path: /proc/sys/net, type: Directory}}
        - {name: namespaces, hostPath: {path: /run/netns, type: DirectoryOrCreate}}
