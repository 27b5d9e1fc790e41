# Agents publish the IPs of starting pods before the kubelet does. The base does that too, so this changes nothing.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: []
