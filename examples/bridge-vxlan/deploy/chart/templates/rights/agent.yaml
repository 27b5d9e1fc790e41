{{- if not .Values.uninstall }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: cnikit
  namespace: {{ include "cnikit.text" .Release.Namespace }}
  {{- include "cnikit.labels" . | nindent 2 }}
---
# The agent reads the Pod CIDRs and addresses of all Nodes. Each feature that writes to the API has
# its own role.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: cnikit
  {{- include "cnikit.labels" . | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get, list, watch]
  {{- if .Values.networkPolicy }}
  - apiGroups: [""] # this rule and the next are for -network-policy
    resources: [pods, namespaces]
    verbs: [list, watch]
  - apiGroups: [networking.k8s.io]
    resources: [networkpolicies]
    verbs: [list, watch]
  {{- if .Values.clusterNetworkPolicy }}
  - apiGroups: [policy.networking.k8s.io] # this rule and the next are for -network-policy-cluster
    resources: [clusternetworkpolicies]
    verbs: [list, watch]
  - apiGroups: [apiextensions.k8s.io]
    resources: [customresourcedefinitions]
    verbs: [list, watch]
  {{- end }}
  {{- end }}
---
{{ include "cnikit.binding" (list . "cnikit") }}
{{- end }}
