{{- if and .Values.nodeCondition .Values.admissionPolicies (not .Values.uninstall) }}
{{ include "cnikit.nodePolicy" "cnikit-node-condition" }}
{{- end }}
