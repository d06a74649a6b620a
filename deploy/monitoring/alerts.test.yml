# Unit tests of alerts.yml, for `promtool test rules`. Each fault begins after 20 minutes. Exactly one alert must fire.
# The value counts the evaluations in which it has fired: 26, less its delay in minutes.
rule_files: [alerts.yml]
tests:
  - name: no node responds
    interval: 1m
    input_series:
      - series: up{job="east", instance="b"}
        values: 1x19 0x30
      - series: ashlar_data_path_up{job="east", instance="b"}
        values: 1x19 stale
      - series: up{job="unrelated", instance="x"}
        values: 0x50
    promql_expr_test:
      - expr: sum without (alertstate, job) (count_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 45m
        exp_samples:
          - labels: '{alertname="AshlarClusterUnreachable", severity="critical"}'
            value: 24
  - name: the quorum is lost
    interval: 1m
    input_series:
      - series: up{job="east", instance="b"}
        values: 1x19 0x30
      - series: ashlar_data_path_up{job="east", instance="b"}
        values: 1x19 stale
      - series: up{job="east", instance="a"}
        values: 1x50
      - series: ashlar_cluster_quorum{job="east", instance="a"}
        values: 1x19 0x30
      - series: ashlar_cluster_quorum{job="east", instance="c"}
        values: 1x19 0x30
      - series: ashlar_findings{job="east", instance="a", code="no_quorum", severity="unavailable"}
        values: _x20 1x30
    promql_expr_test:
      - expr: sum without (alertstate, job) (count_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 45m
        exp_samples:
          - labels: '{alertname="AshlarNoQuorum", severity="critical", code="no_quorum"}'
            value: 25
  - name: only the scrape fails
    interval: 1m
    input_series:
      - series: up{job="east", instance="b"}
        values: 1x19 0x30
      - series: ashlar_data_path_up{job="east", instance="b"}
        values: 1x19 stale
      - series: up{job="east", instance="a"}
        values: 1x50
      - series: ashlar_cluster_quorum{job="east", instance="a"}
        values: 1x50
    promql_expr_test:
      - expr: sum without (alertstate, job) (count_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 45m
        exp_samples:
          - labels: '{alertname="AshlarNodeUnreachable", severity="warning", instance="b"}'
            value: 21
  - name: a node is down
    interval: 1m
    input_series:
      - series: up{job="east", instance="b"}
        values: 1x19 0x30
      - series: ashlar_data_path_up{job="east", instance="b"}
        values: 1x19 stale
      - series: up{job="east", instance="a"}
        values: 1x50
      - series: ashlar_cluster_quorum{job="east", instance="a"}
        values: 1x50
      - series: ashlar_findings{job="east", instance="a", code="node_down", severity="degraded"}
        values: _x20 1x30
    promql_expr_test:
      - expr: sum without (alertstate, job) (count_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 45m
        exp_samples:
          - labels: '{alertname="AshlarDegraded", severity="warning", code="node_down"}'
            value: 21
  - name: a node is down for maintenance
    interval: 1m
    input_series:
      - series: up{job="east", instance="b"}
        values: 1x19 0x30
      - series: ashlar_data_path_up{job="east", instance="b"}
        values: 1x19 stale
      - series: up{job="east", instance="a"}
        values: 1x50
      - series: ashlar_cluster_quorum{job="east", instance="a"}
        values: 1x50
      - series: ashlar_findings{job="east", instance="a", code="node_in_maintenance", severity="degraded"}
        values: _x20 1x30
    promql_expr_test:
      - expr: sum without (alertstate, job) (count_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 45m
        exp_samples:
          - labels: '{alertname="AshlarNotice", severity="info", code="node_in_maintenance"}'
            value: 11
  - name: a minority is cut off, and the leader changes
    interval: 1m
    input_series:
      - series: ashlar_cluster_quorum{job="east", instance="a"}
        values: 1x50
      - series: ashlar_cluster_quorum{job="east", instance="b"}
        values: 1x19 0x30
      - series: ashlar_findings{job="east", instance="a", code="needed_node_down", severity="unavailable"}
        values: _x20 1 stale
      - series: ashlar_findings{job="east", instance="c", code="needed_node_down", severity="unavailable"}
        values: _x21 1x30
    promql_expr_test:
      - expr: sum without (alertstate, job) (count_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 45m
        exp_samples:
          - labels: '{alertname="AshlarUnavailable", severity="critical", code="needed_node_down"}'
            value: 25
  - name: a disk fails
    interval: 1m
    input_series:
      - series: ashlar_device_up{job="east", instance="a"}
        values: 1x19 0x30
      - series: ashlar_findings{job="east", instance="a", code="device_failed", severity="degraded"}
        values: _x20 1x30
    promql_expr_test:
      - expr: sum without (alertstate, job) (count_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 45m
        exp_samples:
          - labels: '{alertname="AshlarDegraded", severity="warning", code="device_failed"}'
            value: 21
  - name: a reactor hangs
    interval: 1m
    input_series:
      - series: ashlar_data_path_up{job="east", instance="a"}
        values: 1x19 0x30
      - series: ashlar_findings{job="east", instance="a", code="reactor_hung", severity="degraded"}
        values: _x20 1x30
      - series: ashlar_findings{job="east", instance="a", code="node_without_lease", severity="degraded"}
        values: _x20 1x30
    promql_expr_test:
      - expr: sum without (alertstate, job) (count_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 45m
        exp_samples:
          - labels: '{alertname="AshlarAtRisk", severity="critical", code="reactor_hung"}'
            value: 24
  - name: space is low
    interval: 1m
    input_series:
      - series: ashlar_space_low{job="east", instance="a"}
        values: 0x19 1x30
      - series: ashlar_findings{job="east", instance="a", code="space_low", severity="warning"}
        values: _x20 1x30
    promql_expr_test:
      - expr: sum without (alertstate, job) (count_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 45m
        exp_samples:
          - labels: '{alertname="AshlarAtRisk", severity="critical", code="space_low"}'
            value: 24
  - name: one of two low pools is full
    interval: 1m
    input_series:
      - series: ashlar_findings{job="east", instance="a", code="space_low", severity="warning"}
        values: _x20 1x30
      - series: ashlar_findings{job="east", instance="a", code="space_low", severity="unavailable"}
        values: _x20 1x30
      - series: ashlar_volume_failed_commands_total{job="east", instance="a", volume="db"}
        values: 0x19 1+1x30
    promql_expr_test:
      - expr: sum without (alertstate, job) (count_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 45m
        exp_samples:
          - labels: '{alertname="AshlarUnavailable", severity="critical", code="space_low"}'
            value: 25
  - name: hosts read corrupt blocks
    interval: 1m
    input_series:
      - series: ashlar_findings{job="east", instance="a", code="blocks_corrupt", severity="unavailable"}
        values: _x20 1x30
      - series: ashlar_findings{job="east", instance="a", code="io_medium_errors", severity="unavailable"}
        values: _x20 1x30
      - series: ashlar_volume_failed_commands_total{job="east", instance="a", volume="db"}
        values: 0x19 1+1x30
    promql_expr_test:
      - expr: sum without (alertstate, job) (count_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 45m
        exp_samples:
          - labels: '{alertname="AshlarUnavailable", severity="critical", code="blocks_corrupt"}'
            value: 25
  - name: commands fail now and then
    interval: 1m
    input_series:
      - series: ashlar_volume_failed_commands_total{job="east", instance="a", volume="db"}
        values: 0x19 1+1x30
    promql_expr_test:
      - expr: sum without (alertstate, job) (count_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 45m
        exp_samples:
          - labels: '{alertname="AshlarCommandsFailing", severity="warning", volume="db"}'
            value: 16
  - name: a mirror has a split brain
    interval: 1m
    input_series:
      - series: ashlar_cluster_quorum{job="east", instance="a"}
        values: 1x50
      - series: ashlar_mirror_split_brain{job="east", instance="a"}
        values: 0x19 1x30
      - series: ashlar_findings{job="east", instance="a", code="mirror_split_brain", severity="degraded"}
        values: _x20 1x30
    promql_expr_test:
      - expr: sum without (alertstate, job) (count_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 45m
        exp_samples:
          - labels: '{alertname="AshlarAtRisk", severity="critical", code="mirror_split_brain"}'
            value: 24
  - name: a backup fails
    interval: 1m
    input_series:
      - series: ashlar_cluster_quorum{job="east", instance="a"}
        values: 1x50
      - series: ashlar_backup_failing{job="east", instance="a"}
        values: 0x19 1x30
      - series: ashlar_findings{job="east", instance="a", code="backup_failed", severity="warning"}
        values: _x20 1x30
    promql_expr_test:
      - expr: sum without (alertstate, job) (count_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 45m
        exp_samples:
          - labels: '{alertname="AshlarWarning", severity="warning", code="backup_failed"}'
            value: 11
