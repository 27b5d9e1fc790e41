# As kubectl get -o yaml prints it.
apiVersion: v1
kind: List
items:
- apiVersion: v1
  kind: Node
  metadata: {name: a, labels: {role: control}}
  spec: {podCIDRs: [10.244.1.0/24, "fd00:1::/64"]}
  status: {addresses: [{type: InternalIP, address: 192.0.2.1}]}
- apiVersion: v1
  kind: Node
  metadata: {name: b}
  spec: {podCIDRs: [10.244.2.0/24, "fd00:2::/64"]}
  status: {addresses: [{type: InternalIP, address: 192.0.2.2}]}
- apiVersion: v1
  kind: Pod
  metadata: {name: web-x, namespace: shop, labels: {app: web}}
  spec: {nodeName: a}
  status: {podIPs: [{ip: 10.244.1.5}, {ip: "fd00:1::5"}]}
- apiVersion: v1
  kind: Pod
  metadata: {name: done, namespace: shop}
  spec: {nodeName: a}
  status: {phase: Succeeded, podIPs: [{ip: 10.244.1.5}]}
- apiVersion: v1
  kind: Pod
  metadata: {name: proxy, namespace: shop}
  spec: {nodeName: b, hostNetwork: true}
  status: {podIPs: [{ip: 192.0.2.2}]}
- apiVersion: policy.networking.k8s.io/v1beta1
  kind: ClusterNetworkPolicy
  metadata: {name: control-plane}
  spec:
    tier: Admin
    priority: 10
    subject: {namespaces: {}}
    egress:
    - {name: ssh, action: Deny, to: [{nodes: {matchLabels: {role: control}}}], protocols: [{tcp: {destinationPort: {number: 22}}}]}
