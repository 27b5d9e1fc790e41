{{- /*
With uninstall=true, a release runs this Job after "helm uninstall". A plain uninstall must not: some controllers use it
to retry a failed upgrade. lookup is empty in "helm template", whose output goes to kubectl and so has no hooks.
*/}}
{{- $released := lookup "v1" "Namespace" "" "kube-system" }}
{{- define "cnikit.cleanup" -}}
name: cnikit-cleanup
labels:
  app.kubernetes.io/name: cnikit-cleanup
{{- if . }}
annotations:
  helm.sh/hook: post-delete
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}
{{- end }}
{{- if .Values.uninstall }}
{{- if include "cnikit.confines" . }}
# The Job's node can read its token, so this policy lets the token do nothing but remove our own values.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  {{- include "cnikit.cleanup" $released | nindent 2 }}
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
    {{- include "cnikit.versions" . | nindent 4 }}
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
        {{- include "cnikit.ownAnnotation" . | nindent 8 }}) &&
        (variables.conditions == variables.oldConditions || variables.conditions ==
        variables.oldConditions.filter(c, !(c.type in ['NetworkUnavailable', 'cnikit.io/Addresses']))) &&
        {{- include "cnikit.unchanged" (list "metadata" "managedFields" "annotations") | nindent 8 }} &&
        {{- include "cnikit.unchanged" (list "status" "conditions") | nindent 8 }}
      reason: Forbidden
      message: the cleanup may only remove the network's annotations and conditions
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  {{- include "cnikit.cleanup" $released | nindent 2 }}
spec:
  policyName: cnikit-cleanup
  validationActions: [Deny]
---
{{- end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  namespace: {{ include "cnikit.text" .Release.Namespace }}
  {{- include "cnikit.cleanup" $released | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  {{- include "cnikit.cleanup" $released | nindent 2 }}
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
  {{- include "cnikit.cleanup" $released | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: cnikit-cleanup
subjects:
  - kind: ServiceAccount
    name: cnikit-cleanup
    namespace: {{ include "cnikit.text" .Release.Namespace }}
---
# Removes the annotations and conditions of the network from Nodes and Pods.
apiVersion: batch/v1
kind: Job
metadata:
  namespace: {{ include "cnikit.text" .Release.Namespace }}
  {{- include "cnikit.cleanup" $released | nindent 2 }}
    {{- if $released }}
    helm.sh/hook-weight: "1" # after its RBAC objects
    {{- end }}
spec:
  template:
    metadata:
      labels:
        app.kubernetes.io/name: cnikit-cleanup
    spec:
      serviceAccountName: cnikit-cleanup
      restartPolicy: Never
      {{- include "cnikit.pod" (dict "Values" (omit .Values "tolerations")) | nindent 6 }}
      tolerations: # the nodes are cordoned and not ready, but the pod must leave a lost node
        - {operator: Exists, effect: NoSchedule}
        - {operator: Exists, effect: NoExecute, key: node.kubernetes.io/not-ready}
        - {operator: Exists, effect: NoExecute, key: node.kubernetes.io/unreachable, tolerationSeconds: 10}
      containers:
        - name: cleanup
          {{- include "cnikit.image" . | nindent 10 }}
          command: [/bin/cnikit-agent, cleanup]
          args:
            - -namespace=$(POD_NAMESPACE)
          env:
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            {{- include "cnikit.apiServer" . | nindent 12 }}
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
{{- end }}
