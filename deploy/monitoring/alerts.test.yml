# Unit tests of alerts.yml, for `promtool test rules`. Each fault begins after 20 minutes. Its alert must not fire
# before its delay has passed. Node b, where present, has no quorum, and always reports the fault.
rule_files: [alerts.yml]
tests:
  - interval: 1m
    input_series:
      - series: up{job="east", instance="a"}
        values: 1x19 0x20
      - series: ashlar_data_path_up{job="east", instance="a"}
        values: 1x19 _x20
      - series: up{job="unrelated", instance="x"}
        values: 0x40
    alert_rule_test:
      - { alertname: AshlarNodeUnreachable, eval_time: 24m }
      - alertname: AshlarNodeUnreachable
        eval_time: 25m
        exp_alerts:
          - exp_labels: { severity: warning, job: "east", instance: "a" }
            exp_annotations:
              summary: "Prometheus cannot scrape a"
              description: "Check the node, and the token and CA of the scrape job."
  - interval: 1m
    input_series:
      - series: ashlar_cluster_quorum{job="east", instance="a"}
        values: 1x19 0x20
    alert_rule_test:
      - { alertname: AshlarNoQuorum, eval_time: 20m }
      - alertname: AshlarNoQuorum
        eval_time: 21m
        exp_alerts:
          - exp_labels: { severity: critical, code: no_quorum, job: "east", instance: "a" }
            exp_annotations:
              summary: "a has no quorum"
              description: "Restore the nodes that `ashlar status` lists as unreachable. Details: `ashlar explain no_quorum`."
  - interval: 1m
    input_series:
      - series: up{job="east", instance="a"}
        values: 1x19 0x20
      - series: ashlar_data_path_up{job="east", instance="a"}
        values: 1x19 _x20
      - series: up{job="unrelated", instance="x"}
        values: 0x40
    alert_rule_test:
      - { alertname: AshlarClusterUnreachable, eval_time: 21m }
      - alertname: AshlarClusterUnreachable
        eval_time: 22m
        exp_alerts:
          - exp_labels: { severity: critical, job: "east" }
            exp_annotations:
              summary: "No node of east responds"
              description: "Check the site and its network. No other alert can fire meanwhile."
  - interval: 1m
    input_series:
      - series: ashlar_master_key_missing{job="east", member="c", instance="a"}
        values: 0x19 1x20
      - series: ashlar_master_key_missing{job="east", member="c", instance="b"}
        values: 1x40
      - series: ashlar_cluster_quorum{job="east", instance="a"}
        values: 1x40
    alert_rule_test:
      - { alertname: AshlarMasterKeyMissing, eval_time: 21m }
      - alertname: AshlarMasterKeyMissing
        eval_time: 22m
        exp_alerts:
          - exp_labels: { severity: critical, job: "east", member: "c" }
            exp_annotations:
              summary: "Node c cannot read a master key"
              description: "Correct its key source before it restarts; see `ashlar master-key status`."
  - interval: 1m
    input_series:
      - series: ashlar_cluster_member_up{job="east", member="c", instance="a"}
        values: 0x19 0x20
      - series: ashlar_cluster_member_maintenance{job="east", member="c", instance="a"}
        values: 1x19 0x20
      - series: ashlar_cluster_member_up{job="east", member="c", instance="b"}
        values: 0x40
      - series: ashlar_cluster_member_maintenance{job="east", member="c", instance="b"}
        values: 0x40
      - series: ashlar_cluster_quorum{job="east", instance="a"}
        values: 1x40
      - series: ashlar_cluster_quorum{job="east", instance="b"}
        values: 0x40
    alert_rule_test:
      - { alertname: AshlarNodeDown, eval_time: 21m }
      - alertname: AshlarNodeDown
        eval_time: 22m
        exp_alerts:
          - exp_labels: { severity: warning, job: "east", member: "c" }
            exp_annotations:
              summary: "Node c is down"
              description: "Start the node. `ashlar status` says whether it is safe to remove."
  - interval: 1m
    input_series:
      - series: ashlar_data_path_up{job="east", instance="a"}
        values: 1x19 0x20
    alert_rule_test:
      - { alertname: AshlarDataPathDown, eval_time: 21m }
      - alertname: AshlarDataPathDown
        eval_time: 22m
        exp_alerts:
          - exp_labels: { severity: critical, code: reactor_hung, job: "east", instance: "a" }
            exp_annotations:
              summary: "The reactors of a do not respond"
              description: "Check /healthz and the log of the node. Details: `ashlar explain reactor_hung`."
  - interval: 1m
    input_series:
      # The leader changes while the alert is pending.
      - series: ashlar_findings{job="east", instance="a", code="needed_node_down", severity="unavailable"}
        values: _x20 1 stale
      - series: ashlar_findings{job="east", instance="c", code="needed_node_down", severity="unavailable"}
        values: _x21 1x20
      - series: ashlar_findings{job="east", instance="b", code="no_quorum", severity="unavailable"}
        values: 1x40
    alert_rule_test:
      - { alertname: AshlarUnavailable, eval_time: 20m }
      - alertname: AshlarUnavailable
        eval_time: 21m
        exp_alerts:
          - exp_labels: { severity: critical, job: "east", code: needed_node_down }
            exp_annotations:
              summary: "Some data cannot be read or written: needed_node_down"
              description: "`ashlar status` has the remedy. See `ashlar explain needed_node_down`."
  - interval: 1m
    input_series:
      # The leader changes while the alert is pending.
      - series: ashlar_findings{job="east", instance="a", code="device_failed", severity="degraded"}
        values: _x20 1 stale
      - series: ashlar_findings{job="east", instance="c", code="device_failed", severity="degraded"}
        values: _x21 1x20
      - series: ashlar_findings{job="east", instance="b", code="no_quorum", severity="unavailable"}
        values: 1x40
    alert_rule_test:
      - { alertname: AshlarDegraded, eval_time: 34m }
      - alertname: AshlarDegraded
        eval_time: 35m
        exp_alerts:
          - exp_labels: { severity: warning, job: "east", code: device_failed }
            exp_annotations:
              summary: "The cluster is degraded: device_failed"
              description: "`ashlar status` has the remedy. See `ashlar explain device_failed`."
  - interval: 1m
    input_series:
      # The leader changes while the alert is pending.
      - series: ashlar_findings{job="east", instance="a", code="drain_blocked", severity="warning"}
        values: _x20 1 stale
      - series: ashlar_findings{job="east", instance="c", code="drain_blocked", severity="warning"}
        values: _x21 1x20
      - series: ashlar_findings{job="east", instance="b", code="no_quorum", severity="unavailable"}
        values: 1x40
    alert_rule_test:
      - { alertname: AshlarWarning, eval_time: 34m }
      - alertname: AshlarWarning
        eval_time: 35m
        exp_alerts:
          - exp_labels: { severity: info, job: "east", code: drain_blocked }
            exp_annotations:
              summary: "The cluster needs attention: drain_blocked"
              description: "`ashlar status` has the remedy. See `ashlar explain drain_blocked`."
  - interval: 1m
    input_series:
      - series: ashlar_device_up{job="east", instance="a", device="/dev/sdb"}
        values: 1x19 0x20
    alert_rule_test:
      - { alertname: AshlarDeviceDown, eval_time: 20m }
      - alertname: AshlarDeviceDown
        eval_time: 21m
        exp_alerts:
          - exp_labels: { severity: warning, job: "east", instance: "a", device: "/dev/sdb" }
            exp_annotations:
              summary: "Device /dev/sdb of a has failed or is missing"
              description: "Reconnect or replace it."
  - interval: 1m
    input_series:
      - series: ashlar_controller_critical_warning{job="east", instance="a", pci="0000:3b:00.0"}
        values: 0x19 4x20
    alert_rule_test:
      - { alertname: AshlarControllerWarning, eval_time: 24m }
      - alertname: AshlarControllerWarning
        eval_time: 25m
        exp_alerts:
          - exp_labels: { severity: warning, job: "east", instance: "a", pci: "0000:3b:00.0" }
            exp_annotations:
              summary: "NVMe controller 0000:3b:00.0 of a reports a critical warning"
              description: "Check its temperature and wear."
  - interval: 1m
    input_series:
      - series: ashlar_space_low{job="east", instance="a"}
        values: 0x19 1x20
    alert_rule_test:
      - { alertname: AshlarSpaceLow, eval_time: 24m }
      - alertname: AshlarSpaceLow
        eval_time: 25m
        exp_alerts:
          - exp_labels: { severity: critical, job: "east", instance: "a" }
            exp_annotations:
              summary: "The pool of a is nearly full"
              description: "Add a device, or delete snapshots and volumes."
  - interval: 1m
    input_series:
      - series: ashlar_loss_shortfall_bytes{job="east", instance="a"}
        values: 0x19 4096x20
      - series: ashlar_loss_shortfall_bytes{job="east", instance="b"}
        values: 4096x40
      - series: ashlar_cluster_quorum{job="east", instance="a"}
        values: 1x40
      - series: ashlar_cluster_quorum{job="east", instance="b"}
        values: 0x40
    alert_rule_test:
      - { alertname: AshlarNoSpareCapacity, eval_time: 34m }
      - alertname: AshlarNoSpareCapacity
        eval_time: 35m
        exp_alerts:
          - exp_labels: { severity: warning, code: no_spare_capacity, job: "east" }
            exp_annotations:
              summary: "The cluster could not heal the loss of its largest node"
              description: "Add capacity; see `ashlar plan lose NODE`. Details: `ashlar explain no_spare_capacity`."
  - interval: 1m
    input_series:
      - series: ashlar_scrub_corruptions{job="east", instance="a"}
        values: 0x19 3x20
    alert_rule_test:
      - { alertname: AshlarCorruptData, eval_time: 24m }
      - alertname: AshlarCorruptData
        eval_time: 25m
        exp_alerts:
          - exp_labels: { severity: critical, job: "east", instance: "a" }
            exp_annotations:
              summary: "a has corrupt data that is not repaired"
              description: "`ashlar status` names the groups."
  - interval: 1m
    input_series:
      - series: ashlar_volume_failed_commands_total{job="east", instance="a", volume="db"}
        values: 7x19 8+1x20
    alert_rule_test:
      - { alertname: AshlarCommandsFailing, eval_time: 29m }
      - alertname: AshlarCommandsFailing
        eval_time: 30m
        exp_alerts:
          - exp_labels: { severity: warning, job: "east", instance: "a", volume: "db" }
            exp_annotations:
              summary: "Hosts keep receiving errors from volume db"
              description: "See `ashlar why VOLUME`."
  - interval: 1m
    input_series:
      - series: ashlar_schedule_overdue{job="east", group="db", instance="a"}
        values: 0x19 1x20
      - series: ashlar_schedule_overdue{job="east", group="db", instance="b"}
        values: 1x40
      - series: ashlar_cluster_quorum{job="east", instance="a"}
        values: 1x40
      - series: ashlar_cluster_quorum{job="east", instance="b"}
        values: 0x40
    alert_rule_test:
      - { alertname: AshlarSnapshotOverdue, eval_time: 24m }
      - alertname: AshlarSnapshotOverdue
        eval_time: 25m
        exp_alerts:
          - exp_labels: { severity: warning, job: "east", group: "db" }
            exp_annotations:
              summary: "The scheduled snapshot of group db is overdue"
              description: "See `ashlar schedule list`."
  - interval: 1m
    input_series:
      - series: ashlar_backup_failing{job="east", group="db", repository="s3", instance="a"}
        values: 0x19 1x20
      - series: ashlar_backup_failing{job="east", group="db", repository="s3", instance="b"}
        values: 1x40
      - series: ashlar_cluster_quorum{job="east", instance="a"}
        values: 1x40
      - series: ashlar_cluster_quorum{job="east", instance="b"}
        values: 0x40
    alert_rule_test:
      - { alertname: AshlarBackupFailing, eval_time: 34m }
      - alertname: AshlarBackupFailing
        eval_time: 35m
        exp_alerts:
          - exp_labels: { severity: warning, code: backup_failed, job: "east", group: "db", repository: "s3" }
            exp_annotations:
              summary: "The last backup of group db to s3 has failed"
              description: "See `ashlar operation list --kind backup`. Details: `ashlar explain backup_failed`."
  - interval: 1m
    input_series:
      - series: ashlar_backup_overdue{job="east", group="db", repository="s3", instance="a"}
        values: 0x19 1x20
      - series: ashlar_backup_overdue{job="east", group="db", repository="s3", instance="b"}
        values: 1x40
      - series: ashlar_cluster_quorum{job="east", instance="a"}
        values: 1x40
      - series: ashlar_cluster_quorum{job="east", instance="b"}
        values: 0x40
    alert_rule_test:
      - { alertname: AshlarBackupOverdue, eval_time: 34m }
      - alertname: AshlarBackupOverdue
        eval_time: 35m
        exp_alerts:
          - exp_labels: { severity: warning, code: backup_overdue, job: "east", group: "db", repository: "s3" }
            exp_annotations:
              summary: "The backup of group db to s3 is overdue"
              description: "See `ashlar operation list --kind backup`. Details: `ashlar explain backup_overdue`."
  - interval: 1m
    input_series:
      - series: ashlar_backup_damaged{job="east", group="db", repository="s3", instance="a"}
        values: 0x9 2x10
      - series: ashlar_backup_catalog_rebuilt{job="east", group="db", repository="s3", instance="a"}
        values: 0x20
      - series: ashlar_cluster_quorum{job="east", instance="a"}
        values: 1x20
    alert_rule_test:
      - { alertname: AshlarBackupDamaged, eval_time: 9m }
      - alertname: AshlarBackupDamaged
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: warning, job: "east", group: "db", repository: "s3" }
            exp_annotations:
              summary: "The backups of group db in s3 have damaged objects"
              description: "See `ashlar backup status`."
  - interval: 1m
    input_series:
      - series: ashlar_remote_up{job="east", remote="west", instance="a"}
        values: 1x19 0x20
      - series: ashlar_remote_up{job="east", remote="west", instance="b"}
        values: 0x40
      - series: ashlar_cluster_quorum{job="east", instance="a"}
        values: 1x40
      - series: ashlar_cluster_quorum{job="east", instance="b"}
        values: 0x40
    alert_rule_test:
      - { alertname: AshlarRemoteUnreachable, eval_time: 24m }
      - alertname: AshlarRemoteUnreachable
        eval_time: 25m
        exp_alerts:
          - exp_labels: { severity: warning, code: remote_unreachable, job: "east", remote: "west" }
            exp_annotations:
              summary: "The paired cluster west is unreachable"
              description: "See `ashlar remote list`. Details: `ashlar explain remote_unreachable`."
  - interval: 1m
    input_series:
      - series: ashlar_mirror_lag_seconds{job="east", group="db", remote="west", instance="a"}
        values: 20x19 90x20
      - series: ashlar_mirror_lag_limit_seconds{job="east", group="db", remote="west", instance="a"}
        values: 60x19 60x20
      - series: ashlar_mirror_lag_seconds{job="east", group="db", remote="west", instance="b"}
        values: 90x40
      - series: ashlar_mirror_lag_limit_seconds{job="east", group="db", remote="west", instance="b"}
        values: 60x40
      - series: ashlar_cluster_quorum{job="east", instance="a"}
        values: 1x40
      - series: ashlar_cluster_quorum{job="east", instance="b"}
        values: 0x40
    alert_rule_test:
      - { alertname: AshlarMirrorLagging, eval_time: 24m }
      - alertname: AshlarMirrorLagging
        eval_time: 25m
        exp_alerts:
          - exp_labels: { severity: warning, code: mirror_lagging, job: "east", group: "db", remote: "west" }
            exp_annotations:
              summary: "The replica of group db exceeds its lag limit"
              description: "Check the link, and see `ashlar mirror show GROUP`. Details: `ashlar explain mirror_lagging`."
  - interval: 1m
    input_series:
      - series: ashlar_mirror_healthy{job="east", group="db", remote="west", instance="a"}
        values: 1x19 0x20
      - series: ashlar_mirror_healthy{job="east", group="db", remote="west", instance="b"}
        values: 0x40
      - series: ashlar_cluster_quorum{job="east", instance="a"}
        values: 1x40
      - series: ashlar_cluster_quorum{job="east", instance="b"}
        values: 0x40
    alert_rule_test:
      - { alertname: AshlarMirrorUnhealthy, eval_time: 34m }
      - alertname: AshlarMirrorUnhealthy
        eval_time: 35m
        exp_alerts:
          - exp_labels: { severity: warning, job: "east", group: "db", remote: "west" }
            exp_annotations:
              summary: "The mirror does not protect group db"
              description: "See `ashlar mirror show GROUP`."
  - interval: 1m
    input_series:
      - series: ashlar_mirror_split_brain{job="east", group="db", remote="west", instance="a"}
        values: 0x19 1x20
      - series: ashlar_mirror_split_brain{job="east", group="db", remote="west", instance="b"}
        values: 1x40
      - series: ashlar_cluster_quorum{job="east", instance="a"}
        values: 1x40
      - series: ashlar_cluster_quorum{job="east", instance="b"}
        values: 0x40
    alert_rule_test:
      - { alertname: AshlarSplitBrain, eval_time: 20m }
      - alertname: AshlarSplitBrain
        eval_time: 21m
        exp_alerts:
          - exp_labels: { severity: critical, code: mirror_split_brain, job: "east", group: "db", remote: "west" }
            exp_annotations:
              summary: "Group db has diverged from its counterpart in west"
              description: "Decide which site has the valid data, and demote the other. Details: `ashlar explain mirror_split_brain`."
  - interval: 1m
    input_series:
      - series: ashlar_certificate_warning{certificate="api", instance="a"}
        values: 0x19 1x20
    alert_rule_test:
      - { alertname: AshlarCertificateExpiring, eval_time: 34m }
      - alertname: AshlarCertificateExpiring
        eval_time: 35m
        exp_alerts:
          - exp_labels: { severity: warning, certificate: "api", instance: "a" }
            exp_annotations:
              summary: "The api certificate of a expires soon or is unusable"
              description: "See `ashlar status`."
