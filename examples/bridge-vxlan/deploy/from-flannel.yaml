# Helm values for a cluster that runs flannel. Copy this file and add your own.
# See https://github.com/cnikit/cnikit/blob/main/docs/run/migrate-from-flannel.md

flannel: beside

# flannel ignores NetworkPolicies, so existing ones might cut off running pods. Turn this on after the migration.
networkPolicy: false

# Keep these values and flags after the migration.
acceptForward: true # replaces flannel's rules in FORWARD
translateSources: true # as flannel does for nodes and routed clients
port: 8472 # flannel's port, which your firewalls already allow; the tunnels have different VNIs
extraArgs:
  - -network=cbr0 # the name in flannel's conflist: old and new pods share the leases
