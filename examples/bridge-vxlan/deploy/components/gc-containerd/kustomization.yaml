# With the component gc: the list of pods comes from containerd, whose socket gives control of all
# containers. The directory is mounted, because a restart of containerd replaces the socket.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: DaemonSet, name: cnikit}
    patch: |
      - op: add
        path: /spec/template/spec/containers/0/args/-
        value: -cri-socket=/run/containerd/containerd.sock
      - op: add
        path: /spec/template/spec/containers/0/volumeMounts/-
        value: {name: runtime, mountPath: /run/containerd, readOnly: true}
      - op: add
        path: /spec/template/spec/volumes/-
        value: {name: runtime, hostPath: {path: /run/containerd, type: Directory}}
