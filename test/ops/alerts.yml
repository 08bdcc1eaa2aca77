# Tests of .ops/alerts.yml for `promtool test rules`, which guide.sh runs.
#
# A series has one value for each scrape. "1x3" stands for four values of 1, and
# "0+20x3" for 0, 20, 40 and 60. After a failed scrape, a node's metrics are
# "stale", and then absent, which is written "_".
rule_files: [../../.ops/alerts.yml]
evaluation_interval: 15s

tests:
  - name: A node is killed three times a minute for an hour, and misses no scrape
    interval: 20s
    input_series:
      - series: up{job="estoraje", instance="a"}
        values: 1x540
      - series: estoraje_start_time_seconds{job="estoraje", instance="a"}
        values: 0+20x180 3600x359
    alert_rule_test:
      - eval_time: 5m
        alertname: NodeRestarts
        exp_alerts: &a_restarts
          - exp_labels: { job: estoraje, instance: a, severity: warning }
            exp_annotations: { summary: a keeps restarting. Its messages say why. }
      - { eval_time: 60m, alertname: NodeRestarts, exp_alerts: *a_restarts }
      - { eval_time: 95m, alertname: NodeRestarts, exp_alerts: [] }

  # Each return comes just in time to reset the five minutes of NodeDown.
  - name: A node reads its logs for minutes, and is killed soon after it listens
    interval: 1m
    input_series:
      - series: up{job="estoraje", instance="a"}
        values: 1 0x4 1 0x4 1 0x4 1 0x4 1 0x4 1 0x4 1 0x4
      - series: estoraje_start_time_seconds{job="estoraje", instance="a"}
        values: 0 stale _x4 60 stale _x4 420 stale _x4 780 stale _x4 1140 stale _x4
          1500 stale _x4 1860 stale _x4
    alert_rule_test:
      - { eval_time: 25m, alertname: NodeRestarts, exp_alerts: *a_restarts }
      - { eval_time: 41m, alertname: NodeRestarts, exp_alerts: *a_restarts }

  - name: All nodes are upgraded, and then the machine of one is rebooted
    interval: 1m
    input_series:
      - series: up{job="estoraje", instance="a"}
        values: 1x4 0 1x8 0x2 1x42
      - series: estoraje_start_time_seconds{job="estoraje", instance="a"}
        values: 0x4 stale 300x8 stale _x2 1020x42
      - series: up{job="estoraje", instance="b"}
        values: 1x6 0 1x52
      - series: estoraje_start_time_seconds{job="estoraje", instance="b"}
        values: 0x6 stale 420x52
      - series: up{job="estoraje", instance="c"}
        values: 1x60
      - series: estoraje_start_time_seconds{job="estoraje", instance="c"}
        values: 0x8 540x51
    promql_expr_test:
      - eval_time: 60m
        expr: count_over_time(ALERTS{alertstate="firing"}[1h])
        exp_samples: []

  - name: All nodes go down, one after the other, and then one returns
    interval: 1m
    input_series:
      - { series: 'up{job="estoraje", instance="a"}', values: 1x1 0x17 1x9 }
      - { series: 'up{job="estoraje", instance="b"}', values: 1x3 0x25 }
      - { series: 'up{job="estoraje", instance="c"}', values: 1x9 0x19 }
      - { series: 'up{job="other", instance="d"}', values: 1x29 }
    alert_rule_test:
      - { eval_time: 9m, alertname: AllNodesDown, exp_alerts: [] }
      - eval_time: 11m
        alertname: AllNodesDown
        exp_alerts:
          - exp_labels: { job: estoraje, severity: critical }
            exp_annotations: { summary: No node responds. }
      - { eval_time: 20m, alertname: AllNodesDown, exp_alerts: [] }

  - name: A slow upgrade, in which each node stops as soon as the previous one is back
    interval: 1m
    input_series:
      - { series: 'up{job="estoraje", instance="a"}', values: 1 0x9 1x29 }
      - { series: 'up{job="estoraje", instance="b"}', values: 1x10 0x9 1x19 }
      - { series: 'up{job="estoraje", instance="c"}', values: 1x20 0x9 1x9 }
    promql_expr_test:
      - eval_time: 40m
        expr: count_over_time(ALERTS{severity="critical"}[1h])
        exp_samples: []
