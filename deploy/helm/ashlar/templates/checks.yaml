{{- with .Values }}
{{- if eq .storage.enabled (not (empty .api)) }}
{{- fail "set either `api`, to the addresses of an existing cluster, or `storage.enabled`" }}
{{- end }}
{{- if and .storage.enabled (or (empty .storage.devices) (empty .storage.firstMachine)) }}
{{- fail "storage nodes need `storage.devices` and `storage.firstMachine`" }}
{{- end }}
{{- if and (eq .driver.transport "iscsi") (ne .driver.hostKeys "none") }}
{{- fail "iSCSI would bypass the NVMe keys of the machines: set `driver.hostKeys` to none" }}
{{- end }}
{{- if eq .secrets.operator .secrets.viewer }}
{{- fail "`secrets.viewer` must differ from `secrets.operator`, because every machine gets it" }}
{{- end }}
{{- if has .secrets.monitor (list .secrets.operator .secrets.viewer) }}
{{- fail "`secrets.monitor` must differ from the other Secrets, because Prometheus gets it" }}
{{- end }}
{{- if and .monitoring.podMonitor (not .storage.enabled) }}
{{- fail "`monitoring.podMonitor` needs `storage.enabled`; scrape external nodes as the manual's monitoring chapter shows" }}
{{- end }}
{{- end }}
