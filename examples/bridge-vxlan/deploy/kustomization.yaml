# The base for your own kustomization, with optional features in components.
# See https://github.com/cnikit/cnikit/blob/main/docs/run/install.md#install-without-helm
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - cnikit.yaml
configurations:
  - references.yaml
