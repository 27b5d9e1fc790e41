{{- /* The rules between values. values.schema.json checks each value alone. */}}
{{- if and .Values.podMonitor.enabled (not .Values.monitoring) }}
{{- fail "podMonitor.enabled: true needs agents that serve their metrics; also set monitoring=true" }}
{{- end }}
{{- if and (include "cnikit.publishes" .) (not .Values.networkPolicy) }}
{{- fail "policyPublish: true needs agents that enforce policies; also set networkPolicy=true" }}
{{- end }}
{{- range list "policyLog" "policyAudit" "policyAuditNamespaces" }}
{{- if and (get $.Values .) (not $.Values.networkPolicy) }}
{{- fail (printf "%s: needs agents that read policies; also set networkPolicy=true" .) }}
{{- end }}
{{- end }}
{{- if eq .Values.backend (.Values.alsoReceive | default "") }}
{{- fail (printf "alsoReceive: %s is already the backend; name the other one, or leave it empty" .Values.backend) }}
{{- end }}
{{- $rangesFix := "set it to the controller manager's --cluster-cidr, such as 10.244.0.0/16" }}
{{- /* The schema lets this pass, because its message would only show a pattern. */}}
{{- if has "" (.Values.podRanges | default list) }}
{{- fail (printf "podRanges: has an empty range, perhaps because $POD_RANGES is unset; %s" $rangesFix) }}
{{- end }}
{{- $direct := .Values.directRoutes | default "never" }}
{{- if ne $direct "never" }}
{{- if eq .Values.backend "wireguard" }}
{{- fail (printf "directRoutes: %s would bypass the encryption of backend=wireguard; set directRoutes=never" $direct) }}
{{- end }}
{{- range .Values.extraArgs }}
{{- if eq (splitList "=" . | first | trimAll "-") "direct" }}
{{- fail (printf "extraArgs: %q would override directRoutes=%s; remove it" . $direct) }}
{{- end }}
{{- end }}
{{- end }}
{{- range $arg := .Values.extraArgs }}
{{- $name := splitList "=" $arg | first | trimAll "-" }}
{{- with get (pick $.Values "mtu" "port" "vni") $name }}
{{- $fix := printf "remove the flag from extraArgs, or set %s=0" $name }}
{{- fail (printf "extraArgs: %q would override the Helm value %s=%d; %s" $arg $name (int .) $fix) }}
{{- end }}
{{- end }}

{{- /* During a rollout, the old and the new agents must each receive the packets of the others. */}}
{{- if and .Release.IsUpgrade (not .Values.interruptTraffic) (not .Values.uninstall) }}
{{- with lookup "apps/v1" "DaemonSet" .Release.Namespace "cnikit" }}
{{- $args := (first .spec.template.spec.containers).args | default list }}
{{- $old := has "-backend=wireguard" $args | ternary "wireguard" "vxlan" }}
{{- $new := $.Values.backend }}
{{- if and (ne $old $new) (not (and (has (print "-also-receive=" $new) $args) $.Values.alsoReceive)) }}
{{- $steps := printf "alsoReceive=%s, then backend=%s,alsoReceive=%s, then alsoReceive=" $new $new $old }}
{{- $page := "https://github.com/cnikit/cnikit/blob/main/docs/run/encrypt-traffic.md#a-running-cluster" }}
{{- $way := printf "switch in three rollouts (%s), or set interruptTraffic=true; see %s" $steps $page }}
{{- fail (printf "backend: nodes with %s would not reach the nodes that still have %s; %s" $new $old $way) }}
{{- end }}
{{- end }}
{{- end }}

{{- /* A skipped step is reported first, because that step is the one that sets podRanges. */}}
{{- $rangesInArgs := regexMatch "(^| )--?wireguard-pod-ranges=[^ ]" (join " " .Values.extraArgs) }}
{{- if and (eq .Values.backend "wireguard") (not (or .Values.podRanges $rangesInArgs .Values.uninstall)) }}
{{- $leak := "backend=wireguard would send packets for the pods of an unknown or deleted Node unencrypted" }}
{{- fail (printf "podRanges: is empty, so %s; %s" $leak $rangesFix) }}
{{- end }}

{{- /* These flags also need an RBAC permission, a volume, a probe or the container install. */}}
{{- $values := dict
  "advertise" "advertise" "events" "events" "node-condition" "nodeCondition" "network-policy" "networkPolicy"
  "network-policy-publish" "policyPublish" "plugin" "plugin" "bandwidth" "bandwidth" "http" "httpPort or monitoring"
  "bin-dir" "directories.plugins" "conf-dir" "directories.conflists" "conflist-template" "conflistTemplate"
  "backend" "backend" "also-receive" "alsoReceive" "flannel" "flannel"
  "network-policy-cluster" "clusterNetworkPolicy" }}
{{- range $arg := .Values.extraArgs }}
{{- with get $values (splitList "=" $arg | first | trimAll "-") }}
{{- fail (printf "extraArgs: the chart manages the flag %q itself; remove it, and set the value %s" $arg .) }}
{{- end }}
{{- end }}
