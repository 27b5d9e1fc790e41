# Generated from the chart by "make manifests".
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: cnikit-extension-host
  labels:
    app.kubernetes.io/name: cnikit
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: ["cnikit.io"]
        apiVersions: ["*"]
        operations: [UPDATE]
        resources: [datapathextensions/status]
  matchConditions:
    # kustomize moves and renames the ServiceAccount, but does not change this text. So the policy also knows an agent
    # by a verb that its ClusterRole grants along with the write. The last check exempts accounts that have every verb.
    - name: agent
      expression: >-
        request.userInfo.username.matches('^system:serviceaccount:[^:]+:cnikit$') ||
        request.userInfo.username.startsWith('system:serviceaccount:') &&
        authorizer.group('cnikit.io').resource('datapathextensions').subresource('status').check('cnikit-confined').allowed() &&
        !authorizer.group('cnikit.io').resource('datapathextensions').subresource('status').check('cnikit-never-granted').allowed()
  variables:
    - name: nodes # the token of a pod names its node
      expression: request.userInfo.?extra[?'authentication.kubernetes.io/node-name'].orValue([])
    - name: after
      expression: dyn(object).?status.?nodes.orValue({})
    - name: before
      expression: dyn(oldObject).?status.?nodes.orValue({})
  validations:
    - expression: >-
        variables.after.all(k, k in variables.nodes ||
        k in variables.before && variables.after[k] == variables.before[k]) &&
        variables.before.all(k, k in variables.nodes || k in variables.after)
      reason: Forbidden
      message: an agent may report only for the node that its token names
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: cnikit-extension-host
  labels:
    app.kubernetes.io/name: cnikit
spec:
  policyName: cnikit-extension-host
  validationActions: [Deny]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: cnikit-extension-host
  labels:
    app.kubernetes.io/name: cnikit
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: cnikit-extension-host
subjects:
  - kind: ServiceAccount
    name: cnikit
    namespace: kube-system
