# The Events of Nodes are in the namespace default.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: cnikit-events
  namespace: default
  labels:
    app.kubernetes.io/name: cnikit
rules:
  - apiGroups: [""]
    resources: [events]
    verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: cnikit-events
  namespace: default
  labels:
    app.kubernetes.io/name: cnikit
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: cnikit-events
subjects:
  - kind: ServiceAccount
    name: cnikit
    namespace: kube-system
