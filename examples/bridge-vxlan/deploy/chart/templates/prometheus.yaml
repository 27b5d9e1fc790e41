{{- if and .Values.podMonitor.enabled (not .Values.uninstall) }}
# The job gets the name NAMESPACE/cnikit, which the alerts expect.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: cnikit
  namespace: {{ include "cnikit.text" .Release.Namespace }}
  {{- include "cnikit.labels" . | nindent 2 }}
    {{- with .Values.podMonitor.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: cnikit
  podMetricsEndpoints:
    - port: metrics
      {{- with .Values.podMonitor.interval }}
      interval: {{ . }}
      {{- end }}
{{- end }}
{{- if and .Values.prometheusRule.enabled (not .Values.uninstall) }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: cnikit
  namespace: {{ include "cnikit.text" .Release.Namespace }}
  {{- include "cnikit.labels" . | nindent 2 }}
    {{- with .Values.prometheusRule.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  {{- .Files.Get "files/rules.yaml" | nindent 2 }}
{{- end }}
