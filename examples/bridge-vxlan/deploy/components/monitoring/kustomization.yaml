# Agents serve their metrics on all addresses of the node, and ping a sample of the other nodes.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: DaemonSet, name: cnikit}
    patch: |
      - op: add
        path: /spec/template/spec/containers/0/args/-
        value: -http=:9655
      - op: add
        path: /spec/template/spec/containers/0/args/-
        value: -probe-interval=30s
      - op: add
        path: /spec/template/spec/containers/0/ports
        value: [{name: metrics, containerPort: 9655}]
