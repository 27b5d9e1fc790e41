# Agents publish the IPs of starting pods before the kubelet does. Needs Kubernetes 1.30.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - rights.yaml
patches:
  - target: {kind: DaemonSet, name: cnikit}
    patch: |
      - op: add
        path: /spec/template/spec/containers/0/args/-
        value: -network-policy-publish
