# The resource DatapathExtension, and the rights of a host. Bind the ClusterRole to the agent's ServiceAccount.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: datapathextensions.cnikit.io
spec:
  group: cnikit.io
  scope: Cluster
  names:
    kind: DatapathExtension
    plural: datapathextensions
    singular: datapathextension
    shortNames: [dpx]
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources:
        status: {}
      additionalPrinterColumns:
        - {name: Policy, type: string, jsonPath: .spec.attachmentPolicy}
        - {name: Version, type: string, jsonPath: .spec.version}
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
      schema:
        openAPIV3Schema:
          type: object
          description: A process on each node that adds hooks to the agent's eBPF programs. Its socket is NAME/plugin.sock in the agent's directory of sockets.
          required: [spec]
          properties:
            spec:
              type: object
              required: [attachmentPolicy]
              properties:
                attachmentPolicy:
                  type: string
                  enum: [Always, Eventually, BestEffort]
                  description: If the extension fails, Always delays new attachments, Eventually adds its hooks later, and BestEffort omits them.
                version:
                  type: string
                  description: Any text. After a change, the agents ask the extension again.
                timeoutSeconds:
                  type: integer
                  minimum: 1
                  maximum: 300
                  description: The limit for each call.
                uid:
                  type: integer
                  format: int32
                  minimum: 0
                  description: A user that may serve the socket, besides root and the agent's user.
                link:
                  type: boolean
                  description: The agent links the extension's object, and loads it with its own capabilities.
                maps:
                  type: array
                  items: {type: string}
                  description: The agent's maps that the hooks may use; "*" grants all.
            status:
              type: object
              properties:
                nodes:
                  type: object
                  description: The health by node. In a large cluster it is a sample of about 100 nodes, with room for 50 failing ones.
                  additionalProperties:
                    type: object
                    properties:
                      ready: {type: boolean, description: The extension answers and has not failed in any attachment.}
                      serving: {type: string, description: The version that the process reports.}
                      message: {type: string, description: The reason why it is not ready.}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: cnikit-extension-host
rules:
  - apiGroups: [cnikit.io]
    resources: [datapathextensions]
    verbs: [list, watch]
  - apiGroups: [cnikit.io]
    resources: [datapathextensions/status]
    verbs: [patch]
