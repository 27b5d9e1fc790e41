{{- $version := .Capabilities.KubeVersion.Version }}
{{- if and (semverCompare ">=1.26-0" $version) (not .Values.uninstall) }}
# System service accounts share a priority level with the scheduler and the controllers. After an outage, the
# lists of all agents would delay their writes.
apiVersion: flowcontrol.apiserver.k8s.io/{{ semverCompare ">=1.29-0" $version | ternary "v1" "v1beta3" }}
kind: FlowSchema
metadata:
  name: cnikit
  {{- include "cnikit.labels" . | nindent 2 }}
spec:
  matchingPrecedence: 850 # before the built-in schemas for service accounts
  priorityLevelConfiguration: {name: workload-low}
  distinguisherMethod: {type: ByUser}
  rules:
    - subjects:
        - kind: ServiceAccount
          serviceAccount:
            name: cnikit
            namespace: {{ include "cnikit.text" .Release.Namespace }}
      resourceRules:
        - {verbs: [list, watch], apiGroups: ["*"], resources: ["*"], namespaces: ["*"], clusterScope: true}
{{- end }}
