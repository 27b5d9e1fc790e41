{{- if and (include "cnikit.publishes" .) (not .Values.uninstall) }}
{{ include "cnikit.right" (list . "cnikit-policy-publish" "patch" "pods/status") }}
{{- end }}
