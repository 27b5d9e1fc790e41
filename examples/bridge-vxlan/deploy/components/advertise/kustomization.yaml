# Agents publish port, VNI and MTU in an annotation of their Node.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - rights.yaml
patches:
  - target: {kind: DaemonSet, name: cnikit}
    patch: |
      - op: add
        path: /spec/template/spec/containers/0/args/-
        value: -advertise
