# The right that the agent needs for its flag -advertise: see README.md in this directory.
#
# It lets each agent change status, labels and annotations of all Nodes, but not their spec.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: cnikit-advertise
  labels:
    app.kubernetes.io/name: cnikit
rules:
  - apiGroups: [""]
    resources: [nodes/status]
    verbs: [patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: cnikit-advertise
  labels:
    app.kubernetes.io/name: cnikit
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: cnikit-advertise
subjects:
  - kind: ServiceAccount
    name: cnikit
    namespace: kube-system
