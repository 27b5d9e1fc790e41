{{- if and .Values.nodeCondition (not .Values.uninstall) }}
{{ include "cnikit.right" (list . "cnikit-node-condition" "patch" "nodes/status") }}
{{- end }}
