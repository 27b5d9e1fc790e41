{{- /* Helm would neither upgrade nor remove a CustomResourceDefinition in the directory crds. */}}
{{- if and .Values.extensions (not .Values.uninstall) }}
{{- $labelled := printf "\nmetadata:%s\n" (include "cnikit.labels" . | nindent 2) }}
{{ .Files.Get "files/extensions.yaml" | replace "\nmetadata:\n" $labelled }}
{{- end }}
