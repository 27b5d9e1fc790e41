# Runs the agent on every Linux node, beside any pod network. Install Multus first, because the agent is not ready
# without its CustomResourceDefinition. The nodes must reach each other at UDP port 4799.
#
# The admission policy needs Kubernetes 1.30. On an older cluster, remove it and its binding, and review each edit.
apiVersion: v1
kind: ServiceAccount
metadata: {name: tenant-networks, namespace: kube-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: tenant-networks}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get, list, watch]}
  - {apiGroups: [k8s.cni.cncf.io], resources: [network-attachment-definitions], verbs: [list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: tenant-networks}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: tenant-networks}
subjects:
  - {kind: ServiceAccount, name: tenant-networks, namespace: kube-system}
---
# The older of two definitions keeps their VNI. An edit of an old definition could thus take any younger one's VNI, and
# cut that network off.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: tenant-networks}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {apiGroups: [k8s.cni.cncf.io], apiVersions: ["*"], operations: [UPDATE], resources: [network-attachment-definitions]}
  variables:
    - name: before
      expression: "has(oldObject.spec) && has(oldObject.spec.config) ? oldObject.spec.config : ''"
    - name: after
      expression: "has(object.spec) && has(object.spec.config) ? object.spec.config : ''"
  validations:
    - expression: variables.after == variables.before || !variables.after.contains('"tenant-networks"')
      message: >-
        spec.config: cannot change for the plugin tenant-networks; delete the definition and create it again, and its
        running pods return to the network, unless the agent's status shows another definition that waits for its VNI
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: tenant-networks}
spec: {policyName: tenant-networks, validationActions: [Deny]}
---
# Service accounts in kube-system share a priority level with the scheduler and the controllers. After an outage, the
# lists of all agents would delay their writes.
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: FlowSchema
metadata: {name: tenant-networks}
spec:
  matchingPrecedence: 850 # before kube-system-service-accounts
  priorityLevelConfiguration: {name: workload-low}
  distinguisherMethod: {type: ByUser}
  rules:
    - subjects:
        - kind: ServiceAccount
          serviceAccount: {name: tenant-networks, namespace: kube-system}
      resourceRules:
        - {verbs: [list, watch], apiGroups: ["*"], resources: ["*"], namespaces: ["*"], clusterScope: true}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: tenant-networks
  namespace: kube-system
  labels: {app.kubernetes.io/name: tenant-networks}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: tenant-networks}
  minReadySeconds: 5 # A version that fails soon after its start stops the rollout.
  updateStrategy:
    rollingUpdate: {maxUnavailable: 10%} # Running pods keep their networks without the agent.
  template:
    metadata:
      labels: {app.kubernetes.io/name: tenant-networks}
    spec:
      serviceAccountName: tenant-networks
      priorityClassName: system-node-critical
      hostNetwork: true
      nodeSelector: {kubernetes.io/os: linux}
      tolerations: # The pods of a node without the agent could send frames into any segment.
        - operator: Exists
      initContainers: null # Applying this file then undoes uninstall.yaml.
      containers:
        - name: agent
          image: localhost/tenant-networks:dev
          terminationMessagePolicy: FallbackToLogsOnError
          command: [/bin/tenant-networks]
          args: [run, "-http=127.0.0.1:9656"]
          env: # Without kube-proxy, also set KUBERNETES_SERVICE_HOST and KUBERNETES_SERVICE_PORT.
            - name: NODE_NAME
              valueFrom: {fieldRef: {apiVersion: v1, fieldPath: spec.nodeName}}
          resources:
            requests: {cpu: 20m, memory: 32Mi}
          readinessProbe: # It stops a rollout at the first node that cannot attach pods.
            httpGet: {host: 127.0.0.1, port: 9656, path: /readyz/strict}
            periodSeconds: 2
            timeoutSeconds: 5
          livenessProbe: # It fails only if the agent hangs.
            httpGet: {host: 127.0.0.1, port: 9656, path: /healthz}
            periodSeconds: 30
            timeoutSeconds: 10
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            seccompProfile: {type: RuntimeDefault}
            seLinuxOptions: {type: spc_t} # Other types may not write to the node's directories.
            capabilities:
              drop: [ALL]
              add:
                - NET_ADMIN # for interfaces and nftables
                - NET_RAW # to read iptables, and for the pings of "check"
                - DAC_OVERRIDE # /opt/cni/bin may belong to the user that unpacked it.
          volumeMounts:
            - {name: plugins, mountPath: /opt/cni/bin}
            - {name: data, mountPath: /var/lib/cni/networks} # It has the plugin's socket and the stored nodes.
            - {name: status, mountPath: /run/tenant-networks}
            - {name: locks, mountPath: /run/cnikit}
      volumes:
        - {name: plugins, hostPath: {path: /opt/cni/bin, type: DirectoryOrCreate}}
        - {name: data, hostPath: {path: /var/lib/cni/networks, type: DirectoryOrCreate}}
        - {name: status, hostPath: {path: /run/tenant-networks, type: DirectoryOrCreate}}
        - {name: locks, hostPath: {path: /run/cnikit, type: DirectoryOrCreate}}
