{{- if and .Values.events (not .Values.uninstall) }}
# The Events of Nodes are in the namespace default, but kustomize would move a Role into the namespace of a
# kustomization. The admission policy confines this right instead.
{{ include "cnikit.right" (list . "cnikit-events" "create" "events") }}
{{- end }}
