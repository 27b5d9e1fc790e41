# The values of the chart. A cluster has one release, and its objects always have the name cnikit. Install it into
# kube-system, or into another namespace with the Pod Security level privileged.
#
# To take over from kubectl, set the values of your components and add --take-ownership. Helm 4 also needs
# --server-side=false, or kubectl still owns its fields, and they stay when you turn a value off.

image:
  repository: localhost/cnikit
  tag: "" # default: appVersion of the chart
  digest: "" # sha256:...; the runtime then ignores the tag
  pullPolicy: IfNotPresent
imagePullSecrets: [] # such as [{name: registry}]

# Selects the directories of the nodes; files/distributions.yaml lists the names with their directories.
distribution: default
# A directory that is set here replaces the directory of the distribution.
directories:
  conflists: "" # conf_dir of containerd, network_dir of CRI-O
  plugins: "" # bin_dir of containerd, plugin_dirs of CRI-O
  namespaces: "" # has the network namespaces of pods
  containerd: "" # has containerd.sock; for gcContainerd
  keys: "" # keeps the node's private key for WireGuard; it must survive a reboot

# The address of the API server that nodes use. Set it only if the cluster does not have kube-proxy.
apiServer:
  host: ""
  port: 6443

# The tunnel between nodes: vxlan, or wireguard, which encrypts. Agents that use WireGuard publish their public keys, so
# they get the flag and the right of advertise.
backend: vxlan
# The other backend, while a running cluster changes; see docs/run/encrypt-traffic.md for the three steps.
alsoReceive: ""
# Allows an upgrade that skips one of these steps. Changed and unchanged nodes then do not reach each other.
interruptTraffic: false

# bridge joins the pods of a node in a bridge, and needs the kernel module br_netfilter. ptp routes to each pod, which
# costs less. auto gives a new node bridge, or ptp if the module is not loaded.
plugin: auto
# Pods of the two plugins on one node cannot reach each other, so each node keeps the plugin that it has, and a change
# applies only to new nodes. false changes all nodes (with auto, to bridge); set it only while they have no pods.
keepPlugin: true

# Busy connections between pods skip most of the node's network stack, if the kernel has flowtables. The rules of the
# host then see only some of their packets; see docs/run/use-the-flowtable.md.
# Leave it off if your hosts save the whole output of "nft list ruleset": they may boot without their firewall.
flowtable: false

# Limits new pods by their annotations kubernetes.io/ingress-bandwidth and kubernetes.io/egress-bandwidth.
bandwidth: false

# The step of a change from flannel with running pods: beside, bypass or remove. Begin with ../from-flannel.yaml.
flannel: ""

# Replaces the default conflist; see package cni/install. Pass a file with --set-file conflistTemplate=FILE.
# If it is empty, the agents read the key conflist.template of your own ConfigMap cnikit, if that exists.
conflistTemplate: ""

# Further flags of the agent, each as -name or -name=value, such as [-mtu=1400, -direct=same-link].
# "cnikit-agent help run" lists them. The chart refuses a flag that has its own value here.
extraArgs: []
extraEnv: [] # of the agent, such as [{name: GOMEMLIMIT, value: 200MiB}]
extraVolumes: [] # of the agent's pod, for files that flags name
extraVolumeMounts: [] # of the agent

# Agents enforce NetworkPolicies, and for that read all Pods, Namespaces and NetworkPolicies.
networkPolicy: true
# With networkPolicy, agents also enforce ClusterNetworkPolicies while the cluster has their CRD; they may read all CRDs.
clusterNetworkPolicy: true
# Agents log the packets that policies deny, with the names of the pods, at a limited rate; see docs/run/explain-denials.md.
policyLog: false
# Audit mode: packets that policies would deny are counted and logged, and pass. policyAudit switches off all policies
# of the cluster, policyAuditNamespaces the policies of some namespaces, such as [shop, staging].
policyAudit: false
policyAuditNamespaces: []

# The next nine values are the kustomize components: gcContainerd is components/gc-containerd.

# Agents publish port, VNI and MTU in annotations of their Node.
advertise: false
# Agents record Events of their Node.
events: false
# Agents host the datapath extensions that resources of the kind DatapathExtension name. Turning it off deletes the
# CustomResourceDefinition, and so all these resources.
extensions: false
# Agents delete forgotten attachments and run CHECK. Without namespaces, CHECK skips pods younger than the agent.
gc: false
# With gc: the list of pods comes from containerd, whose socket gives control of all containers.
gcContainerd: false
# Agents serve their metrics on all addresses of the node, without authentication, and ping a sample of the other nodes.
monitoring: false
# Agents also see the network namespaces of pods that start after them. /run must be a shared mount on every node.
namespaces: false
# Agents keep the condition NetworkUnavailable of their Node.
nodeCondition: false
# Agents publish the addresses of starting pods before the kubelet does. It needs networkPolicy.
policyPublish: false

# ValidatingAdmissionPolicies confine the rights of advertise, events, extensions, nodeCondition and policyPublish to
# the agent's own node. They need Kubernetes 1.30. With false, each agent can write for all nodes, and create any Event.
admissionPolicies: true

# The TCP port of probes and metrics on each node.
httpPort: 9655

# These two need the Prometheus operator, and monitoring. The labels are for the selectors of your Prometheus.
podMonitor:
  enabled: false
  labels: {}
  interval: "" # such as 30s; default: the interval of Prometheus
prometheusRule:
  enabled: false
  labels: {}

# The number or share of nodes whose agents an upgrade replaces at once. Beyond 1,000 nodes use a number, such as 10.
maxUnavailable: 10%
# The next three values are merged over their defaults in templates/_defaults.tpl; a list replaces the default list.
updateStrategy: {} # of the DaemonSet, such as {type: OnDelete}; maxSurge must be 0, because a node runs only one agent
securityContext: {} # of the agent's container, such as {appArmorProfile: {type: Unconfined}}
initResources: {} # of the init container that installs the plugins, such as {limits: {memory: 128Mi}}
resources: # of the agent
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

# Replaces the agents by pods that remove the network from their nodes. Such a pod waits until the node does not have
# attached pods, and is ready when the node is clean. "helm uninstall" alone leaves the network on the nodes.
#
# With true, "helm uninstall" ends with a Job that removes the annotations cnikit.io/tunnel, cnikit.io/underlay-address,
# cnikit.io/public-address and data.cnikit.io/* (also if you wrote them), and the agents' conditions of Nodes and Pods.
# Skip it with --no-hooks, for example if the nodes cannot pull the image.
uninstall: false
