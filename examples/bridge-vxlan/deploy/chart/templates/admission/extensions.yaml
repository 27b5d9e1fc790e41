{{- if and .Values.extensions .Values.admissionPolicies (not .Values.uninstall) }}
{{ include "cnikit.policy" (list "cnikit-extension-host" "cnikit.io" "UPDATE" "datapathextensions/status") }}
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
{{- end }}
