# Generated from the chart by "make manifests".
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: cnikit-policy-publish
  labels:
    app.kubernetes.io/name: cnikit
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: ["*"]
        operations: [UPDATE]
        resources: [pods/status]
  matchConditions:
    - name: agent # in any namespace, because kustomize moves the ServiceAccount but does not change this text
      expression: request.userInfo.username.matches('^system:serviceaccount:[^:]+:cnikit$')
  variables:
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
        variables.after.metadata.all(k, k in ["managedFields"] ||
        k in variables.before.metadata && variables.after.metadata[k] == variables.before.metadata[k]) &&
        variables.before.metadata.all(k, k in ["managedFields"] || k in variables.after.metadata) &&
        variables.after.status.all(k, k in ["conditions"] ||
        k in variables.before.status && variables.after.status[k] == variables.before.status[k]) &&
        variables.before.status.all(k, k in ["conditions"] || k in variables.after.status) &&
        object.status.?conditions.orValue([]).filter(c, c.type != 'cnikit.io/Addresses') ==
        oldObject.status.?conditions.orValue([]).filter(c, c.type != 'cnikit.io/Addresses')
      reason: Forbidden
      message: an agent may change only the condition cnikit.io/Addresses
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: cnikit-policy-publish
  labels:
    app.kubernetes.io/name: cnikit
spec:
  policyName: cnikit-policy-publish
  validationActions: [Deny]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: cnikit-policy-publish
  labels:
    app.kubernetes.io/name: cnikit
rules:
  - apiGroups: [""]
    resources: [pods/status]
    verbs: [patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: cnikit-policy-publish
  labels:
    app.kubernetes.io/name: cnikit
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: cnikit-policy-publish
subjects:
  - kind: ServiceAccount
    name: cnikit
    namespace: kube-system
