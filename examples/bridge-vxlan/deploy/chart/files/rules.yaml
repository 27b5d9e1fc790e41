# Alerting rules for Prometheus: see docs/run/monitor.md. The scrape job must have the name cnikit.
# A fault that all agents see causes one alert.
groups:
  - name: cnikit
    rules:
      - alert: CnikitAgentDown
        expr: up{job=~"(.*/)?cnikit"} == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The agent at {{ $labels.instance }} does not answer.
          description: Traffic continues, but the node misses changes of other nodes. See the log of its pod.
      - alert: CnikitNodeNotReady
        expr: cnikit_agent_ready == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Pods cannot be attached at {{ $labels.instance }}.
          description: Kubernetes may evict its pods after five minutes. Run cnikit-agent check there.
      - alert: CnikitAddressesRunOut
        expr: cnikit_agent_pod_addresses{state="used"} / ignoring (state) sum without (state) (cnikit_agent_pod_addresses) > 0.9
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Pods use {{ $value | humanizePercentage }} of the {{ $labels.family }} addresses at {{ $labels.instance }}.
          description: New pods wait when all are taken. Run cnikit-agent gc -dry-run there for stale leases, or lower maxPods.
      - alert: CnikitSourceDown
        expr: count by (job) (cnikit_overlay_source_up == 0)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The source of nodes is down for {{ $value }} agents.
          description: They use the last nodes. Check the API server and the rights of the agents.
      - alert: CnikitPoliciesNotListed
        expr: count by (job) (cnikit_policy_listed == 0)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: A list of Pods, Namespaces or NetworkPolicies is late for {{ $value }} agents.
          description: They do not update the rules of their nodes, or deny allowed pods of other nodes. Check the API server and the rights of the agents.
      - alert: CnikitPoliciesOnlyAudited
        expr: count by (job, pod_namespace) (cnikit_policy_audit_mode)
        for: 30m
        labels: {severity: info}
        annotations:
          summary: Policies are not enforced for the namespace {{ $labels.pod_namespace }} on {{ $value }} nodes.
          description: Denied packets pass in audit mode; * is the whole cluster. End it when cnikit_policy_audited_packets_total no longer rises.
      - alert: CnikitKeysFailing
        expr: cnikit_reconcile_keys{state="failing"} > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The target {{ $labels.target }} fails at {{ $labels.instance }}.
          description: Run cnikit-agent status there for the keys and their errors.
      - alert: CnikitConstantDrift
        expr: increase(cnikit_reconcile_drift_repaired_total[10m]) > 5
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Another program keeps changing {{ $labels.target }} at {{ $labels.instance }}.
          description: Exclude the interfaces of the network from the network manager.
      - alert: CnikitNodeProblems
        expr: max by (job, kind) (cnikit_overlay_problems{kind!~"stale|unreachable"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Nodes have problems of the kind {{ $labels.kind }}.
          description: Their pods may be cut off. Run cnikit-agent status for the nodes and the way out.
      - alert: CnikitPeersUnreachable
        expr: count by (job) (cnikit_probe_unreachable_peers > 0)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Pings to other nodes fail for {{ $value }} agents.
          description: A node is down, or a firewall drops the tunnel. Run cnikit-agent status for the nodes.
      - alert: CnikitHandshakesMissing
        expr: count by (job) (cnikit_wireguard_peers{state="no_handshake"} > 0)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: WireGuard peers have never answered {{ $value }} agents.
          description: A node is down, or a firewall drops the port of WireGuard. Run cnikit-agent status for the nodes.
      - alert: CnikitKeyRotationPending
        expr: cnikit_wireguard_rotation_pending == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The agent at {{ $labels.instance }} still uses its old key.
          description: Its source does not have the next key. Run cnikit-agent status there.
      - alert: CnikitBackendChangeUnfinished
        expr: count by (job) (cnikit_agent_tunnel_info{also_receive!=""})
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: Both VXLAN and WireGuard are in use for {{ $value }} agents.
          description: Their nodes still accept packets in clear. Finish the steps of docs/run/encrypt-traffic.md.
      - alert: CnikitHooksLost
        expr: cnikit_extension_attachments_broken > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The agent at {{ $labels.instance }} cannot repair the eBPF hooks of {{ $value }} places.
          description: Packets may pass without required hooks. Run cnikit-agent status there for the cause and the way out.
      - alert: CnikitHostNeedsAttention
        expr: cnikit_agent_warnings > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The host at {{ $labels.instance }} has faults that the agent does not repair.
          description: Run cnikit-agent check there.
