# Alerts for Plinth's metrics (plinthd --metrics, tgtd --metrics). Copy it to where Prometheus' rule_files look.

groups:
  - name: plinth
    rules:
      - alert: PlinthDown
        expr: up == 0 and on (job, instance) last_over_time(plinth_degraded[1d])
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: its node daemon does not answer"
          description: "The other nodes say what became of it: `plinth cluster explain NODE`."

      - alert: PlinthDegraded
        expr: plinth_degraded > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: {{ $value }} things are not as they should be"
          description: "`plinth status` on that node lists them, and says why."

      - alert: PlinthDiskErrors
        expr: increase(plinth_target_unit_errors_total[10m]) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.target }} LUN {{ $labels.lun }} on {{ $labels.instance }}: its disk fails commands"
          description: "The daemon's log names the file or device, and the error."

      - alert: PlinthDiskOffline
        expr: plinth_target_unit_online == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.target }} LUN {{ $labels.lun }} on {{ $labels.instance }} has no disk behind it"

      - alert: PlinthSlowDisk
        expr: >-
          histogram_quantile(0.99, sum by (instance, target, lun, le) (rate(plinth_target_unit_latency_seconds_bucket[5m]))) > 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.target }} LUN {{ $labels.lun }} on {{ $labels.instance }}: commands take more than a second"

      - alert: PlinthSessionDown
        expr: plinth_initiator_session_up == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has lost {{ $labels.target }} at {{ $labels.portal }}"

      - alert: PlinthPathDown
        expr: plinth_initiator_path_up == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: a path of {{ $labels.device }} is down ({{ $labels.portal }})"

      - alert: PlinthDiskWaits
        expr: plinth_attached == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: {{ $labels.path }} waits for {{ $labels.device }}"
          description: "`plinth explain {{ $labels.path }}` says why."

      - alert: PlinthReplicaAlone
        expr: plinth_replica_connected == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: {{ $labels.device }} ({{ $labels.resource }}) is not connected to its peer"
          description: "`plinth replica explain {{ $labels.resource }}` says why."

      - alert: PlinthReplicaDiskBad
        expr: plinth_replica_disk_state{state=~"Diskless|Failed|Outdated"} == 1
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: the disk of {{ $labels.device }} ({{ $labels.resource }}) is {{ $labels.state }}"
          description: "`plinth replica explain {{ $labels.resource }}` says what to do."

      - alert: PlinthReplicaWaits
        expr: plinth_replica_suspended == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: requests to {{ $labels.device }} ({{ $labels.resource }}) wait"
          description: "`plinth replica explain {{ $labels.resource }}` says for what."

      - alert: PlinthVolumeDegraded
        expr: plinth_volume_degraded == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: {{ $labels.group }}/{{ $labels.volume }} is not as it should be"
          description: "`plinth status` says what it lacks."

      - alert: PlinthVolumeFull
        expr: plinth_volume_data_ratio > 0.9 or plinth_volume_metadata_ratio > 0.9
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: the pool or snapshot {{ $labels.group }}/{{ $labels.volume }} is {{ $value | humanizePercentage }} full"
          description: "`lvextend` gives it more room."

      - alert: PlinthFileSystemWithdrawn
        expr: plinth_gfs2_withdrawn == 1
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has withdrawn from the GFS2 at {{ $labels.path }}"
          description: "`plinth gfs2 status` says why."

      - alert: PlinthFileSystemWaits
        expr: plinth_gfs2_waiting == 1 or plinth_gfs2_frozen == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: the GFS2 at {{ $labels.path }} stands still"
          description: "`plinth gfs2 status` says for what it waits."

      - alert: PlinthNoQuorum
        expr: plinth_cluster_quorate == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is on a side of its cluster that may not go on"
          description: "`plinth cluster explain` says why."

      - alert: PlinthNotFenced
        expr: plinth_cluster_fence_victims > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} lost nodes are not fenced yet, and what they had waits"
          description: "`plinth cluster status` names them; see docs/concepts/fencing.md."

      - alert: PlinthFencingFails
        expr: increase(plinth_cluster_fence_failures_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: a fence device does not do its work"
          description: "`plinth fence --drill` tries all of them, without fencing anybody."

      - alert: PlinthNodeMissing
        expr: plinth_cluster_link_up == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} hears nothing of {{ $labels.node }}"
          description: "`plinth cluster explain {{ $labels.node }}` says what happened."

      - alert: PlinthClusterPathDown
        expr: plinth_cluster_path_up == 0 and on (job, instance, node) plinth_cluster_link_up == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} does not reach {{ $labels.node }} at {{ $labels.address }}"

      - alert: PlinthSlowFailover
        expr: plinth_cluster_last_failover_seconds > plinth_cluster_failover_budget_seconds
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: the last failover took {{ $value }} s, more than its configuration allows"

      - alert: PlinthServiceDown
        expr: plinth_service_up == 0 and plinth_service_disabled == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.service }} is to run, and does not"
          description: "`plinth service explain {{ $labels.service }}` says why."

      - alert: PlinthServiceFails
        expr: plinth_service_failures > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.resource }} has failed {{ $value }} times on {{ $labels.node }}"
          description: "`pcs status` has the agent's words; `pcs resource cleanup` forgets them."

      - alert: PlinthServiceFrozen
        expr: plinth_service_frozen == 1
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.service }} has been frozen for an hour: nobody watches it or takes it over"
          description: "`clusvcadm -U` ends that."

      - alert: PlinthLvsUnserved
        expr: plinth_lvs_service_served == 0 or plinth_lvs_service_quorum == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: {{ $labels.service }} has too few real servers"
          description: "`plinth lvs status` has what their checks say."

      - alert: PlinthLvsServerDown
        expr: plinth_lvs_server_up == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: {{ $labels.server }} of {{ $labels.service }} is down"

      - alert: PlinthLvsTableFull
        expr: plinth_lvs_entries > 0.9 * plinth_lvs_room
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: the table of connections is nearly full; then new ones are dropped"
          description: "`plinth lvs path --connections N` makes more room, and keeps those that there are."

      - alert: PlinthLvsNotShared
        expr: plinth_lvs_sync_problems > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: connections would not survive a failover of this director"
          description: "`plinth lvs status` says who is not heard."
