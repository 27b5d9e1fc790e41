{{- if and (include "cnikit.publishes" .) .Values.admissionPolicies (not .Values.uninstall) }}
{{ include "cnikit.policy" (list "cnikit-policy-publish" "" "UPDATE" "pods/status") }}
    {{- include "cnikit.versions" . | nindent 4 }}
  validations:
    - expression: oldObject.spec.?nodeName.orValue('') in variables.nodes
      reason: Forbidden
      message: an agent may change only the Pods of the node that its token names
    - expression: >-
        {{- include "cnikit.unchanged" (list "metadata" "managedFields") | nindent 8 }} &&
        {{- include "cnikit.unchanged" (list "status" "conditions") | nindent 8 }} &&
        {{- include "cnikit.otherConditions" "cnikit.io/Addresses" | nindent 8 }}
      reason: Forbidden
      message: an agent may change only the condition cnikit.io/Addresses
{{- end }}
