{{/* The labels do not name release or version, so that helm and kubectl install the same objects. */}}
{{- define "cnikit.labels" -}}
labels:
  app.kubernetes.io/name: cnikit
{{- end }}

{{/* A string on one line, quoted if YAML would read it as something else, such as the namespaces 2024 and no. */}}
{{- define "cnikit.text" -}}
{{ contains "\n" (toYaml .) | ternary (toJson .) (toYaml .) }}
{{- end }}

{{/* The keys that all containers share. */}}
{{- define "cnikit.image" -}}
{{- $image := .Values.image -}}
{{- $name := print $image.repository ":" ($image.tag | default .Chart.AppVersion) -}}
{{- with $image.digest }}{{ $name = print $name "@" . }}{{ end -}}
image: {{ include "cnikit.text" $name }}
imagePullPolicy: {{ $image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}

{{/* The keys that all pods share. */}}
{{- define "cnikit.pod" -}}
{{- with .Values.priorityClassName -}}
priorityClassName: {{ include "cnikit.text" . }}
{{ end -}}
hostNetwork: true # the pod runs without a pod network
securityContext:
  seccompProfile:
    type: RuntimeDefault
dnsPolicy: Default # the pod does not resolve names of the cluster
terminationGracePeriodSeconds: 5 # the program ends at once
{{- range $key := list "imagePullSecrets" "nodeSelector" "tolerations" "affinity" }}
{{- with get $.Values $key }}
{{ $key }}:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}
{{- end }}

{{/* The variables for the address of the API server. */}}
{{- define "cnikit.apiServer" -}}
{{- if .Values.apiServer.host -}}
- name: KUBERNETES_SERVICE_HOST
  value: {{ quote .Values.apiServer.host }}
- name: KUBERNETES_SERVICE_PORT
  value: {{ quote .Values.apiServer.port }}
{{- else -}}
# Without kube-proxy, or before it runs, set the address of the API server that nodes
# use:
# - name: KUBERNETES_SERVICE_HOST
#   value: 192.0.2.10
# - name: KUBERNETES_SERVICE_PORT
#   value: "6443"
{{- end }}
{{- end }}

{{/* Not empty if agents write the annotations of their Node. */}}
{{- define "cnikit.advertises" -}}
{{- if or .Values.advertise (has "wireguard" (list .Values.backend .Values.alsoReceive)) }}true{{ end -}}
{{- end }}

{{/* Not empty if admission policies are wanted, and the cluster has them. */}}
{{- define "cnikit.confines" -}}
{{- if and .Values.admissionPolicies (semverCompare ">=1.30-0" .Capabilities.KubeVersion.Version) }}true{{ end -}}
{{- end }}

{{/* Not empty if agents publish the IPs of starting pods. auto needs the admission policy that confines the writes. */}}
{{- define "cnikit.publishes" -}}
{{- if eq (toString .Values.policyPublish) "auto" }}
{{- if and .Values.networkPolicy (include "cnikit.confines" .) }}true{{ end }}
{{- else if .Values.policyPublish }}true{{ end -}}
{{- end }}

{{/* The directories of the nodes, as YAML. */}}
{{- define "cnikit.directories" -}}
{{- $all := .Files.Get "files/distributions.yaml" | fromYaml }}
{{- merge (deepCopy .Values.directories) (get $all .Values.distribution) $all.default | toYaml }}
{{- end }}

{{/* The volumes that the agent and its uninstaller share. */}}
{{- define "cnikit.volumes" -}}
{{- $directories := include "cnikit.directories" . | fromYaml -}}
- name: plugins
  hostPath:
    path: {{ include "cnikit.text" $directories.plugins }}
    type: DirectoryOrCreate
- name: conflists
  hostPath:
    path: {{ include "cnikit.text" $directories.conflists }}
    type: DirectoryOrCreate
- name: state # status and locks, shared with the plugins
  hostPath:
    path: /run/cnikit
    type: DirectoryOrCreate
- name: leases # of the IPAM plugin; the agent warns if no address is free, and stores the topology here
  hostPath:
    path: /var/lib/cni/networks
    type: DirectoryOrCreate
- name: keys # the private key for -backend=wireguard
  hostPath:
    path: {{ include "cnikit.text" $directories.keys }}
    type: DirectoryOrCreate
- name: filesystems # to remove the programs of the component extensions; not every kernel has /sys/fs/bpf
  hostPath:
    path: /sys/fs
    type: Directory
{{- if .Values.flannel }}
- {name: flannel-pods, hostPath: {path: /var/lib/cni/flannel, type: DirectoryOrCreate}}
- {name: flannel-subnet, hostPath: {path: /run/flannel, type: DirectoryOrCreate}}
{{- end }}
{{- end }}

{{/* Binds a ClusterRole to the agent. The argument is a list of the root and the name of the role. */}}
{{- define "cnikit.binding" -}}
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ last . }}
  {{- include "cnikit.labels" . | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ last . }}
subjects:
  - kind: ServiceAccount
    name: cnikit
    namespace: {{ include "cnikit.text" (first .).Release.Namespace }}
{{- end }}

{{/* One RBAC permission of the agent. The argument is a list of the root, a name, a verb and a resource of the core group. */}}
{{- define "cnikit.right" -}}
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ index . 1 }}
  {{- include "cnikit.labels" . | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [{{ index . 3 }}]
    verbs: [{{ index . 2 }}, cnikit-confined] # the admission policy applies to accounts that have the second verb
---
{{ include "cnikit.binding" (slice . 0 2) }}
{{- end }}
