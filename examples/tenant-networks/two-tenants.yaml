# Two tenants with one subnet. In each, the pod "client" has the same IP, and reaches only its own tenant's "server".
apiVersion: v1
kind: Namespace
metadata: {name: blue}
---
apiVersion: k8s.cni.cncf.io/v1
kind: NetworkAttachmentDefinition
metadata: {name: lan, namespace: blue}
spec:
  config: |
    {
      "cniVersion": "1.0.0", "type": "tenant-networks", "vni": 100,
      "capabilities": {"ips": true, "mac": true},
      "ipam": {"type": "cnikit-ipam", "subnet": "192.168.100.0/24", "gateway": "none"}
    }
---
apiVersion: v1
kind: Pod
metadata:
  name: client
  namespace: blue
  annotations:
    k8s.v1.cni.cncf.io/networks: '[{"name": "lan", "ips": ["192.168.100.1/24"]}]'
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - {name: shell, image: "docker.io/library/busybox:1.37", args: [sleep, infinity]}
---
apiVersion: v1
kind: Pod
metadata:
  name: server
  namespace: blue
  annotations:
    k8s.v1.cni.cncf.io/networks: '[{"name": "lan", "ips": ["192.168.100.2/24"]}]'
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - {name: shell, image: "docker.io/library/busybox:1.37", args: [sleep, infinity]}
---
apiVersion: v1
kind: Namespace
metadata: {name: red}
---
apiVersion: k8s.cni.cncf.io/v1
kind: NetworkAttachmentDefinition
metadata: {name: lan, namespace: red}
spec:
  config: |
    {
      "cniVersion": "1.0.0", "type": "tenant-networks", "vni": 200,
      "capabilities": {"ips": true, "mac": true},
      "ipam": {"type": "cnikit-ipam", "subnet": "192.168.100.0/24", "gateway": "none"}
    }
---
apiVersion: v1
kind: Pod
metadata:
  name: client
  namespace: red
  annotations:
    k8s.v1.cni.cncf.io/networks: '[{"name": "lan", "ips": ["192.168.100.1/24"]}]'
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - {name: shell, image: "docker.io/library/busybox:1.37", args: [sleep, infinity]}
---
apiVersion: v1
kind: Pod
metadata:
  name: server
  namespace: red
  annotations:
    k8s.v1.cni.cncf.io/networks: '[{"name": "lan", "ips": ["192.168.100.3/24"]}]'
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - {name: shell, image: "docker.io/library/busybox:1.37", args: [sleep, infinity]}
