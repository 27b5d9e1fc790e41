{{- if and .Values.extensions (not .Values.uninstall) }}
{{ include "cnikit.binding" (list . "cnikit-extension-host") }}
{{- end }}
