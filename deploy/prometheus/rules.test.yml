# promtool test rules deploy/prometheus/rules.test.yml
rule_files: [rules.yml]
evaluation_interval: 10s
tests:
  - name: a total outage raises a critical alert
    interval: 10s
    input_series:
      - series: cybermesh_engine_certified_height{job="cybermesh", node="node-1"}
        values: 1+1x18 stale
    alert_rule_test:
      - {eval_time: 3m, alertname: NothingDecided, exp_alerts: []}
      - eval_time: 4m
        alertname: NothingDecided
        exp_alerts: &critical
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: no block was decided for more than a minute, or no node answers
              runbook: docs/runbooks.md#nothingdecided
      - {eval_time: 30m, alertname: NothingDecided, exp_alerts: *critical}
  - name: a disk that reaches its reserve after 75 hours raises a warning three days before
    interval: 1m
    input_series:
      - {series: 'cybermesh_disk_free_bytes{node="node-1"}', values: 5500-1x300}
      - {series: 'cybermesh_disk_reserve_bytes{node="node-1"}', values: 1000x300}
    alert_rule_test:
      - {eval_time: 3h, alertname: DiskFillsSoon, exp_alerts: []}
      - eval_time: 4h10m
        alertname: DiskFillsSoon
        exp_alerts:
          - exp_labels: {severity: warning, node: node-1}
            exp_annotations: {summary: "node-1 will use up its disk within three days", runbook: docs/runbooks.md#diskfillssoon}
  - name: each limit of the disk has its alert
    interval: 1m
    input_series:
      - {series: 'cybermesh_disk_state{node="node-1"}', values: 0 1 2}
    alert_rule_test:
      - {eval_time: 0m, alertname: DiskLow, exp_alerts: []}
      - {eval_time: 1m, alertname: DiskFull, exp_alerts: []}
      - eval_time: 1m
        alertname: DiskLow
        exp_alerts:
          - exp_labels: {severity: critical, node: node-1}
            exp_annotations: {summary: "node-1 refuses events, because its disk is nearly full", runbook: docs/runbooks.md#disklow}
      - eval_time: 2m
        alertname: DiskFull
        exp_alerts:
          - exp_labels: {severity: critical, node: node-1}
            exp_annotations: {summary: "node-1 neither votes nor writes, because its disk is full", runbook: docs/runbooks.md#diskfull}
  - name: only a long join raises an alert
    interval: 1m
    input_series:
      - {series: 'cybermesh_join_active{node="node-1"}', values: 1x20}
    alert_rule_test:
      - {eval_time: 9m, alertname: JoinStuck, exp_alerts: []}
      - eval_time: 11m
        alertname: JoinStuck
        exp_alerts:
          - exp_labels: {severity: critical, node: node-1}
            exp_annotations: {summary: "node-1 has needed a snapshot for ten minutes", runbook: docs/runbooks.md#joinstuck}
