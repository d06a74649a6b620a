# Prometheus alert rules for Ashlar. Scrape all nodes of a cluster in one job, and each cluster in its own.
#
# The leader exports the findings of the cluster, and each code raises one alert. The rules of the first group cover
# only what no finding can report.
groups:
  - name: ashlar-cluster
    rules:
      - alert: AshlarClusterUnreachable
        expr: max by (job) (up) == 0 and on (job) last_over_time(ashlar_data_path_up[1d])
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "No node of {{ $labels.job }} responds"
          description: "Check the site and its network. No other alert can fire meanwhile."
      # If only a minority lacks the quorum, the leader has a finding about those nodes.
      - alert: AshlarNoQuorum
        expr: max by (job) (ashlar_cluster_quorum) == 0
        for: 1m
        labels: { severity: critical, code: no_quorum }
        annotations:
          summary: "{{ $labels.job }} has no quorum"
          description: "Restore the nodes that `ashlar status` lists as unreachable. Details: `ashlar explain no_quorum`."
      # A fault of the scrape, not of the node. If this node is the leader, no finding reaches Prometheus.
      - alert: AshlarNodeUnreachable
        expr: >-
          up == 0 and on (job, instance) last_over_time(ashlar_data_path_up[1d])
          and on (job) ashlar_cluster_quorum == 1
          unless on (job) ashlar_findings{severity!="warning",
          code=~"many_nodes_down|needed_node_down|node_down|node_in_maintenance|node_unresponsive"} > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}"
          description: "Check the node, and the token and CA of the scrape job."
      # A finding about failed commands lasts 5 s, so sporadic errors need a rule of their own.
      - alert: AshlarCommandsFailing
        expr: >-
          sum by (job, volume) (rate(ashlar_volume_failed_commands_total[5m])) > 0
          unless on (job) ALERTS{alertname=~"AshlarNoQuorum|AshlarUnavailable", alertstate="firing"}
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Hosts keep receiving errors from volume {{ $labels.volume }}"
          description: "See `ashlar why VOLUME`."
  - name: ashlar-findings
    rules:
      # Corruption explains medium errors.
      - alert: AshlarUnavailable
        expr: >-
          max by (job, code) (ashlar_findings{severity="unavailable", code!="no_quorum"}
          unless (ashlar_findings{code="io_medium_errors"}
          and on (job) ashlar_findings{code=~"blocks_corrupt|group_metadata_corrupt"})) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Some data cannot be read or written: {{ $labels.code }}"
          description: "`ashlar status` has the remedy. See `ashlar explain {{ $labels.code }}`."
      # Hosts are still served, but these findings cannot wait until the morning.
      - alert: AshlarAtRisk
        expr: >-
          max by (job, code) (ashlar_findings{severity!="unavailable",
          code=~"master_key_missing|master_key_source_faulty|mirror_split_brain|pool_too_small|reactor_hung|replica_corrupt|space_low"}) > 0
          unless on (job, code) ashlar_findings{severity="unavailable"} > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "Data or its availability is at risk: {{ $labels.code }}"
          description: "`ashlar status` has the remedy. See `ashlar explain {{ $labels.code }}`."
      # A node that hangs or is cut off gives up its lease.
      - alert: AshlarDegraded
        expr: >-
          max by (job, code) (ashlar_findings{severity="degraded",
          code!~"mirror_split_brain|node_in_maintenance|pool_too_small|reactor_hung|space_low"}
          unless (ashlar_findings{code="node_without_lease"}
          and on (job) ashlar_findings{code=~"node_cut_off|reactor_hung"})) > 0
          unless on (job, code) ashlar_findings{severity="unavailable"} > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The cluster is degraded: {{ $labels.code }}"
          description: "`ashlar status` has the remedy. See `ashlar explain {{ $labels.code }}`."
      - alert: AshlarWarning
        expr: >-
          max by (job, code) (ashlar_findings{severity="warning",
          code!~"master_key_missing|master_key_source_faulty|mirror_split_brain|pool_too_small|reactor_hung|replica_corrupt|space_low",
          code!~"host_rotation_unfinished|master_key_rewrapping|mirror_in_transition|node_drained|node_in_maintenance|node_not_upgraded"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The cluster needs attention: {{ $labels.code }}"
          description: "`ashlar status` has the remedy. See `ashlar explain {{ $labels.code }}`."
      # The expected states of work that an operator has begun.
      - alert: AshlarNotice
        expr: >-
          max by (job, code) (ashlar_findings{severity!="unavailable",
          code=~"host_rotation_unfinished|master_key_rewrapping|mirror_in_transition|node_drained|node_in_maintenance|node_not_upgraded"}) > 0
          unless on (job, code) ashlar_findings{severity="unavailable"} > 0
        for: 15m
        labels: { severity: info }
        annotations:
          summary: "A procedure is not finished: {{ $labels.code }}"
          description: "`ashlar status` has the remedy. See `ashlar explain {{ $labels.code }}`."
