{{- if and (include "cnikit.advertises" .) (not .Values.uninstall) }}
{{ include "cnikit.right" (list . "cnikit-advertise" "patch" "nodes/status") }}
{{- end }}
