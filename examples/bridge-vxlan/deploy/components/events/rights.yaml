# Generated from the chart by "make manifests".
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: cnikit-events
  labels:
    app.kubernetes.io/name: cnikit
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: ["*"]
        operations: [CREATE]
        resources: [events]
  matchConditions:
    # kustomize moves and renames the ServiceAccount, but does not change this text. So the policy also knows an agent
    # by a verb that its ClusterRole grants along with the write. The last check exempts accounts that have every verb.
    - name: agent
      expression: >-
        request.userInfo.username.matches('^system:serviceaccount:[^:]+:cnikit$') ||
        request.userInfo.username.startsWith('system:serviceaccount:') &&
        authorizer.group('').resource('events').check('cnikit-confined').allowed() &&
        !authorizer.group('').resource('events').check('cnikit-never-granted').allowed()
  variables:
    - name: nodes # the token of a pod names its node
      expression: request.userInfo.?extra[?'authentication.kubernetes.io/node-name'].orValue([])
  validations:
    - expression: >-
        request.namespace == 'default' &&
        object.involvedObject.?kind.orValue('') == 'Node' && object.involvedObject.?name.orValue('') in variables.nodes
      reason: Forbidden
      message: an agent may record only Events of the Node that its token names, in the namespace default
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: cnikit-events
  labels:
    app.kubernetes.io/name: cnikit
spec:
  policyName: cnikit-events
  validationActions: [Deny]
---
# Node Events are in the default namespace, but kustomize would move a Role into the namespace of a
# kustomization. The admission policy confines this permission instead.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: cnikit-events
  labels:
    app.kubernetes.io/name: cnikit
rules:
  - apiGroups: [""]
    resources: [events]
    verbs: [create, cnikit-confined] # the admission policy applies to accounts that have the second verb
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: cnikit-events
  labels:
    app.kubernetes.io/name: cnikit
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: cnikit-events
subjects:
  - kind: ServiceAccount
    name: cnikit
    namespace: kube-system
