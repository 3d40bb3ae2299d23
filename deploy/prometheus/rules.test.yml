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
              runbook: docs/operating/runbooks.md#nothingdecided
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
            exp_annotations: {summary: "node-1: the node will use up its disk within three days", runbook: docs/operating/runbooks.md#diskfillssoon}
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
            exp_annotations: {summary: "node-1: the node refuses events, because its disk is nearly full", runbook: docs/operating/runbooks.md#disklow}
      - eval_time: 2m
        alertname: DiskFull
        exp_alerts:
          - exp_labels: {severity: critical, node: node-1}
            exp_annotations: {summary: "node-1: the node neither votes nor writes, because its disk is full", runbook: docs/operating/runbooks.md#diskfull}
  - name: an unwritable audit log raises an alert
    interval: 1m
    input_series:
      - {series: 'cybermesh_audit_log_failing{node="node-1"}', values: 0 1}
    alert_rule_test:
      - {eval_time: 0m, alertname: AuditLogFailing, exp_alerts: []}
      - eval_time: 1m
        alertname: AuditLogFailing
        exp_alerts:
          - exp_labels: {severity: critical, node: node-1}
            exp_annotations: {summary: "node-1: the node answers no request, because it cannot write its audit log", runbook: docs/operating/runbooks.md#auditlogfailing}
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
            exp_annotations: {summary: "node-1: the node is fetching a snapshot", runbook: docs/operating/runbooks.md#joinstuck}
  - name: only records that stay missing after a join raise an alert
    interval: 1m
    input_series:
      - {series: 'cybermesh_storage_missing_records{node="node-1"}', values: 3x10}
      - {series: 'cybermesh_storage_missing_records{node="node-2"}', values: 0x4 3x2 0x2}
    alert_rule_test:
      - eval_time: 6m
        alertname: RecordsMissing
        exp_alerts:
          - exp_labels: {severity: critical, node: node-1}
            exp_annotations: {summary: "node-1: the node lacks 3 of the records that Kafka has not confirmed", runbook: docs/operating/runbooks.md#recordsmissing}
  - name: slow rolling maintenance warns after the first node and is critical after the second
    interval: 1m
    input_series:
      - {series: 'cybermesh_storage_kept_seconds{node="node-1", window="events"}', values: 86400x9 _x70 0+60x100}
      - {series: 'cybermesh_storage_kept_seconds{node="node-2", window="events"}', values: 86400x89 _x70 0+60x20}
      - {series: 'cybermesh_storage_kept_seconds{node="node-3", window="events"}', values: 86400x180}
      - {series: 'cybermesh_storage_kept_seconds{node="node-4", window="events"}', values: 9000000x180}
    alert_rule_test:
      - {eval_time: 70m, alertname: EventsDropped, exp_alerts: []}
      - eval_time: 82m
        alertname: EventsDropped
        exp_alerts:
          - exp_labels: {severity: warning, node: node-1}
            exp_annotations: {summary: "node-1: the node has lost its older events; the event history covers 0 h", runbook: docs/operating/runbooks.md#eventsdropped}
      - {eval_time: 150m, alertname: EventHistoryAtRisk, exp_alerts: []}
      - eval_time: 165m
        alertname: EventHistoryAtRisk
        exp_alerts: &history
          - exp_labels: {severity: critical}
            exp_annotations: {summary: "more than a third of the nodes lack the older events; stop all maintenance", runbook: docs/operating/runbooks.md#eventhistoryatrisk}
  - name: new nodes in the place of two old nodes put the history at risk
    interval: 1m
    input_series:
      - {series: 'cybermesh_storage_kept_seconds{node="node-1", window="events"}', values: 86400x9}
      - {series: 'cybermesh_storage_kept_seconds{node="node-2", window="events"}', values: 86400x19}
      - {series: 'cybermesh_storage_kept_seconds{node="node-3", window="events"}', values: 86400x30}
      - {series: 'cybermesh_storage_kept_seconds{node="node-4", window="events"}', values: 86400x30}
      - {series: 'cybermesh_storage_kept_seconds{node="node-5", window="events"}', values: _x10 0+60x20}
      - {series: 'cybermesh_storage_kept_seconds{node="node-6", window="events"}', values: _x20 0+60x10}
    alert_rule_test:
      - {eval_time: 19m, alertname: EventHistoryAtRisk, exp_alerts: []}
      - {eval_time: 30m, alertname: EventHistoryAtRisk, exp_alerts: *history}
  - name: only stores that stay above a limit raise an alert
    interval: 1m
    input_series:
      - {series: 'cybermesh_storage_bytes{node="node-1"}', values: 1100x20}
      - {series: 'cybermesh_storage_max_bytes{node="node-1"}', values: 1000x20}
      - {series: 'cybermesh_storage_bytes{node="node-2"}', values: 1100x20}
      - {series: 'cybermesh_storage_max_bytes{node="node-2"}', values: 0x20}
      - {series: 'cybermesh_storage_bytes{node="node-3"}', values: 1100x9 900x10}
      - {series: 'cybermesh_storage_max_bytes{node="node-3"}', values: 1000x20}
    alert_rule_test:
      - {eval_time: 9m, alertname: StoresAboveLimit, exp_alerts: []}
      - eval_time: 16m
        alertname: StoresAboveLimit
        exp_alerts:
          - exp_labels: {severity: warning, node: node-1}
            exp_annotations: {summary: "node-1: the stores have 0 MiB, which exceeds storage.max_gib", runbook: docs/operating/runbooks.md#storesabovelimit}
  - name: a delayed sink warns, and a stopped sink raises only the critical alert
    interval: 1m
    input_series:
      - {series: 'cybermesh_forward_delay_seconds{sink="away"}', values: 0+60x10}
      - {series: 'cybermesh_forward_stopped{sink="away"}', values: 0x10}
      - {series: 'cybermesh_forward_delay_seconds{sink="gap"}', values: 0+60x10}
      - {series: 'cybermesh_forward_stopped{sink="gap"}', values: 1x10}
      - {series: 'up{job="cybermesh-forward", instance="host:7450"}', values: 1 1 0x8}
    alert_rule_test:
      - {eval_time: 2m, alertname: ForwardDelayed, exp_alerts: []}
      - eval_time: 4m
        alertname: ForwardDelayed
        exp_alerts:
          - exp_labels: {severity: warning, sink: away}
            exp_annotations: {summary: "the sink away is more than a minute behind", runbook: docs/operating/runbooks.md#forwarddelayed}
      - eval_time: 4m
        alertname: ForwardStopped
        exp_alerts:
          - exp_labels: {severity: critical, sink: gap}
            exp_annotations: {summary: "the sink gap has stopped; see the forwarder's log", runbook: docs/operating/runbooks.md#forwardstopped}
      - eval_time: 4m
        alertname: ForwardDown
        exp_alerts:
          - exp_labels: {severity: warning, job: cybermesh-forward, instance: "host:7450"}
            exp_annotations: {summary: "the forwarder host:7450 does not answer", runbook: docs/operating/runbooks.md#forwarddown}
  - name: a dead letter of a sink warns for 15 minutes, also if it precedes the first scrape
    interval: 1m
    input_series:
      - {series: 'cybermesh_forward_dead_letters_total{sink="siem"}', values: 1x29 2x30}
    alert_rule_test:
      - eval_time: 1m
        alertname: ForwardDeadLetters
        exp_alerts: &refused
          - exp_labels: {severity: warning, sink: siem}
            exp_annotations: {summary: "records of the sink siem became dead letters", runbook: docs/operating/runbooks.md#forwarddeadletters}
      - {eval_time: 20m, alertname: ForwardDeadLetters, exp_alerts: []}
      - {eval_time: 31m, alertname: ForwardDeadLetters, exp_alerts: *refused}
      - {eval_time: 50m, alertname: ForwardDeadLetters, exp_alerts: []}
