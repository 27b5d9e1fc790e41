# A second network for Multus. A pod in the same namespace joins it with this annotation:
#
#   k8s.v1.cni.cncf.io/networks: point-to-point
#
# Each node has its own leases, so the network connects only the pods of one node. It leaves the default route alone.
apiVersion: k8s.cni.cncf.io/v1
kind: NetworkAttachmentDefinition
metadata:
  name: point-to-point
spec:
  config: |
    {
      "cniVersion": "1.0.0",
      "name": "point-to-point-secondary",
      "type": "point-to-point",
      "mtu": 1400,
      "ipam": {
        "type": "cnikit-ipam",
        "ranges": [[{"subnet": "198.18.0.0/24"}]],
        "routes": [{"dst": "198.18.0.0/24"}]
      }
    }
