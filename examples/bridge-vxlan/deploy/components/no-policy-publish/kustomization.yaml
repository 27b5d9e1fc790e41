# Agents don't publish the IPs of starting pods, and may not write to Pods, as with the Helm value policyPublish: false.
# Use it before Kubernetes 1.30, where kubectl would apply the permission without the admission policy that confines it.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {name: cnikit-policy-publish}
    patch: |
      $patch: delete
      kind: any
      metadata: {name: any}
  - target: {kind: DaemonSet, name: cnikit}
    patch: |
      - {op: test, path: /spec/template/spec/containers/0/args/9, value: -network-policy-publish}
      - {op: replace, path: /spec/template/spec/containers/0/args/9, value: -network-policy-publish=false}
