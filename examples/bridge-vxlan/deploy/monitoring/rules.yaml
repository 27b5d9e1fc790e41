# Alerting rules for Prometheus. The scrape job must be named cnikit.
# A fault that all agents see raises only one alert.
# See https://github.com/cnikit/cnikit/blob/main/docs/run/monitor.md#prometheus-and-grafana
groups:
  - name: cnikit
    rules:
      - alert: CnikitAgentDown
        expr: up{job=~"(.*/)?cnikit"} == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The agent at {{ $labels.instance }} does not answer.
          description: Traffic continues, but the node misses changes to other nodes. Read the agent's log.
          runbook_url: https://github.com/cnikit/cnikit/blob/main/docs/design/overlay.md#when-the-agent-is-down
      - alert: CnikitNodeNotReady
        expr: cnikit_agent_ready == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: New pods cannot get a network at {{ $labels.instance }}.
          description: Kubernetes may evict its pods after five minutes. Run cnikit-agent check there.
          runbook_url: https://github.com/cnikit/cnikit/blob/main/docs/run/troubleshooting.md#a-node-is-not-ready
      - alert: CnikitAddressesRunOut
        expr: cnikit_agent_pod_addresses{state="used"} / ignoring (state) sum without (state) (cnikit_agent_pod_addresses) > 0.9
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Pods use {{ $value | humanizePercentage }} of the {{ $labels.family }} addresses at {{ $labels.instance }}.
          description: New pods cannot start once all are taken. Run cnikit-agent gc -dry-run there to find stale leases, or lower maxPods.
          runbook_url: https://github.com/cnikit/cnikit/blob/main/docs/run/troubleshooting.md#pod-ips-run-out
      - alert: CnikitSourceDown
        expr: count by (job) (cnikit_overlay_source_up == 0)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The list of nodes is unavailable to {{ $value }} agents.
          description: They keep using the last known nodes. Check the API server and the agents' RBAC permissions.
          runbook_url: https://github.com/cnikit/cnikit/blob/main/docs/design/overlay.md#when-the-api-server-fails
      - alert: CnikitPoliciesNotListed
        expr: count by (job) (cnikit_policy_listed == 0)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Listing Pods, Namespaces or NetworkPolicies has not finished on {{ $value }} agents.
          description: Their rules are out of date, and may deny allowed pods on other nodes. Check the API server and the agents' RBAC permissions.
          runbook_url: https://github.com/cnikit/cnikit/blob/main/docs/design/overlay.md#when-the-api-server-fails
      - alert: CnikitPoliciesOnlyAudited
        expr: count by (job, pod_namespace) (cnikit_policy_audit_mode)
        for: 30m
        labels: {severity: info}
        annotations:
          summary: Policies are not enforced for the namespace {{ $labels.pod_namespace }} on {{ $value }} nodes.
          description: Audit mode lets denied packets pass. The namespace * means the whole cluster. Turn audit mode off once cnikit_policy_audited_packets_total no longer rises.
          runbook_url: https://github.com/cnikit/cnikit/blob/main/docs/run/network-policy.md#audit-mode
      - alert: CnikitKeysFailing
        expr: cnikit_reconcile_keys{state="failing"} > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The agent at {{ $labels.instance }} cannot reconcile {{ $labels.target }}.
          description: Run cnikit-agent status there to see the errors.
          runbook_url: https://github.com/cnikit/cnikit/blob/main/docs/reference/finding-codes.md#target-failing
      - alert: CnikitConstantDrift
        expr: increase(cnikit_reconcile_drift_repaired_total[10m]) > 5
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Another program keeps changing {{ $labels.target }} at {{ $labels.instance }}.
          description: Tell the host's network manager to ignore cnikit's interfaces.
          runbook_url: https://github.com/cnikit/cnikit/blob/main/docs/run/prepare-hosts.md#network-managers
      - alert: CnikitNodeProblems
        expr: max by (job, kind) (cnikit_overlay_problems{kind!~"stale|unreachable|no-handshake"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Nodes have problems of the kind {{ $labels.kind }}.
          description: Their pods may be cut off. Run cnikit-agent status for the affected nodes and the fix.
          runbook_url: https://github.com/cnikit/cnikit/blob/main/docs/reference/agent.md#kinds-of-problems
      - alert: CnikitPeersUnreachable
        expr: count by (job) (cnikit_probe_unreachable_peers > 0)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Pings to other nodes fail for {{ $value }} agents.
          description: A node is down, or a firewall drops the tunnel. Run cnikit-agent status to see which nodes.
          runbook_url: https://github.com/cnikit/cnikit/blob/main/docs/run/troubleshooting.md#pods-on-different-nodes-cannot-talk
      - alert: CnikitHandshakesMissing
        expr: count by (job) (cnikit_wireguard_peers{state="no_handshake"} > 0)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: WireGuard peers do not answer {{ $value }} agents.
          description: A node is down, or a firewall drops the WireGuard port. Run cnikit-agent status to see which nodes.
          runbook_url: https://github.com/cnikit/cnikit/blob/main/docs/run/encrypt-traffic.md#check-that-it-works
      - alert: CnikitKeyRotationPending
        expr: cnikit_wireguard_rotation_pending == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The agent at {{ $labels.instance }} still uses its old key.
          description: It has not been able to publish its next key. Run cnikit-agent status there.
          runbook_url: https://github.com/cnikit/cnikit/blob/main/docs/run/encrypt-traffic.md#keys
      - alert: CnikitBackendChangeUnfinished
        expr: count by (job) (cnikit_agent_tunnel_info{also_receive!=""})
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: Both VXLAN and WireGuard are in use for {{ $value }} agents.
          description: Their nodes still accept unencrypted packets. Finish the switch between the two backends.
          runbook_url: https://github.com/cnikit/cnikit/blob/main/docs/run/encrypt-traffic.md#a-running-cluster
      - alert: CnikitHooksLost
        expr: cnikit_extension_attachments_broken > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The agent at {{ $labels.instance }} cannot repair the eBPF hooks of {{ $value }} interfaces or cgroups.
          description: Packets may pass without required hooks. Run cnikit-agent status there for the cause and the fix.
          runbook_url: https://github.com/cnikit/cnikit/blob/main/docs/reference/finding-codes.md#ebpf-extensions
      - alert: CnikitHostNeedsAttention
        expr: cnikit_agent_warnings > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The host at {{ $labels.instance }} has faults that the agent does not repair.
          description: Run cnikit-agent check there.
          runbook_url: https://github.com/cnikit/cnikit/blob/main/docs/reference/finding-codes.md
