# The base for your own kustomization, with optional features in components: see docs/run/install-without-helm.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - cnikit.yaml
