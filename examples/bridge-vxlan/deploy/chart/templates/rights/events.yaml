{{- if and .Values.events (not .Values.uninstall) }}
# Node Events are in the default namespace, but kustomize would move a Role into the namespace of a
# kustomization. The admission policy confines this permission instead.
{{ include "cnikit.right" (list . "cnikit-events" "create" "events") }}
{{- end }}
