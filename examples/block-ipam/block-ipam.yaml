apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: addressblocks.examples.cnikit.io
spec:
  group: examples.cnikit.io
  scope: Cluster
  names: {kind: AddressBlock, plural: addressblocks, singular: addressblock}
  versions:
    - name: v1
      served: true
      storage: true
      selectableFields:
        - jsonPath: .spec.node
      additionalPrinterColumns:
        - {name: Block, type: string, jsonPath: .spec.block}
        - {name: Node, type: string, jsonPath: .spec.node}
        - {name: Network, type: string, jsonPath: .spec.network}
      schema:
        openAPIV3Schema:
          type: object
          required: [spec]
          properties:
            spec:
              type: object
              required: [block, node, network]
              properties:
                block:
                  type: string
                  maxLength: 43
                  x-kubernetes-validations:
                    - rule: isCIDR(self)
                      message: must be a subnet such as 10.244.3.64/26
                node: {type: string, minLength: 1}
                network: {type: string, minLength: 1}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: block-ipam
rules:
  - apiGroups: [examples.cnikit.io]
    resources: [addressblocks]
    verbs: [list, create, update]
  - apiGroups: [""] # to find the blocks of Nodes that do not exist any more
    resources: [nodes]
    verbs: [list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: block-ipam
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: block-ipam}
subjects:
  - {apiGroup: rbac.authorization.k8s.io, kind: Group, name: "system:nodes"} # the kubelets
