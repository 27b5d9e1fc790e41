apiVersion: v2
name: cnikit
description: A pod network with bridged or routed pods, VXLAN between the nodes, and NetworkPolicy
home: https://github.com/cnikit/cnikit
type: application
# A release sets both versions. appVersion is the default tag of the image.
version: 0.0.0-dev
appVersion: dev
keywords: [cni, network, vxlan, networkpolicy]
annotations:
  artifacthub.io/license: Apache-2.0
