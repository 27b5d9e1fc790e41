# Install one release per cluster, into kube-system or another namespace with the Pod Security level privileged. Its
# objects are always named cnikit.
# See https://github.com/cnikit/cnikit/blob/main/docs/run/install.md
#
# To take over an install made with kubectl, set the values that match your components and add --take-ownership. Helm 4
# also needs --server-side=false; otherwise kubectl still owns its fields, and they stay when you turn a value off.

image:
  repository: localhost/cnikit
  tag: "" # default: appVersion of the chart
  digest: "" # sha256:...; the runtime then ignores the tag
  pullPolicy: IfNotPresent
imagePullSecrets: [] # such as [{name: registry}]

# Selects the CNI directories on the nodes. files/distributions.yaml lists the choices.
distribution: default
# Overrides single directories of the distribution.
directories:
  conflists: "" # conf_dir of containerd, network_dir of CRI-O
  plugins: "" # one of containerd's bin_dirs (before 2.1: bin_dir), or of CRI-O's plugin_dirs
  namespaces: "" # holds the pods' network namespaces
  containerd: "" # holds containerd.sock, for gcContainerd
  keys: "" # holds the WireGuard private key; must survive a reboot

# The API server's address, as nodes reach it. Set it only if the cluster has no kube-proxy.
apiServer:
  host: ""
  port: 6443

# The tunnel between nodes: vxlan (unencrypted) or wireguard. WireGuard implies advertise and its RBAC permission,
# because agents publish their public keys.
backend: vxlan
# The pod MTU in bytes, for either backend. 0 derives it from the underlay. Any other number adds the capability
# SYS_ADMIN, so that running pods follow.
mtu: 0
# The UDP port and the network identifier of VXLAN. 0 keeps the agent's defaults, 4789 and 5000. WireGuard uses neither;
# its port is the flag -wireguard-port. Before you change them in a running cluster, read
# https://github.com/cnikit/cnikit/blob/main/docs/run/configure.md#change-port-vni-or-mtu
port: 0
vni: 0
# The cluster's pod ranges, such as [10.244.0.0/16, "fd00:10:244::/56"]. They must contain nothing but Pod CIDRs.
# Nodes drop packets for addresses in them that belong to no Node, such as a deleted one's pods. Without the ranges,
# these packets follow the default route unencrypted, so backend wireguard requires them.
podRanges: []
# A second backend to accept while you switch a running cluster. The switch takes three steps.
# See https://github.com/cnikit/cnikit/blob/main/docs/run/encrypt-traffic.md#a-running-cluster
alsoReceive: ""
# Allows an upgrade that skips one of those steps, or whose new directRoutes get no answer. Updated nodes may not reach
# the others until the rollout ends.
interruptTraffic: false
# Gives the tunnel address to connections from nodes and routed clients to the pods of other nodes, so that the replies
# return through the tunnel. Always on with WireGuard and during a migration from flannel.
# See https://github.com/cnikit/cnikit/blob/main/docs/run/configure.md#clients-that-are-not-pods
translateSources: false

# Routes pod traffic without the tunnel, which saves CPU and bypasses no rule: never, same-link (to nodes on the same
# subnet) or always. It needs nodes on one layer 2 segment that forwards any source address. Most clouds drop such
# packets, and pods on different nodes then cannot talk. It cannot be combined with backend wireguard.
# See https://github.com/cnikit/cnikit/blob/main/docs/run/configure.md#direct-routes
directRoutes: never

# Accepts the cluster's traffic at the end of each FORWARD chain whose policy is drop, as on hosts with Docker or ufw.
# Other hosts get only as far as the rules for incoming connections allow. Turn it off if you rely on that policy to
# limit pods.
# See https://github.com/cnikit/cnikit/blob/main/SECURITY.md#the-hosts-firewall
acceptForward: true

# How pods are attached. bridge needs the kernel module br_netfilter. ptp routes to each pod, and costs slightly less.
# auto gives a new node bridge, or ptp if the module is not loaded or the kernel lacks nft_meta_bridge, as in WSL2.
# With auto, a node that has the bridge switches to ptp when it boots without the module.
plugin: auto
# Bridge and ptp pods on the same node cannot reach each other, so a changed plugin applies only to new nodes. false
# switches all nodes (with auto, to bridge); set it only while they have no pods.
keepPlugin: true

# Offloads busy pod-to-pod connections, so that host firewall rules see only some of their packets. Leave it off if your
# hosts save the whole output of "nft list ruleset": they may boot without a firewall.
# See https://github.com/cnikit/cnikit/blob/main/docs/run/configure.md#flowtable
flowtable: false

# Applies the annotations kubernetes.io/ingress-bandwidth and kubernetes.io/egress-bandwidth to new pods.
bandwidth: false

# The current step of a migration from flannel: beside, bypass or remove.
# See https://github.com/cnikit/cnikit/blob/main/docs/run/migrate-from-flannel.md
flannel: ""

