{{- if and .Values.conflistTemplate (not .Values.uninstall) }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: cnikit
  namespace: {{ include "cnikit.text" .Release.Namespace }}
  {{- include "cnikit.labels" . | nindent 2 }}
data:
  conflist.template: {{ toJson .Values.conflistTemplate }}
{{- end }}
