# The directories of the nodes, by the value distribution. A missing key is the same as in default.
default: # containerd and CRI-O from their makers
  conflists: /etc/cni/net.d
  plugins: /opt/cni/bin
  namespaces: /run/netns
  containerd: /run/containerd
  keys: /var/lib/cnikit
kubeadm: {}
kind: {}
k3s: # with --flannel-backend=none, which leaves the directories of containerd at their defaults
  containerd: /run/k3s/containerd
rke2:
  containerd: /run/k3s/containerd
k0s:
  containerd: /run/k0s
microk8s:
  conflists: /var/snap/microk8s/current/args/cni-network
  plugins: /var/snap/microk8s/current/opt/cni/bin
  containerd: /var/snap/microk8s/common/run
debian: # its package containerd
  plugins: /usr/lib/cni
