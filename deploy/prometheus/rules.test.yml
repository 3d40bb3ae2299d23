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
