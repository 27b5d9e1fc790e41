# Agents delete leaked attachments and run CHECK, using the runtime's result cache. Add the component namespaces:
# without it, CHECK skips pods that started after the agent.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: DaemonSet, name: cnikit}
    patch: |
      - op: add
        path: /spec/template/spec/containers/0/args/-
        value: -gc-interval=10m
      - op: add
        path: /spec/template/spec/containers/0/args/-
        value: -check-interval=1h
      - op: add
        path: /spec/template/spec/containers/0/securityContext/capabilities/add/-
        value: SYS_ADMIN # to enter pods for GC and CHECK
      - op: add
        path: /spec/template/spec/containers/0/volumeMounts/-
        value: {name: results, mountPath: /var/lib/cni/results}
      - op: add
        path: /spec/template/spec/volumes/-
        value: {name: results, hostPath: {path: /var/lib/cni/results, type: DirectoryOrCreate}}
