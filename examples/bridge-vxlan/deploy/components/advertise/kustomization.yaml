# Agents publish port, VNI and MTU in an annotation of their Node.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: DaemonSet, name: cnikit}
    patch: |
      - op: add
        path: /spec/template/spec/containers/0/args/-
        value: -advertise
  - target: {kind: ClusterRole, name: cnikit}
    patch: |
      - op: add
        path: /rules/-
        value: {apiGroups: [""], resources: [nodes/status], verbs: [patch]}