# Replaces the default conflist; see package cni/install. Pass a file with --set-file conflistTemplate=FILE.
# If it is empty, the agents read the key conflist.template of your own ConfigMap cnikit, if that exists.
# Chain cnikit-notices behind another project's plugin, so that policies protect new pods.
# See https://github.com/cnikit/cnikit/blob/main/docs/run/configure.md#another-plugin
conflistTemplate: ""

# More agent flags, each as -name or -name=value, such as [-keep-source=10.0.0.0/8]. "cnikit-agent help run" lists
# them. If a flag has its own value in this file, set that value instead.
extraArgs: []
extraEnv: [] # for the agent, such as [{name: GOMEMLIMIT, value: 200MiB}]
extraVolumes: [] # for files that flags refer to
extraVolumeMounts: [] # for the agent

# Enforces NetworkPolicies. Agents can then read all Pods, Namespaces and NetworkPolicies.
networkPolicy: true
# With networkPolicy, also enforces ClusterNetworkPolicies if their CRD is installed. Agents can then read all CRDs.
clusterNetworkPolicy: true
# Logs denied packets with pod names, at a limited rate.
# See https://github.com/cnikit/cnikit/blob/main/docs/run/network-policy.md#count-and-log-denied-packets
policyLog: false
# Audit mode counts and logs the packets that policies would deny, and lets them pass. policyAudit stops enforcement in
# the whole cluster, policyAuditNamespaces only in some namespaces, such as [shop, staging].
policyAudit: false
policyAuditNamespaces: []
# A pod can send only from its own IPs, even if the cluster has no policy. List the namespaces of pods that route for
# others, such as VPN gateways: [vpn]. All pods there can spoof any address, and so bypass all policies.
policyRouters: []

# The next nine values are also kustomize components: gcContainerd, for example, is components/gc-containerd.

# Publishes each node's port, VNI and MTU in Node annotations.
advertise: false
# Records Node Events for readiness and faults.
events: false
# Runs the eBPF extensions that DatapathExtension resources name. Turning this off deletes the CRD, and with it all
# those resources. Adds the capability SYS_ADMIN.
extensions: false
# Deletes leaked attachments and runs CHECK. Without namespaces, CHECK skips pods that started after the agent. Adds
# the capability SYS_ADMIN.
gc: false
# With gc, asks containerd which pods exist. Its socket gives control of all containers.
gcContainerd: false
# Serves metrics on all node addresses, without authentication, and pings a sample of the other nodes.
monitoring: false
# Lets agents enter the network namespaces of all pods, so that running pods follow any change of the MTU. Adds the
# capability SYS_ADMIN. /run must be a shared mount on every node.
namespaces: false
# Maintains each Node's NetworkUnavailable condition.
nodeCondition: false
# Publishes the IPs of starting pods before the kubelet does, so that policies allow their first connections. auto is
# on with networkPolicy, admissionPolicies and Kubernetes 1.30 or newer. true also allows writes that nothing confines.
policyPublish: auto

# ValidatingAdmissionPolicies confine the RBAC permissions of advertise, events, extensions, nodeCondition and
# policyPublish to the agent's own node. They need Kubernetes 1.30. With false, each agent can write for all nodes and
# create any Event, and nothing confines the Job of an uninstall.
admissionPolicies: true

# The TCP port for probes and metrics on each node.
httpPort: 9655

# These two need monitoring and the Prometheus operator. Set the labels that your Prometheus selects.
podMonitor:
  enabled: false
  labels: {}
  interval: "" # such as 30s; default: Prometheus's own
prometheusRule:
  enabled: false
  labels: {}

# How many agents an upgrade replaces at once. Beyond 1,000 nodes, use a number such as 10.
maxUnavailable: 10%
# The next three values are merged over their defaults in templates/_defaults.tpl; a list replaces the default list.
updateStrategy: {} # such as {type: OnDelete}; maxSurge must be 0, because a node runs only one agent
securityContext: {} # for the agent, such as {appArmorProfile: {type: Unconfined}}
initResources: {} # for the init container that installs the plugins, such as {limits: {memory: 128Mi}}
resources: # for the agent
  requests:
    cpu: 20m
    memory: 32Mi
priorityClassName: system-node-critical
nodeSelector:
  kubernetes.io/os: linux
tolerations: # the agent must run on nodes that are not ready, cordoned or tainted
  - operator: Exists
affinity: {}
podLabels: {}
podAnnotations: {}

# Replaces the agents with pods that remove the network. Each waits until no pods on its node use the network, and is
# ready once the node is clean. "helm uninstall" alone leaves the network in place.
# See https://github.com/cnikit/cnikit/blob/main/docs/run/upgrade.md#uninstall
#
# With true, "helm uninstall" ends with a Job that removes the annotations cnikit.io/tunnel, cnikit.io/underlay-address,
# cnikit.io/public-address and data.cnikit.io/* (even if you wrote them), and the agents' Node and Pod conditions. Skip
# it with --no-hooks, for example if nodes cannot pull the image.
uninstall: false
