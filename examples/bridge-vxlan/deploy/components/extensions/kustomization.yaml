# Agents host the datapath extensions that resources of the kind DatapathExtension name. Without a bpf file system at
# /sys/fs/bpf, the agent of a node warns and runs without them. manifests.yaml is a copy from datapath/extension/kube.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - manifests.yaml
  - rights.yaml
patches:
  - target: {kind: DaemonSet, name: cnikit}
    patch: |
      - op: add
        path: /spec/template/spec/containers/0/args/-
        value: -extensions=kube
      - op: add
        path: /spec/template/spec/containers/0/args/-
        value: -bpf-dir=/host/bpf/cnikit # the default profiles of AppArmor forbid writes below /sys/fs/bpf
      - op: add
        path: /spec/template/spec/containers/0/securityContext/capabilities/add/-
        value: CHOWN # for extensions of other users
      - op: add
        path: /spec/template/spec/containers/0/securityContext/capabilities/add/-
        value: SYS_ADMIN # to load eBPF programs
      - op: add
        path: /spec/template/spec/containers/0/volumeMounts/-
        value: {name: bpf, mountPath: /host/bpf}
      - op: add
        path: /spec/template/spec/volumes/-
        value: {name: bpf, hostPath: {path: /sys/fs/bpf, type: Directory}}
  - target: {name: datapathextensions.cnikit.io|cnikit-extension-host} # the removal selects by this label
    patch: |
      - op: add
        path: /metadata/labels
        value: {app.kubernetes.io/name: cnikit}
  - target: {kind: ClusterRole, name: cnikit-extension-host} # the admission policy applies to accounts with this verb
    patch: |
      - {op: test, path: /rules/1/verbs, value: [patch]}
      - {op: add, path: /rules/1/verbs/-, value: cnikit-confined}
