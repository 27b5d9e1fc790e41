{{/*
Merges a value over its default. The argument is a list of the default's template, the root and the value. These
defaults are not in values.yaml, because they depend on other values or must survive "helm upgrade --reuse-values".
*/}}
{{- define "cnikit.merge" -}}
{{- $default := include (first .) (index . 1) }}
{{- with last . }}
{{- mergeOverwrite (fromYaml $default) . | toYaml }}
{{- else }}
{{- $default }}
{{- end }}
{{- end }}

{{- define "cnikit.updateStrategy" -}}
type: RollingUpdate
rollingUpdate:
  maxUnavailable: {{ .Values.maxUnavailable }} # traffic continues without the agent; only changes wait
{{- end }}

{{- define "cnikit.initResources" -}}
requests:
  cpu: 20m
  memory: 32Mi
{{- end }}

{{- define "cnikit.securityContext" -}}
privileged: false
readOnlyRootFilesystem: true
capabilities:
  drop: [ALL]
  add:
    - NET_ADMIN # for interfaces, routes, nftables and sysctls
    - NET_RAW # to announce a repaired bridge, to read iptables, and for -probe-interval
    - DAC_OVERRIDE # /opt/cni/bin may belong to the user that unpacked it
    {{- if .Values.extensions }}
    - CHOWN # for extensions of other users
    {{- end }}
    {{- /* One entry for each reason, as the kustomize components add them. */}}
    {{- range include "cnikit.sysAdminReasons" . | fromYamlArray }}
    - SYS_ADMIN # {{ . }}
    {{- else }}
    {{- if include "cnikit.keepsSysAdmin" . }}
    - SYS_ADMIN # until the image changes
    {{- end }}
    {{- end }}
seLinuxOptions:
  type: spc_t
{{- end }}
