{{- if and .Values.advertise .Values.admissionPolicies (not .Values.uninstall) }}
{{ include "cnikit.nodePolicy" "cnikit-advertise" }}
{{- end }}
