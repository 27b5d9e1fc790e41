# Generated from the chart by "make manifests".
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: cnikit-advertise
  labels:
    app.kubernetes.io/name: cnikit
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: ["*"]
        operations: [UPDATE]
        resources: [nodes/status]
  matchConditions:
    # kustomize moves and renames the ServiceAccount, but does not change this text. So the policy also knows an agent
    # by a verb that its ClusterRole grants along with the write. The last check exempts accounts that have every verb.
    - name: agent
      expression: >-
        request.userInfo.username.matches('^system:serviceaccount:[^:]+:cnikit$') ||
        request.userInfo.username.startsWith('system:serviceaccount:') &&
        authorizer.group('').resource('nodes').subresource('status').check('cnikit-confined').allowed() &&
        !authorizer.group('').resource('nodes').subresource('status').check('cnikit-never-granted').allowed()
  variables:
    - name: nodes # the token of a pod names its node
      expression: request.userInfo.?extra[?'authentication.kubernetes.io/node-name'].orValue([])
    - name: after
      expression: dyn(object)
    - name: before
      expression: dyn(oldObject)
    - name: annotations
      expression: object.metadata.?annotations.orValue({})
    - name: oldAnnotations
      expression: oldObject.metadata.?annotations.orValue({})
    - name: changedAnnotations
      expression: >-
        variables.annotations.filter(k, variables.annotations[?k] != variables.oldAnnotations[?k]) +
        variables.oldAnnotations.filter(k, !(k in variables.annotations))
  validations:
    - expression: oldObject.metadata.name in variables.nodes
      reason: Forbidden
      message: an agent may change only the Node that its token names
    - expression: >-
        variables.changedAnnotations.all(k,
        k in ['cnikit.io/tunnel', 'cnikit.io/underlay-address', 'cnikit.io/public-address'] ||
        k.startsWith('data.cnikit.io/')) &&
        variables.after.metadata.all(k, k in ["managedFields","annotations"] ||
        k in variables.before.metadata && variables.after.metadata[k] == variables.before.metadata[k]) &&
        variables.before.metadata.all(k, k in ["managedFields","annotations"] || k in variables.after.metadata) &&
        variables.after.status.all(k, k in ["conditions"] ||
        k in variables.before.status && variables.after.status[k] == variables.before.status[k]) &&
        variables.before.status.all(k, k in ["conditions"] || k in variables.after.status) &&
        object.status.?conditions.orValue([]).filter(c, c.type != 'NetworkUnavailable') ==
        oldObject.status.?conditions.orValue([]).filter(c, c.type != 'NetworkUnavailable')
      reason: Forbidden
      message: an agent may change only its annotations and the condition NetworkUnavailable
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: cnikit-advertise
  labels:
    app.kubernetes.io/name: cnikit
spec:
  policyName: cnikit-advertise
  validationActions: [Deny]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: cnikit-advertise
  labels:
    app.kubernetes.io/name: cnikit
rules:
  - apiGroups: [""]
    resources: [nodes/status]
    verbs: [patch, cnikit-confined] # the admission policy applies to accounts that have the second verb
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: cnikit-advertise
  labels:
    app.kubernetes.io/name: cnikit
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: cnikit-advertise
subjects:
  - kind: ServiceAccount
    name: cnikit
    namespace: kube-system
