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
  - name: a wrong or old build raises critical alerts until it is replaced
    interval: 1m
    input_series:
      - {series: 'cybermesh_engine_contradicted_height{node="node-1"}', values: 0 24 0}
      - {series: 'cybermesh_engine_abstaining_height{node="node-1"}', values: 0 24 0}
      - {series: 'cybermesh_engine_upgrade_needed{node="node-1"}', values: 0 1 0}
    alert_rule_test:
      - {eval_time: 0m, alertname: ResultContradicted, exp_alerts: []}
      - eval_time: 1m
        alertname: ResultContradicted
        exp_alerts:
          - exp_labels: {severity: critical, node: node-1}
            exp_annotations: {summary: "node-1: other validators contradict the node's result at height 24", runbook: docs/operating/runbooks.md#resultcontradicted}
      - {eval_time: 2m, alertname: ResultContradicted, exp_alerts: []}
      - {eval_time: 0m, alertname: ValidatorAbstains, exp_alerts: []}
      - eval_time: 1m
        alertname: ValidatorAbstains
        exp_alerts:
          - exp_labels: {severity: critical, node: node-1}
            exp_annotations: {summary: "node-1: the node has attested another result, and abstains from height 24 on", runbook: docs/operating/runbooks.md#validatorabstains}
      - {eval_time: 2m, alertname: ValidatorAbstains, exp_alerts: []}
      - {eval_time: 0m, alertname: UpgradeNeeded, exp_alerts: []}
      - eval_time: 1m
        alertname: UpgradeNeeded
        exp_alerts:
          - exp_labels: {severity: critical, node: node-1}
            exp_annotations: {summary: "node-1: upgrade needed: the chain is too new for the binary", runbook: docs/operating/runbooks.md#upgradeneeded}
      - {eval_time: 2m, alertname: UpgradeNeeded, exp_alerts: []}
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
  - name: waiting events warn although empty blocks are decided
    interval: 10s
    input_series:
      - {series: 'cybermesh_engine_certified_height{node="node-1"}', values: 1+1x30}
      - {series: 'cybermesh_engine_oldest_waiting_seconds{node="node-1"}', values: 0+10x30}
    alert_rule_test:
      - {eval_time: 1m, alertname: EventsWaiting, exp_alerts: []}
      - {eval_time: 4m, alertname: NothingDecided, exp_alerts: []}
      - eval_time: 4m
        alertname: EventsWaiting
        exp_alerts:
          - exp_labels: {severity: warning, node: node-1}
            exp_annotations: {summary: "node-1: an admitted event has waited 240 s for its outcome", runbook: docs/operating/runbooks.md#eventswaiting}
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
  - name: a source warns while it is behind, and while it is silent
    interval: 1m
    input_series:
      - {series: 'cybermesh_sources{node="node-1", state="behind"}', values: 0 1 0 0}
      - {series: 'cybermesh_sources{node="node-1", state="healthy"}', values: 1 0 0 1}
      - {series: 'cybermesh_sources_silent{node="node-1"}', values: 0 0 1 0}
    alert_rule_test:
      - eval_time: 1m
        alertname: SourcesBehind
        exp_alerts:
          - exp_labels: {severity: warning, node: node-1, state: behind}
            exp_annotations: {summary: "node-1: sources are behind, so their findings come late; sources: 1", runbook: docs/operating/runbooks.md#sourcesbehind}
      - eval_time: 2m
        alertname: SourcesSilent
        exp_alerts:
          - exp_labels: {severity: warning, node: node-1}
            exp_annotations: {summary: "node-1: sources are stale or unreachable, so attacks go unseen; sources: 1", runbook: docs/operating/runbooks.md#sourcessilent}
      - {eval_time: 3m, alertname: SourcesBehind, exp_alerts: []}
      - {eval_time: 3m, alertname: SourcesSilent, exp_alerts: []}
  - name: a reader in its last period warns until it has more
    interval: 1m
    input_series:
      - {series: 'cybermesh_readers_ending{node="node-1"}', values: 0 0 1 1 0 0}
    alert_rule_test:
      - {eval_time: 1m, alertname: ReaderKeysEnding, exp_alerts: []}
      - eval_time: 3m
        alertname: ReaderKeysEnding
        exp_alerts:
          - exp_labels: {severity: warning, node: node-1}
            exp_annotations: {summary: "node-1: readers have at most one period left; readers: 1", runbook: docs/operating/runbooks.md#readerkeysending}
      - {eval_time: 5m, alertname: ReaderKeysEnding, exp_alerts: []}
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
  - name: a source's problem is one alert, although every node reports it
    interval: 1m
    input_series:
      - {series: 'cybermesh_source_problems{node="node-1", problem="clock"}', values: 0 2 0}
      - {series: 'cybermesh_source_problems{node="node-2", problem="clock"}', values: 0 2 0}
    alert_rule_test:
      - eval_time: 1m
        alertname: SourceProblem
        exp_alerts:
          - exp_labels: {severity: warning, problem: clock}
            exp_annotations: {summary: "2 sources report a problem with their clock", runbook: docs/operating/runbooks.md#sourceproblem}
      - {eval_time: 2m, alertname: SourceProblem, exp_alerts: []}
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
  - name: a gateway is down, refuses its topic or reaches no node, and a quick restart does not alert
    interval: 1m
    input_series:
      - {series: 'up{job="cybermesh-gateway", instance="a"}', values: 1 0x5}
      - {series: 'cybermesh_gateway_ready{job="cybermesh-gateway", instance="b"}', values: 0x6}
      - {series: 'cybermesh_gateway_ready{job="cybermesh-gateway", instance="c"}', values: 1x6}
      - {series: 'cybermesh_gateway_unreported{job="cybermesh-gateway", instance="c", source="auth.log"}', values: 1x6}
      - {series: 'cybermesh_gateway_ready{job="cybermesh-gateway", instance="d"}', values: 1x3 0 1}
    alert_rule_test:
      - eval_time: 4m
        alertname: GatewayDown
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, job: cybermesh-gateway}
            exp_annotations: {summary: "the gateway a does not answer", runbook: docs/operating/runbooks.md#gatewaydown}
      - eval_time: 4m
        alertname: GatewayNotReady
        exp_alerts:
          - exp_labels: {severity: critical, instance: b, job: cybermesh-gateway}
            exp_annotations: {summary: "the gateway b cannot use the nodes or its Kafka topics", runbook: docs/operating/runbooks.md#gatewaynotready}
          - exp_labels: {severity: critical, instance: c, job: cybermesh-gateway}
            exp_annotations: {summary: "the gateway c cannot use the nodes or its Kafka topics", runbook: docs/operating/runbooks.md#gatewaynotready}
  - name: a source of the gateway waits, and the store of persons fills
    interval: 1m
    input_series:
      - {series: 'cybermesh_gateway_waiting{source="auth.log", needs="reader_key"}', values: 1 0x10}
      - {series: 'cybermesh_gateway_waiting{source="auth.log", needs="person_store"}', values: 0 1x4 0x5}
      - {series: 'cybermesh_gateway_unstored_total{source="auth.log"}', values: 1x29 2x30}
    alert_rule_test:
      - {eval_time: 1m, alertname: GatewayWaiting, exp_alerts: []}
      - eval_time: 3m
        alertname: GatewayWaiting
        exp_alerts:
          - exp_labels: {severity: critical, source: auth.log, needs: person_store}
            exp_annotations: {summary: "the source auth.log sends nothing, because it lacks its person_store", runbook: docs/operating/runbooks.md#gatewaywaiting}
      - {eval_time: 8m, alertname: GatewayWaiting, exp_alerts: []}
      - eval_time: 1m
        alertname: PersonStoreFull
        exp_alerts: &unstored
          - exp_labels: {severity: warning, source: auth.log}
            exp_annotations: {summary: "the store of persons is full, so events of auth.log lose their payloads", runbook: docs/operating/runbooks.md#personstorefull}
      - {eval_time: 20m, alertname: PersonStoreFull, exp_alerts: []}
      - {eval_time: 31m, alertname: PersonStoreFull, exp_alerts: *unstored}
  - name: a doubted detector raises a warning until its conduct recovers
    interval: 1m
    input_series:
      - {series: 'cybermesh_policy_doubted_keys{node="node-1"}', values: 0x2 1x2 0x2}
    alert_rule_test:
      - {eval_time: 2m, alertname: DetectorDoubted, exp_alerts: []}
      - eval_time: 4m
        alertname: DetectorDoubted
        exp_alerts:
          - exp_labels: {severity: warning, node: node-1}
            exp_annotations: {summary: "node-1: over a third of a key's rules were refuted, so the built-in policies only propose for it; keys: 1", runbook: docs/operating/runbooks.md#detectordoubted}
      - {eval_time: 7m, alertname: DetectorDoubted, exp_alerts: []}
  - name: only the author whose replays fill the blocks is named
    interval: 1m
    input_series:
      - {series: 'cybermesh_engine_ordered_bytes_total{node="node-1"}', values: 0+20000000x20 400200000+200000x20}
      - {series: 'cybermesh_engine_replayed_bytes_total{node="node-1",author="1"}', values: 0+2000000x20 40000000x20}
      - {series: 'cybermesh_engine_replayed_bytes_total{node="node-1",author="2"}', values: 0+16000000x20 320180000+180000x20}
    alert_rule_test:
      - {eval_time: 5m, alertname: ValidatorReplays, exp_alerts: []}
      - eval_time: 15m
        alertname: ValidatorReplays
        exp_alerts:
          - exp_labels: {severity: warning, author: "2"}
            exp_annotations: {summary: "validator 2 fills the blocks with items that were decided before", runbook: docs/operating/runbooks.md#validatorreplays}
      - {eval_time: 40m, alertname: ValidatorReplays, exp_alerts: []}
  - name: a certificate warns in its last 30 days, and is critical after its end
    interval: 1m
    input_series:
      - {series: 'cybermesh_certificate_seconds_left{instance="gateway", file="tls.crt", name="edge"}', values: 2600000 2505600 -5}
    alert_rule_test:
      - {eval_time: 0m, alertname: CertificateExpires, exp_alerts: []}
      - eval_time: 1m
        alertname: CertificateExpires
        exp_alerts:
          - exp_labels: {severity: warning, instance: gateway, file: tls.crt, name: edge}
            exp_annotations: {summary: "gateway: the certificate edge in tls.crt expires in 29 days", runbook: docs/operating/runbooks.md#certificateexpires}
      - {eval_time: 1m, alertname: CertificateExpired, exp_alerts: []}
      - {eval_time: 2m, alertname: CertificateExpires, exp_alerts: []}
      - eval_time: 2m
        alertname: CertificateExpired
        exp_alerts:
          - exp_labels: {severity: critical, instance: gateway, file: tls.crt, name: edge}
            exp_annotations: {summary: "gateway: the certificate edge in tls.crt has expired", runbook: docs/operating/runbooks.md#certificateexpired}
  - name: one skipped record raises an alert, also if Prometheus has never seen a zero
    interval: 1m
    input_series:
      - {series: 'cybermesh_bridge_skipped_records_total{instance="bridge"}', values: 1x30}
      - {series: 'cybermesh_gateway_records_total{instance="gateway", kind="skipped"}', values: 0x19 1x10}
    alert_rule_test:
      - eval_time: 1m
        alertname: RecordSkipped
        exp_alerts:
          - exp_labels: {severity: critical, instance: bridge}
            exp_annotations: {summary: bridge has skipped a forged or unreadable Kafka record, runbook: docs/operating/runbooks.md#recordskipped}
      - {eval_time: 18m, alertname: RecordSkipped, exp_alerts: []}
      - eval_time: 21m
        alertname: RecordSkipped
        exp_alerts:
          - exp_labels: {severity: critical, instance: gateway, kind: skipped}
            exp_annotations: {summary: gateway has skipped a forged or unreadable Kafka record, runbook: docs/operating/runbooks.md#recordskipped}
  - name: one silent agent among a thousand is no failure, but the silence of all is
    interval: 1m
    input_series:
      - {series: 'cybermesh_agents_silent{node="node-1"}', values: 1 1000}
      - {series: 'cybermesh_agents_failing{node="node-1"}', values: 0 0}
      - {series: 'cybermesh_agents_enforcing{node="node-1"}', values: 999 0}
    alert_rule_test:
      - {eval_time: 0m, alertname: NoAgentEnforces, exp_alerts: []}
      - eval_time: 1m
        alertname: NoAgentEnforces
        exp_alerts:
          - exp_labels: {severity: critical, node: node-1}
            exp_annotations: {summary: "node-1: every agent is silent, paused or failing, so no host is known to enforce new rules; agents: 1000", runbook: docs/operating/runbooks.md#noagentenforces}
