# Prometheus alert rules for Ashlar. Scrape all nodes of a cluster in one job, and each cluster in its own.
#
# Every node reports the figures of the whole cluster. The rules merge them into one alert, and ignore nodes
# without a quorum, whose figures may be out of date.
groups:
  - name: ashlar-cluster
    rules:
      - alert: AshlarNodeUnreachable
        expr: up == 0 and on (job, instance) last_over_time(ashlar_data_path_up[1d])
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}"
          description: "Check the node, and the token and CA of the scrape job."
      - alert: AshlarNoQuorum
        expr: ashlar_cluster_quorum == 0
        for: 1m
        labels: { severity: critical, code: no_quorum }
        annotations:
          summary: "{{ $labels.instance }} has no quorum"
          description: "Restore the nodes that `ashlar status` lists as unreachable. Details: `ashlar explain no_quorum`."
      - alert: AshlarClusterUnreachable
        expr: max by (job) (up) == 0 and on (job) last_over_time(ashlar_data_path_up[1d])
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "No node of {{ $labels.job }} responds"
          description: "Check the site and its network. No other alert can fire meanwhile."
      - alert: AshlarNodeDown
        expr: >-
          max by (job, member) ((ashlar_cluster_member_up + ashlar_cluster_member_maintenance)
          and on (job, instance) ashlar_cluster_quorum == 1) == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.member }} is down"
          description: "Start the node. `ashlar status` says whether it is safe to remove."
      - alert: AshlarMasterKeyMissing
        expr: max by (job, member) (ashlar_master_key_missing and on (job, instance) ashlar_cluster_quorum == 1) == 1
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "Node {{ $labels.member }} cannot read a master key"
          description: "Correct its key source before it restarts; see `ashlar master-key status`."
      - alert: AshlarDataPathDown
        expr: ashlar_data_path_up == 0
        for: 2m
        labels: { severity: critical, code: reactor_hung }
        annotations:
          summary: "The reactors of {{ $labels.instance }} do not respond"
          description: "Check /healthz and the log of the node. Details: `ashlar explain reactor_hung`."
  # These cover every code of a finding. The other rules name single objects, or need no leader.
  - name: ashlar-findings
    rules:
      - alert: AshlarUnavailable
        expr: max by (job, code) (ashlar_findings{severity="unavailable", code!="no_quorum"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Some data cannot be read or written: {{ $labels.code }}"
          description: "`ashlar status` has the remedy. See `ashlar explain {{ $labels.code }}`."
      - alert: AshlarDegraded
        expr: max by (job, code) (ashlar_findings{severity="degraded"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The cluster is degraded: {{ $labels.code }}"
          description: "`ashlar status` has the remedy. See `ashlar explain {{ $labels.code }}`."
      - alert: AshlarWarning
        expr: max by (job, code) (ashlar_findings{severity="warning"}) > 0
        for: 15m
        labels: { severity: info }
        annotations:
          summary: "The cluster needs attention: {{ $labels.code }}"
          description: "`ashlar status` has the remedy. See `ashlar explain {{ $labels.code }}`."
  - name: ashlar-storage
    rules:
      - alert: AshlarDeviceDown
        expr: ashlar_device_up == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Device {{ $labels.device }} of {{ $labels.instance }} has failed or is missing"
          description: "Reconnect or replace it."
      - alert: AshlarControllerWarning
        expr: ashlar_controller_critical_warning > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "NVMe controller {{ $labels.pci }} of {{ $labels.instance }} reports a critical warning"
          description: "Check its temperature and wear."
      - alert: AshlarSpaceLow
        expr: ashlar_space_low == 1
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "The pool of {{ $labels.instance }} is nearly full"
          description: "Add a device, or delete snapshots and volumes."
      - alert: AshlarNoSpareCapacity
        expr: >-
          max by (job) (ashlar_loss_shortfall_bytes
          and on (job, instance) ashlar_cluster_quorum == 1) > 0
        for: 15m
        labels: { severity: warning, code: no_spare_capacity }
        annotations:
          summary: "The cluster could not heal the loss of its largest node"
          description: "Add capacity; see `ashlar plan lose NODE`. Details: `ashlar explain no_spare_capacity`."
      - alert: AshlarCorruptData
        expr: ashlar_scrub_corruptions > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has corrupt data that is not repaired"
          description: "`ashlar status` names the groups."
      - alert: AshlarCommandsFailing
        expr: rate(ashlar_volume_failed_commands_total[5m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Hosts keep receiving errors from volume {{ $labels.volume }}"
          description: "See `ashlar why VOLUME`."
  - name: ashlar-protection
    rules:
      - alert: AshlarSnapshotOverdue
        expr: >-
          max by (job, group) (ashlar_schedule_overdue
          and on (job, instance) ashlar_cluster_quorum == 1) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The scheduled snapshot of group {{ $labels.group }} is overdue"
          description: "See `ashlar schedule list`."
      - alert: AshlarBackupFailing
        expr: >-
          max by (job, group, repository) (ashlar_backup_failing
          and on (job, instance) ashlar_cluster_quorum == 1) == 1
        for: 15m
        labels: { severity: warning, code: backup_failed }
        annotations:
          summary: "The last backup of group {{ $labels.group }} to {{ $labels.repository }} has failed"
          description: "See `ashlar operation list --kind backup`. Details: `ashlar explain backup_failed`."
      - alert: AshlarBackupOverdue
        expr: >-
          max by (job, group, repository) (ashlar_backup_overdue
          and on (job, instance) ashlar_cluster_quorum == 1) == 1
        for: 15m
        labels: { severity: warning, code: backup_overdue }
        annotations:
          summary: "The backup of group {{ $labels.group }} to {{ $labels.repository }} is overdue"
          description: "See `ashlar operation list --kind backup`. Details: `ashlar explain backup_overdue`."
      - alert: AshlarBackupDamaged
        expr: >-
          max by (job, group, repository) ((ashlar_backup_damaged + ashlar_backup_catalog_rebuilt)
          and on (job, instance) ashlar_cluster_quorum == 1) > 0
        labels: { severity: warning }
        annotations:
          summary: "The backups of group {{ $labels.group }} in {{ $labels.repository }} have damaged objects"
          description: "See `ashlar backup status`."
      - alert: AshlarRemoteUnreachable
        expr: max by (job, remote) (ashlar_remote_up and on (job, instance) ashlar_cluster_quorum == 1) == 0
        for: 5m
        labels: { severity: warning, code: remote_unreachable }
        annotations:
          summary: "The paired cluster {{ $labels.remote }} is unreachable"
          description: "See `ashlar remote list`. Details: `ashlar explain remote_unreachable`."
      - alert: AshlarMirrorLagging
        expr: >-
          min by (job, group, remote) ((ashlar_mirror_lag_seconds - ashlar_mirror_lag_limit_seconds)
          and on (job, instance) ashlar_cluster_quorum == 1) > 0
        for: 5m
        labels: { severity: warning, code: mirror_lagging }
        annotations:
          summary: "The replica of group {{ $labels.group }} exceeds its lag limit"
          description: "Check the link, and see `ashlar mirror show GROUP`. Details: `ashlar explain mirror_lagging`."
      - alert: AshlarMirrorUnhealthy
        expr: >-
          max by (job, group, remote) (ashlar_mirror_healthy
          and on (job, instance) ashlar_cluster_quorum == 1) == 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The mirror does not protect group {{ $labels.group }}"
          description: "See `ashlar mirror show GROUP`."
      - alert: AshlarSplitBrain
        expr: >-
          max by (job, group, remote) (ashlar_mirror_split_brain
          and on (job, instance) ashlar_cluster_quorum == 1) == 1
        for: 1m
        labels: { severity: critical, code: mirror_split_brain }
        annotations:
          summary: "Group {{ $labels.group }} has diverged from its counterpart in {{ $labels.remote }}"
          description: "Decide which site has the valid data, and demote the other. Details: `ashlar explain mirror_split_brain`."
      - alert: AshlarCertificateExpiring
        expr: ashlar_certificate_warning == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The {{ $labels.certificate }} certificate of {{ $labels.instance }} expires soon or is unusable"
          description: "See `ashlar status`."
