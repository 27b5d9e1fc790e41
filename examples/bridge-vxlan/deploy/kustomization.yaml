# The base for your own kustomization, with optional features in components.
# See https://github.com/cnikit/cnikit/blob/main/docs/run/install.md#install-without-helm
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - cnikit.yaml
configurations:
  - references.yaml

# Publishing is left to components/policy-publish. Its admission policy would not confine a renamed ServiceAccount, and
# needs Kubernetes 1.30.
patches:
  - target: {name: cnikit-policy-publish}
    patch: |
      $patch: delete
      kind: any
      metadata: {name: any}
  - target: {kind: DaemonSet, name: cnikit}
    patch: |
      - {op: test, path: /spec/template/spec/containers/0/args/8, value: -network-policy-publish}
      - {op: remove, path: /spec/template/spec/containers/0/args/8}
