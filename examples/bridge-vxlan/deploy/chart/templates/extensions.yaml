{{- /* Helm would neither upgrade nor remove a CustomResourceDefinition in the directory crds. */}}
{{- if and .Values.extensions (not .Values.uninstall) }}
{{- $labelled := printf "\nmetadata:%s\n" (include "cnikit.labels" . | nindent 2) }}
{{- $confined := "verbs: [patch, cnikit-confined]" }}
{{ .Files.Get "files/extensions.yaml" | replace "\nmetadata:\n" $labelled | replace "verbs: [patch]" $confined }}
{{- end }}
