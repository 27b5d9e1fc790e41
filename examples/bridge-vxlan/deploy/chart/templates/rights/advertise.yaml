{{- if and .Values.advertise (not .Values.uninstall) }}
{{ include "cnikit.right" (list . "cnikit-advertise" "patch" "nodes/status") }}
{{- end }}
