{{- if and .Values.events .Values.admissionPolicies (not .Values.uninstall) }}
{{ include "cnikit.policy" (list "cnikit-events" "" "CREATE" "events") }}
  validations:
    - expression: >-
        request.namespace == 'default' &&
        object.involvedObject.?kind.orValue('') == 'Node' && object.involvedObject.?name.orValue('') in variables.nodes
      reason: Forbidden
      message: an agent may record only Events of the Node that its token names, in the namespace default
{{- end }}
