# Alerts for Plinth's metrics (plinthd --metrics, tgtd --metrics). Add this file to rule_files in Prometheus.

groups:
  - name: plinth
    rules:
      - alert: PlinthDown
        expr: up == 0 and on (job, instance) last_over_time(plinth_degraded[1d])
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: the node daemon is not responding"
          description: "Run `plinth cluster explain NODE` on another node to see what happened."

      - alert: PlinthDegraded
        expr: plinth_degraded > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} reports {{ $value }} problems"
          description: "Run `plinth status` on that node to list them with their causes."

      - alert: PlinthDiskFailing
        expr: plinth_disk_healthy == 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.device }} on {{ $labels.instance }} reports a SMART or NVMe health problem"
          description: "Run `plinth status` on that node for the cause and the disk's pool."

      - alert: PlinthPoolFillsUp
        expr: plinth_pool_full_in_seconds < 2 * 86400
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "Pool {{ $labels.pool }} will be full in {{ $value | humanizeDuration }} at its present rate"

      - alert: PlinthMirrorLate
        expr: plinth_pool_mirror_age_seconds{role!="promoted"} > plinth_pool_mirror_max_age_seconds
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The last copy of mirror {{ $labels.pool }}/{{ $labels.mirror }} is {{ $value | humanizeDuration }} old"

      - alert: PlinthHostPathLost
        expr: 0 < plinth_pool_host_paths < quantile_over_time(0.9, plinth_pool_host_paths[1d])
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Host {{ $labels.host }} has only {{ $value }} of its usual paths to pool {{ $labels.pool }}"

      - alert: PlinthSlowVolume
        expr: rate(plinth_pool_volume_command_seconds_total[5m]) / rate(plinth_pool_volume_commands_total[5m]) > 0.5
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.pool }}/{{ $labels.volume }}: the mean {{ $labels.direction }} latency exceeds 500 ms"
          description: "`plinth top` shows whether a rate limit, the disk or the peer causes it."

      - alert: PlinthDiskErrors
        expr: increase(plinth_target_unit_errors_total[10m]) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.target }} LUN {{ $labels.lun }} on {{ $labels.instance }}: I/O errors on the backing store"
          description: "The daemon's log names the file or device, and the error."

      - alert: PlinthDiskOffline
        expr: plinth_target_unit_online == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.target }} LUN {{ $labels.lun }} on {{ $labels.instance }} is offline: its backing store is unavailable"

      - alert: PlinthSlowDisk
        expr: >-
          histogram_quantile(0.99, sum by (instance, target, lun, le) (rate(plinth_target_unit_latency_seconds_bucket[5m]))) > 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.target }} LUN {{ $labels.lun }} on {{ $labels.instance }}: 99th percentile latency exceeds 1 s"

      - alert: PlinthSessionDown
        expr: plinth_initiator_session_up == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has lost its session to {{ $labels.target }} at {{ $labels.portal }}"

      - alert: PlinthPathDown
        expr: plinth_initiator_path_up == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: a path to {{ $labels.device }} is down ({{ $labels.portal }})"

      - alert: PlinthDiskWaits
        expr: plinth_attached == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: {{ $labels.path }} is waiting for {{ $labels.device }}"
          description: "`plinth explain {{ $labels.path }}` shows the cause."

      - alert: PlinthReplicaAlone
        expr: plinth_replica_connected == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: {{ $labels.device }} ({{ $labels.resource }}) is not connected to its peer"
          description: "`plinth replica explain {{ $labels.resource }}` shows the cause."

      - alert: PlinthReplicaDiskBad
        expr: plinth_replica_disk_state{state=~"Diskless|Failed|Outdated"} == 1
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: the disk of {{ $labels.device }} ({{ $labels.resource }}) is {{ $labels.state }}"
          description: "`plinth replica explain {{ $labels.resource }}` shows what to do."

      - alert: PlinthReplicaWaits
        expr: plinth_replica_suspended == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: I/O to {{ $labels.device }} ({{ $labels.resource }}) is suspended"
          description: "`plinth replica explain {{ $labels.resource }}` shows what it is waiting for."

      - alert: PlinthVolumeDegraded
        expr: plinth_volume_degraded == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: {{ $labels.group }}/{{ $labels.volume }} is degraded"
          description: "`plinth status` shows what is missing."

      - alert: PlinthVolumeFull
        expr: plinth_volume_data_ratio > 0.9 or plinth_volume_metadata_ratio > 0.9
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: the pool or snapshot {{ $labels.group }}/{{ $labels.volume }} is {{ $value | humanizePercentage }} full"
          description: "Extend it with `lvextend`."

      - alert: PlinthFileSystemWithdrawn
        expr: plinth_gfs2_withdrawn == 1
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has withdrawn from the GFS2 file system at {{ $labels.path }}"
          description: "`plinth gfs2 status` shows the cause."

      - alert: PlinthFileSystemWaits
        expr: plinth_gfs2_waiting == 1 or plinth_gfs2_frozen == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: the GFS2 file system at {{ $labels.path }} is blocked"
          description: "`plinth gfs2 status` shows what it is waiting for."

      - alert: PlinthNoQuorum
        expr: plinth_cluster_quorate == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is in a cluster partition without quorum"
          description: "`plinth cluster explain` shows the cause."

      - alert: PlinthNotFenced
        expr: plinth_cluster_fence_victims > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} failed nodes are not fenced yet, which blocks recovery of their resources"
          description: "`plinth cluster status` lists them; see docs/concepts/fencing.md."

      - alert: PlinthFencingFails
        expr: increase(plinth_cluster_fence_failures_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: a fence device is failing"
          description: "`plinth fence --drill` tests all fence devices without fencing any node."

      - alert: PlinthNodeMissing
        expr: plinth_cluster_link_up == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has lost contact with {{ $labels.node }}"
          description: "`plinth cluster explain {{ $labels.node }}` shows what happened."

      - alert: PlinthClusterPathDown
        expr: plinth_cluster_path_up == 0 and on (job, instance, node) plinth_cluster_link_up == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot reach {{ $labels.node }} at {{ $labels.address }}"

      - alert: PlinthSlowFailover
        expr: plinth_cluster_last_failover_seconds > plinth_cluster_failover_budget_seconds
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: the last failover took {{ $value }} s, which exceeds the failover budget"

      - alert: PlinthServiceDown
        expr: plinth_service_up == 0 and plinth_service_disabled == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.service }} is enabled but not running"
          description: "`plinth service explain {{ $labels.service }}` shows the cause."

      - alert: PlinthServiceFails
        expr: plinth_service_failures > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.resource }} has failed {{ $value }} times on {{ $labels.node }}"
          description: "`pcs status` shows the agent's messages; `pcs resource cleanup` clears the failures."

      - alert: PlinthServiceFrozen
        expr: plinth_service_frozen == 1
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.service }} has been frozen for an hour: it is not monitored and will not fail over"
          description: "Unfreeze it with `clusvcadm -U`."

      - alert: PlinthLvsUnserved
        expr: plinth_lvs_service_served == 0 or plinth_lvs_service_quorum == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: {{ $labels.service }} has too few real servers"
          description: "`plinth lvs status` shows the results of their health checks."

      - alert: PlinthLvsServerDown
        expr: plinth_lvs_server_up == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: {{ $labels.server }} of {{ $labels.service }} is down"

      - alert: PlinthLvsTableFull
        expr: plinth_lvs_entries > 0.9 * plinth_lvs_capacity
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: the connection table is nearly full; once it is full, new connections are dropped"
          description: "`plinth lvs path --connections N` enlarges the table and keeps existing connections."

      - alert: PlinthLvsNotShared
        expr: plinth_lvs_sync_problems > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: connections would not survive a failover of this director"
          description: "`plinth lvs status` shows which directors are not responding."
