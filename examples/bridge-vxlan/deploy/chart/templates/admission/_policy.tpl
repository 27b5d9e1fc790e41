{{/*
A policy's binding, and the policy up to its variables. The argument is a list of a name, an API group, an operation
and a resource.
*/}}
{{- define "cnikit.policy" -}}
{{- $resource := printf "group('%s').resource('%s')" (index . 1) (index . 3 | replace "/" "').subresource('") -}}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ first . }}
  {{- include "cnikit.labels" . | nindent 2 }}
spec:
  policyName: {{ first . }}
  validationActions: [Deny]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ first . }}
  {{- include "cnikit.labels" . | nindent 2 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [{{ index . 1 | quote }}]
        apiVersions: ["*"]
        operations: [{{ index . 2 }}]
        resources: [{{ index . 3 }}]
  matchConditions:
    # kustomize moves and renames the ServiceAccount, but does not change this text. So the policy also knows an agent
    # by a verb that its ClusterRole grants along with the write. The last check exempts accounts that have every verb.
    - name: agent
      expression: >-
        request.userInfo.username.matches('^system:serviceaccount:[^:]+:cnikit$') ||
        request.userInfo.username.startsWith('system:serviceaccount:') &&
        authorizer.{{ $resource }}.check('cnikit-confined').allowed() &&
        !authorizer.{{ $resource }}.check('cnikit-never-granted').allowed()
  variables:
    - name: nodes # the token of a pod names its node
      expression: request.userInfo.?extra[?'authentication.kubernetes.io/node-name'].orValue([])
{{- end }}

{{/* The variables for cnikit.unchanged. */}}
{{- define "cnikit.versions" -}}
- name: after
  expression: dyn(object)
- name: before
  expression: dyn(oldObject)
{{- end }}

{{/* CEL: a part of the object is unchanged, except some keys. The argument is a list of the part and these keys. */}}
{{- define "cnikit.unchanged" -}}
{{- $after := print "variables.after." (first .) }}
{{- $before := print "variables.before." (first .) }}
{{- $free := rest . | toJson -}}
{{ $after }}.all(k, k in {{ $free }} ||
k in {{ $before }} && {{ $after }}[k] == {{ $before }}[k]) &&
{{ $before }}.all(k, k in {{ $free }} || k in {{ $after }})
{{- end }}

{{/* CEL: the conditions are unchanged, except the type in the argument. */}}
{{- define "cnikit.otherConditions" -}}
object.status.?conditions.orValue([]).filter(c, c.type != '{{ . }}') ==
oldObject.status.?conditions.orValue([]).filter(c, c.type != '{{ . }}')
{{- end }}

{{/* CEL: the key k is one of our annotations of a Node. */}}
{{- define "cnikit.ownAnnotation" -}}
k in ['cnikit.io/tunnel', 'cnikit.io/underlay-address', 'cnikit.io/public-address'] ||
k.startsWith('data.cnikit.io/')
{{- end }}

{{/*
The policy for nodes/status; the argument is its name. A request must pass all policies, so the policies of advertise
and nodeCondition each allow the writes of both.
*/}}
{{- define "cnikit.nodePolicy" -}}
{{ include "cnikit.policy" (list . "" "UPDATE" "nodes/status") }}
    {{- include "cnikit.versions" . | nindent 4 }}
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
        {{- include "cnikit.ownAnnotation" . | nindent 8 }}) &&
        {{- include "cnikit.unchanged" (list "metadata" "managedFields" "annotations") | nindent 8 }} &&
        {{- include "cnikit.unchanged" (list "status" "conditions") | nindent 8 }} &&
        {{- include "cnikit.otherConditions" "NetworkUnavailable" | nindent 8 }}
      reason: Forbidden
      message: an agent may change only its annotations and the condition NetworkUnavailable
{{- end }}
