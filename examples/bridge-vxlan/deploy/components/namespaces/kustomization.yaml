# Agents can enter the network namespaces of all pods, for MTU changes, GC and
# CHECK. The agent's pod then starts only on nodes whose /run is a shared mount, as systemd makes it.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - patch: |
      apiVersion: apps/v1
      kind: DaemonSet
      metadata: {name: cnikit, namespace: kube-system}
      spec:
        template:
          spec:
            containers:
              - name: agent
                volumeMounts:
                  - {name: namespaces, mountPath: /var/run/netns, mountPropagation: HostToContainer}
  - target: {kind: DaemonSet, name: cnikit}
    patch: |
      - op: add
        path: /spec/template/spec/containers/0/securityContext/capabilities/add/-
        value: SYS_ADMIN # to change the MTU of running pods
