# promtool test rules deploy/prometheus/bridge.test.yml
rule_files: [rules.yml]
evaluation_interval: 10s
tests:
  - name: a bridge that stays down or unready warns, and a quick restart does not
    interval: 10s
    input_series:
      - {series: 'up{job="cybermesh-bridge", group="ann", instance="a"}', values: 1x5 0x12}
      - {series: 'up{job="cybermesh-bridge", group="ann", instance="b"}', values: 1x10 0x1 1x5}
      - {series: 'cybermesh_bridge_ready{job="cybermesh-bridge", group="ann", instance="c"}', values: 0x18}
    alert_rule_test:
      - eval_time: 2m
        alertname: BridgeDown
        exp_alerts:
          - exp_labels: {severity: warning, group: ann, instance: a, job: cybermesh-bridge}
            exp_annotations: {summary: "the bridge a does not answer", runbook: docs/operating/runbooks.md#bridgedown}
      - {eval_time: 1m, alertname: BridgeNotReady, exp_alerts: []}
      - eval_time: 3m
        alertname: BridgeNotReady
        exp_alerts:
          - exp_labels: {severity: warning, group: ann, instance: c, job: cybermesh-bridge}
            exp_annotations: {summary: "the bridge c cannot use the nodes or Kafka", runbook: docs/operating/runbooks.md#bridgenotready}
  - name: a group whose bridges are all down is critical, and a takeover in another group is not
    interval: 10s
    input_series:
      - {series: 'up{job="cybermesh-bridge", group="ann", instance="a"}', values: 0x18}
      - {series: 'up{job="cybermesh-bridge", group="bob", instance="b"}', values: 1x18}
      - {series: 'cybermesh_bridge_writer{job="cybermesh-bridge", group="bob", instance="b"}', values: 1x16 0x1}
    alert_rule_test:
      - eval_time: 3m
        alertname: NoBridgeWrites
        exp_alerts:
          - exp_labels: {severity: critical, group: ann}
            exp_annotations: {summary: "no bridge of the group ann writes control.*", runbook: docs/operating/runbooks.md#nobridgewrites}
  - name: a group whose targets have all vanished is critical, and a replaced pod is not
    interval: 10s
    input_series:
      - {series: 'up{job="cybermesh-bridge", group="ann", instance="a"}', values: 1x3 stale}
      - {series: 'cybermesh_bridge_writer{job="cybermesh-bridge", group="ann", instance="a"}', values: 1x3 stale}
      - {series: 'up{job="cybermesh-bridge", group="bob", instance="b"}', values: 1x3 stale}
      - {series: 'cybermesh_bridge_writer{job="cybermesh-bridge", group="bob", instance="c"}', values: _x5 1x60}
    alert_rule_test:
      - eval_time: 10m
        alertname: NoBridgeWrites
        exp_alerts:
          - exp_labels: {severity: critical, group: ann}
            exp_annotations: {summary: "no bridge of the group ann writes control.*", runbook: docs/operating/runbooks.md#nobridgewrites}
  - name: an unsafe topic is critical until it is repaired
    interval: 10s
    input_series:
      - {series: 'cybermesh_bridge_topic_problems{job="cybermesh-bridge", group="ann", instance="a", direction="in"}', values: 1x8 0x8}
    alert_rule_test:
      - eval_time: 1m
        alertname: TopicsUnusable
        exp_alerts:
          - exp_labels: {severity: critical, group: ann, direction: in}
            exp_annotations: {summary: "the bridges refuse topics of the direction in", runbook: docs/operating/runbooks.md#topicsunusable}
      - {eval_time: 2m, alertname: TopicsUnusable, exp_alerts: []}
  - name: an outage of Kafka warns after two minutes, until the records are written
    interval: 10s
    input_series:
      - {series: 'cybermesh_forward_delay_seconds{job="cybermesh-bridge", group="ann", instance="a"}', values: 0+10x20 0x5}
      - {series: 'cybermesh_forward_delay_seconds{job="cybermesh-bridge", group="ann", instance="b"}', values: 0x25}
    alert_rule_test:
      - {eval_time: 2m, alertname: RecordsUnwritten, exp_alerts: []}
      - eval_time: 3m
        alertname: RecordsUnwritten
        exp_alerts:
          - exp_labels: {severity: warning, group: ann}
            exp_annotations: {summary: "a decided record has waited 180 s for Kafka", runbook: docs/operating/runbooks.md#recordsunwritten}
      - {eval_time: 3m, alertname: ForwardDelayed, exp_alerts: []}
      - {eval_time: 4m, alertname: RecordsUnwritten, exp_alerts: []}
  - name: a writer that stops at a gap raises one critical alert
    interval: 10s
    input_series:
      - {series: 'cybermesh_forward_stopped{job="cybermesh-bridge", group="ann", instance="a"}', values: 0 1x6}
    alert_rule_test:
      - {eval_time: 0m, alertname: RecordGap, exp_alerts: []}
      - eval_time: 1m
        alertname: RecordGap
        exp_alerts:
          - exp_labels: {severity: critical, group: ann}
            exp_annotations: {summary: "the writer of the group ann has stopped; see its log", runbook: docs/operating/runbooks.md#recordgap}
      - {eval_time: 1m, alertname: ForwardStopped, exp_alerts: []}
  - name: a partition that stands still is stalled, and a lasting backlog lags
    interval: 10s
    input_series:
      - {series: 'cybermesh_bridge_lag_records{job="cybermesh-bridge", group="ann", instance="a", topic="ai.anomalies.v1", partition="0"}', values: 3x40}
      - {series: 'cybermesh_bridge_offset{job="cybermesh-bridge", group="ann", instance="a", topic="ai.anomalies.v1", partition="0"}', values: 7x40}
      - {series: 'cybermesh_bridge_lag_records{job="cybermesh-bridge", group="ann", instance="a", topic="ai.anomalies.v1", partition="1"}', values: 20000x40}
      - {series: 'cybermesh_bridge_offset{job="cybermesh-bridge", group="ann", instance="a", topic="ai.anomalies.v1", partition="1"}', values: 0+100x40}
      - {series: 'cybermesh_bridge_lag_records{job="cybermesh-bridge", group="ann", instance="a", topic="ai.anomalies.v1", partition="2"}', values: 0x40}
      - {series: 'cybermesh_bridge_offset{job="cybermesh-bridge", group="ann", instance="a", topic="ai.anomalies.v1", partition="2"}', values: 7x40}
    alert_rule_test:
      - {eval_time: 1m, alertname: SourceStalled, exp_alerts: []}
      - eval_time: 3m
        alertname: SourceStalled
        exp_alerts:
          - exp_labels: {severity: warning, group: ann, topic: ai.anomalies.v1, partition: 0}
            exp_annotations: {summary: "partition 0 of ai.anomalies.v1 has waiting records, and does not advance", runbook: docs/operating/runbooks.md#sourcestalled}
      - {eval_time: 4m, alertname: SourceLagging, exp_alerts: []}
      - eval_time: 6m
        alertname: SourceLagging
        exp_alerts:
          - exp_labels: {severity: warning, group: ann, topic: ai.anomalies.v1}
            exp_annotations: {summary: "20003 records wait on ai.anomalies.v1", runbook: docs/operating/runbooks.md#sourcelagging}
  - name: a partition without a reader is critical, also if another has two readers or the group reads nothing
    interval: 10s
    input_series:
      - {series: 'cybermesh_bridge_source_partitions{job="cybermesh-bridge", group="ann", instance="a"}', values: 2x20}
      - {series: 'cybermesh_bridge_offset{job="cybermesh-bridge", group="ann", instance="a", topic="ai.anomalies.v1", partition="0"}', values: 7x20}
      - {series: 'cybermesh_bridge_offset{job="cybermesh-bridge", group="ann", instance="b", topic="ai.anomalies.v1", partition="0"}', values: 7x20}
      - {series: 'cybermesh_bridge_source_partitions{job="cybermesh-bridge", group="bob", instance="c"}', values: 2x20}
      - {series: 'cybermesh_bridge_source_partitions{job="cybermesh-bridge", group="eve", instance="d"}', values: 2x20}
      - {series: 'cybermesh_bridge_offset{job="cybermesh-bridge", group="eve", instance="d", topic="ai.anomalies.v1", partition="0"}', values: 7x20}
      - {series: 'cybermesh_bridge_offset{job="cybermesh-bridge", group="eve", instance="e", topic="ai.anomalies.v1", partition="1"}', values: 7x20}
    alert_rule_test:
      - {eval_time: 1m, alertname: SourceUnread, exp_alerts: []}
      - eval_time: 3m
        alertname: SourceUnread
        exp_alerts:
          - exp_labels: {severity: critical, group: ann}
            exp_annotations: {summary: "the bridges of the group ann do not read all partitions of ai.*", runbook: docs/operating/runbooks.md#sourceunread}
          - exp_labels: {severity: critical, group: bob}
            exp_annotations: {summary: "the bridges of the group bob do not read all partitions of ai.*", runbook: docs/operating/runbooks.md#sourceunread}
  - name: resets and old events raise alerts for 15 minutes, also if they precede the first scrape
    interval: 10s
    input_series:
      - {series: 'cybermesh_bridge_resets_total{job="cybermesh-bridge", group="ann", instance="a", cause="expired"}', values: 0x100 1x110}
      - {series: 'cybermesh_bridge_resets_total{job="cybermesh-bridge", group="ann", instance="a", cause="no_offset"}', values: 1x210}
      - {series: 'cybermesh_bridge_old_events_total{job="cybermesh-bridge", group="ann", instance="a"}', values: 5x210}
    alert_rule_test:
      - eval_time: 1m
        alertname: BridgeReset
        exp_alerts:
          - exp_labels: {severity: warning, group: ann, instance: a, cause: no_offset, job: cybermesh-bridge}
            exp_annotations: {summary: "the bridge a began at the oldest record or height: no_offset", runbook: docs/operating/runbooks.md#bridgereset}
      - eval_time: 1m
        alertname: OldEvents
        exp_alerts:
          - exp_labels: {severity: warning, group: ann, instance: a, job: cybermesh-bridge}
            exp_annotations: {summary: "the bridge a passed events whose numbers were used long ago", runbook: docs/operating/runbooks.md#oldevents}
      - {eval_time: 1m, alertname: SourceExpired, exp_alerts: []}
      - eval_time: 18m
        alertname: SourceExpired
        exp_alerts:
          - exp_labels: {severity: critical, group: ann, instance: a, cause: expired, job: cybermesh-bridge}
            exp_annotations: {summary: "source records have expired unread; see the log of a", runbook: docs/operating/runbooks.md#sourceexpired}
      - {eval_time: 18m, alertname: BridgeReset, exp_alerts: []}
      - {eval_time: 18m, alertname: OldEvents, exp_alerts: []}
      - {eval_time: 34m, alertname: SourceExpired, exp_alerts: []}
  - name: the dead letters of a group add up, also those of a new code
    interval: 10s
    input_series:
      - {series: 'cybermesh_bridge_dead_letters_total{job="cybermesh-bridge", group="ann", instance="a", code="event.unsigned"}', values: 500x40 560x60}
      - {series: 'cybermesh_bridge_dead_letters_total{job="cybermesh-bridge", group="ann", instance="b", code="authn.deny.unknown_key"}', values: _x40 60x60}
    alert_rule_test:
      - {eval_time: 6m, alertname: DeadLetters, exp_alerts: []}
      - eval_time: 8m
        alertname: DeadLetters
        exp_alerts:
          - exp_labels: {severity: warning, group: ann}
            exp_annotations: {summary: "120 records became dead letters in five minutes", runbook: docs/operating/runbooks.md#deadletters}
      - {eval_time: 13m, alertname: DeadLetters, exp_alerts: []}
