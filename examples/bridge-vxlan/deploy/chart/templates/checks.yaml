{{- /* The rules between values. values.schema.json checks each value alone. */}}
{{- if and .Values.podMonitor.enabled (not .Values.monitoring) }}
{{- fail "podMonitor.enabled: true needs agents that serve their metrics; also set monitoring=true" }}
{{- end }}
{{- if and .Values.policyPublish (not .Values.networkPolicy) }}
{{- fail "policyPublish: true needs agents that enforce policies; also set networkPolicy=true" }}
{{- end }}

{{- /* These flags also need a right, a volume, a probe or the container install. */}}
{{- $values := dict
  "advertise" "advertise" "events" "events" "node-condition" "nodeCondition" "network-policy" "networkPolicy"
  "network-policy-publish" "policyPublish" "plugin" "plugin" "bandwidth" "bandwidth" "http" "httpPort or monitoring"
  "bin-dir" "directories.plugins" "conf-dir" "directories.conflists" "conflist-template" "conflistTemplate"
  "flannel" "flannel" }}
{{- range $arg := .Values.extraArgs }}
{{- with get $values (splitList "=" $arg | first | trimAll "-") }}
{{- fail (printf "extraArgs: %q needs more than the flag; remove it, and set the value %s" $arg .) }}
{{- end }}
{{- end }}
