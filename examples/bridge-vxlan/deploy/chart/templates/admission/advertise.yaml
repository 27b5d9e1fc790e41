{{- if and (include "cnikit.advertises" .) .Values.admissionPolicies (not .Values.uninstall) }}
{{ include "cnikit.nodePolicy" "cnikit-advertise" }}
{{- end }}
