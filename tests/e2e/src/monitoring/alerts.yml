# For `promtool test rules`: checks that each non-trivial alert fires when it should, and only then.
rule_files: [plinth.rules.yml]
tests:
  - name: PlinthDown fires for a daemon that went down, but not for other jobs
    interval: 1m
    input_series:
      - { series: 'up{job="san",instance="web1"}', values: "1 1 0x60" }
      - { series: 'plinth_degraded{job="san",instance="web1"}', values: "0 0 stale" }
      - { series: 'up{job="mail",instance="mx"}', values: "0x62" }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 2m, exp_samples: [] }
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{alertname="PlinthDown",instance="web1"}', value: 1 }]

  - name: a missing node and a single failed path raise different alerts
    interval: 1m
    input_series:
      - { series: 'plinth_cluster_link_up{instance="web1",node="web2"}', values: "0x5" }
      - { series: 'plinth_cluster_path_up{instance="web1",node="web2",address="a"}', values: "0x5" }
      - { series: 'plinth_cluster_link_up{instance="web1",node="web3"}', values: "1x5" }
      - { series: 'plinth_cluster_path_up{instance="web1",node="web3",address="a"}', values: "1x5" }
      - { series: 'plinth_cluster_path_up{instance="web1",node="web3",address="b"}', values: "0x5" }
    promql_expr_test:
      - expr: count by (alertname, node) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - { labels: '{alertname="PlinthNodeMissing",node="web2"}', value: 1 }
          - { labels: '{alertname="PlinthClusterPathDown",node="web3"}', value: 1 }

  - name: a disabled service raises no alert
    interval: 1m
    input_series:
      - { series: 'plinth_service_up{service="web"}', values: "0x5" }
      - { series: 'plinth_service_disabled{service="web"}', values: "0x5" }
      - { series: 'plinth_service_up{service="mail"}', values: "0x5" }
      - { series: 'plinth_service_disabled{service="mail"}', values: "1x5" }
    promql_expr_test:
      - expr: count by (alertname, service) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{ labels: '{alertname="PlinthServiceDown",service="web"}', value: 1 }]

  - name: a disk is slow if more than 1% of its commands take over a second
    interval: 1m
    input_series:
      - { series: 'plinth_target_unit_latency_seconds_bucket{lun="1",le="1.0"}', values: "0+90x20" }
      - { series: 'plinth_target_unit_latency_seconds_bucket{lun="1",le="4.0"}', values: "0+100x20" }
      - { series: 'plinth_target_unit_latency_seconds_bucket{lun="1",le="+Inf"}', values: "0+100x20" }
      - { series: 'plinth_target_unit_latency_seconds_bucket{lun="2",le="1.0"}', values: "0+999x20" }
      - { series: 'plinth_target_unit_latency_seconds_bucket{lun="2",le="4.0"}', values: "0+1000x20" }
      - { series: 'plinth_target_unit_latency_seconds_bucket{lun="2",le="+Inf"}', values: "0+1000x20" }
    promql_expr_test:
      - expr: count by (alertname, lun) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{ labels: '{alertname="PlinthSlowDisk",lun="1"}', value: 1 }]

  - name: the alert for a full pool shows its usage
    interval: 1m
    input_series:
      - { series: 'plinth_volume_data_ratio{instance="web1",group="data",volume="pool"}', values: "0.5x2" }
      - { series: 'plinth_volume_metadata_ratio{instance="web1",group="data",volume="pool"}', values: "0.95x2" }
    alert_rule_test:
      - alertname: PlinthVolumeFull
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: warning, instance: web1, group: data, volume: pool }
            exp_annotations:
              summary: "web1: the pool or snapshot data/pool is 95% full"
              description: "Extend it with `lvextend`."

  - name: a lost path raises an alert, but a host that is off or has always had one path does not
    interval: 1m
    input_series:
      - { series: 'plinth_pool_host_paths{pool="tank",host="lost"}', values: "2x20 1x10" }
      - { series: 'plinth_pool_host_paths{pool="tank",host="off"}', values: "2x20 0x10" }
      - { series: 'plinth_pool_host_paths{pool="tank",host="single"}', values: "1x31" }
    promql_expr_test:
      - expr: count by (alertname, host) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{alertname="PlinthHostPathLost",host="lost"}', value: 1 }]
