# The alerts for operators. Each alert has a runbook in docs/operating/runbooks.md.
# The first groups have the alerts that a node cannot evaluate alone.
groups:
  - name: cybermesh
    rules:
      - record: cybermesh:decided_items:rate1m
        expr: max(rate(cybermesh_engine_items_total[1m]))
      - record: cybermesh:heights:rate1m
        expr: max(rate(cybermesh_engine_certified_height[1m]))
      - alert: NodeDown
        expr: up{job="cybermesh"} == 0
        for: 30s
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.node }} does not answer", runbook: docs/operating/runbooks.md#nodedown}
      # Clients that ask several nodes cause repeats too, but never more at one author than there are new items.
      # Bytes count, because a few large items fill a disk as quickly as many small ones.
      - alert: ValidatorReplays
        expr: max by (author) (rate(cybermesh_engine_replayed_bytes_total[5m])) > 20000 > scalar(0.6 * max(rate(cybermesh_engine_ordered_bytes_total[5m])))
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "validator {{ $labels.author }} fills the blocks with items that were decided before", runbook: docs/operating/runbooks.md#validatorreplays}
      - alert: NodeBehind
        # Nodes are scraped seconds apart, so each node is compared with the highest height of 15 s ago.
        expr: max without (node, instance) (cybermesh_engine_certified_height offset 15s) - on (job) group_right cybermesh_engine_certified_height > 100
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.node }} is {{ $value }} heights behind", runbook: docs/operating/runbooks.md#nodebehind}
      # `cybermesh status` names the source, and quotes it.
      - alert: SourceProblem
        expr: max by (problem) (cybermesh_source_problems) > 0
        labels: {severity: warning}
        annotations: {summary: "{{ $value }} sources report a problem with their {{ $labels.problem }}", runbook: docs/operating/runbooks.md#sourceproblem}
  # Every process with a port for metrics exports the certificates that it has loaded, including those of CAs.
  - name: cybermesh-certificates
    rules:
      - alert: CertificateExpires
        expr: (cybermesh_certificate_seconds_left > 0) / 86400 < 30
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }}: the certificate {{ $labels.name }} in {{ $labels.file }} expires in {{ $value | printf `%.0f` }} days", runbook: docs/operating/runbooks.md#certificateexpires}
      - alert: CertificateExpired
        expr: cybermesh_certificate_seconds_left <= 0
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }}: the certificate {{ $labels.name }} in {{ $labels.file }} has expired", runbook: docs/operating/runbooks.md#certificateexpired}
  # A snapshot deletes a node's past events. After 15 days, the node has half of the default window again.
  - name: cybermesh-history
    interval: 1m
    rules:
      - record: cybermesh:events_kept_seconds:max15d
        expr: max by (node) (max_over_time(cybermesh_storage_kept_seconds{window="events"}[15d]))
      - alert: EventHistoryAtRisk
        # The quantiles ignore a single full-history node, and also cover new nodes that replace old ones.
        expr: quantile(1 / 3, cybermesh_storage_kept_seconds{window="events"}) < quantile(0.5, cybermesh:events_kept_seconds:max15d) / 2
        for: 2m
        labels: {severity: critical}
        annotations: {summary: "more than a third of the nodes lack the older events; stop all maintenance", runbook: docs/operating/runbooks.md#eventhistoryatrisk}
  # Two service levels, each with the objective 99.9 % in 30 days:
  #   decisions    an event is certified within 300 ms of its admission
  #   publishing   the writing bridge is at most 2 s behind
  # At a burn rate of 1, the misses use up the error budget in exactly 30 days.
  - name: cybermesh-service-levels
    interval: 30s
    rules:
      # Each node measures only the events that it has admitted.
      - record: cybermesh:slo_all:rate5m
        expr: sum(rate(cybermesh_engine_finality_seconds_count[5m]))
        labels: {slo: decisions}
      - record: cybermesh:slo_missed:rate5m
        expr: sum(rate(cybermesh_engine_finality_seconds_count[5m])) - sum(rate(cybermesh_engine_finality_seconds_bucket{le="0.3"}[5m]))
        labels: {slo: decisions}
      # This service level counts seconds. Five minutes have 60 samples.
      - record: cybermesh:slo_all:rate5m
        expr: count_over_time(cybermesh:publishing_late[5m]) / 60
        labels: {slo: publishing}
      - record: cybermesh:slo_missed:rate5m
        expr: sum_over_time(cybermesh:publishing_late[5m]) / 60
        labels: {slo: publishing}
      - record: cybermesh:slo_burn_rate:5m
        expr: 1000 * cybermesh:slo_missed:rate5m / cybermesh:slo_all:rate5m
      - record: cybermesh:slo_burn_rate:30m
        expr: 1000 * sum_over_time(cybermesh:slo_missed:rate5m[30m]) / sum_over_time(cybermesh:slo_all:rate5m[30m])
      - record: cybermesh:slo_burn_rate:1h
        expr: 1000 * sum_over_time(cybermesh:slo_missed:rate5m[1h]) / sum_over_time(cybermesh:slo_all:rate5m[1h])
      - record: cybermesh:slo_burn_rate:6h
        expr: 1000 * sum_over_time(cybermesh:slo_missed:rate5m[6h]) / sum_over_time(cybermesh:slo_all:rate5m[6h])
      # The short window ends an alert soon after its cause. The last condition asks for more than 10 misses, so that one
      # slow event of a quiet cluster raises no alert. Its factor is the group's interval in seconds.
      - alert: ErrorBudgetBurnsFast
        expr: cybermesh:slo_burn_rate:1h > 14.4 and cybermesh:slo_burn_rate:5m > 14.4 and 30 * sum_over_time(cybermesh:slo_missed:rate5m[1h]) > 10
        for: 2m
        labels: {severity: critical}
        annotations: {summary: "the service level of {{ $labels.slo }} has used 2 % of its error budget in an hour", runbook: docs/operating/runbooks.md#errorbudgetburnsfast}
      - alert: ErrorBudgetBurnsSlowly
        expr: cybermesh:slo_burn_rate:6h > 6 and cybermesh:slo_burn_rate:30m > 6 and 30 * sum_over_time(cybermesh:slo_missed:rate5m[6h]) > 10
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "the service level of {{ $labels.slo }} has used 5 % of its error budget in six hours", runbook: docs/operating/runbooks.md#errorbudgetburnsslowly}
  # These rules need a scrape job `cybermesh-bridge` for the addresses of `cybermesh bridge --metrics`, with the label `group`.
  - name: cybermesh-bridge
    interval: 5s
    rules:
      # Each group writes all records, so the fastest writer counts.
      - record: cybermesh:publishing_late
        expr: min(cybermesh_forward_delay_seconds and on (job, instance) cybermesh_bridge_writer == 1) > bool 2
      - alert: BridgeDown
        expr: up{job="cybermesh-bridge"} == 0
        for: 30s
        labels: {severity: warning}
        annotations: {summary: "the bridge {{ $labels.instance }} does not answer", runbook: docs/operating/runbooks.md#bridgedown}
      - alert: BridgeNotReady
        expr: cybermesh_bridge_ready == 0
        for: 2m
        labels: {severity: warning}
        annotations: {summary: "the bridge {{ $labels.instance }} cannot use the nodes or Kafka", runbook: docs/operating/runbooks.md#bridgenotready}
      - alert: NoBridgeWrites
        # Discovery by DNS drops the targets of pods that have no address, so a group counts for a day.
        expr: count by (group) (last_over_time(up{job="cybermesh-bridge"}[1d])) unless on (group) cybermesh_bridge_writer == 1
        for: 2m
        labels: {severity: critical}
        annotations: {summary: "no bridge of the group {{ $labels.group }} writes control.*", runbook: docs/operating/runbooks.md#nobridgewrites}
      - alert: TopicsUnusable
        expr: max by (group, direction) (cybermesh_bridge_topic_problems) > 0
        for: 30s
        labels: {severity: critical}
        annotations: {summary: "the bridges refuse topics of the direction {{ $labels.direction }}", runbook: docs/operating/runbooks.md#topicsunusable}
      - alert: RecordsUnwritten
        expr: max by (group) (cybermesh_forward_delay_seconds{job="cybermesh-bridge"}) > 60
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "a decided record has waited {{ $value | printf `%.0f` }} s for Kafka", runbook: docs/operating/runbooks.md#recordsunwritten}
      - alert: RecordGap
        expr: max by (group) (cybermesh_forward_stopped{job="cybermesh-bridge"}) == 1
        labels: {severity: critical}
        annotations: {summary: "the writer of the group {{ $labels.group }} has stopped; see its log", runbook: docs/operating/runbooks.md#recordgap}
      - alert: SourceLagging
        expr: sum by (group, topic) (cybermesh_bridge_lag_records) > 10000
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "{{ $value | printf `%.0f` }} records wait on {{ $labels.topic }}", runbook: docs/operating/runbooks.md#sourcelagging}
      - alert: SourceStalled
        expr: max by (group, topic, partition) (cybermesh_bridge_lag_records) > 0 unless max by (group, topic, partition) (changes(cybermesh_bridge_offset[1m])) > 0
        for: 2m
        labels: {severity: warning}
        annotations: {summary: "partition {{ $labels.partition }} of {{ $labels.topic }} has waiting records, and does not advance", runbook: docs/operating/runbooks.md#sourcestalled}
      - alert: SourceUnread
        expr: max by (group) (cybermesh_bridge_source_partitions) > 0 unless count by (group) (count by (group, topic, partition) (cybermesh_bridge_offset)) >= max by (group) (cybermesh_bridge_source_partitions)
        for: 2m
        labels: {severity: critical}
        annotations: {summary: "the bridges of the group {{ $labels.group }} do not read all partitions of ai.*", runbook: docs/operating/runbooks.md#sourceunread}
      - alert: SourceExpired
        # The second part of this alert and of the next two covers a count from before the first scrape.
        expr: increase(cybermesh_bridge_resets_total{cause="expired"}[15m]) > 0 or (cybermesh_bridge_resets_total{cause="expired"} > 0 unless cybermesh_bridge_resets_total{cause="expired"} offset 15m)
        labels: {severity: critical}
        annotations: {summary: "source records have expired unread; see the log of {{ $labels.instance }}", runbook: docs/operating/runbooks.md#sourceexpired}
      - alert: BridgeReset
        expr: increase(cybermesh_bridge_resets_total{cause!="expired"}[15m]) > 0 or (cybermesh_bridge_resets_total{cause!="expired"} > 0 unless cybermesh_bridge_resets_total{cause!="expired"} offset 15m)
        labels: {severity: warning}
        annotations: {summary: "the bridge {{ $labels.instance }} began at the oldest record or height: {{ $labels.cause }}", runbook: docs/operating/runbooks.md#bridgereset}
      - alert: RecordSkipped
        # The alert also covers the gateways.
        expr: increase(cybermesh_bridge_skipped_records_total[15m]) > 0 or (cybermesh_bridge_skipped_records_total > 0 unless cybermesh_bridge_skipped_records_total offset 15m) or increase(cybermesh_gateway_records_total{kind="skipped"}[15m]) > 0 or (cybermesh_gateway_records_total{kind="skipped"} > 0 unless cybermesh_gateway_records_total{kind="skipped"} offset 15m)
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} has skipped a forged or unreadable Kafka record", runbook: docs/operating/runbooks.md#recordskipped}
      - alert: OldEvents
        expr: increase(cybermesh_bridge_old_events_total[15m]) > 0 or (cybermesh_bridge_old_events_total > 0 unless cybermesh_bridge_old_events_total offset 15m)
        labels: {severity: warning}
        annotations: {summary: "the bridge {{ $labels.instance }} passed events whose numbers were used long ago", runbook: docs/operating/runbooks.md#oldevents}
      - alert: DeadLetters
        # The counter of a code begins with its first dead letters, so a young counter counts in full.
        expr: sum by (group) (increase(cybermesh_bridge_dead_letters_total[5m]) and cybermesh_bridge_dead_letters_total offset 5m or cybermesh_bridge_dead_letters_total) > 100
        labels: {severity: warning}
        annotations: {summary: "{{ $value | printf `%.0f` }} records became dead letters in five minutes", runbook: docs/operating/runbooks.md#deadletters}
  # These alerts need a scrape job `cybermesh-forward` for the address of `cybermesh forward --metrics`.
  - name: cybermesh-forward
    rules:
      - alert: ForwardDown
        expr: up{job="cybermesh-forward"} == 0
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "the forwarder {{ $labels.instance }} does not answer", runbook: docs/operating/runbooks.md#forwarddown}
      - alert: ForwardDelayed
        expr: cybermesh_forward_delay_seconds{job!="cybermesh-bridge"} > 60 unless cybermesh_forward_stopped == 1
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "the sink {{ $labels.sink }} is more than a minute behind", runbook: docs/operating/runbooks.md#forwarddelayed}
      - alert: ForwardStopped
        expr: cybermesh_forward_stopped{job!="cybermesh-bridge"} == 1
        labels: {severity: critical}
        annotations: {summary: "the sink {{ $labels.sink }} has stopped; see the forwarder's log", runbook: docs/operating/runbooks.md#forwardstopped}
      - alert: ForwardDeadLetters
        # The second part covers dead letters from before the first scrape, which `increase` does not count.
        expr: increase(cybermesh_forward_dead_letters_total[15m]) > 0 or (cybermesh_forward_dead_letters_total > 0 unless cybermesh_forward_dead_letters_total offset 15m)
        labels: {severity: warning}
        annotations: {summary: "records of the sink {{ $labels.sink }} became dead letters", runbook: docs/operating/runbooks.md#forwarddeadletters}
  # This alert needs a node exporter that reads the file backup.prom of deploy/cybermesh-backup.
  - name: cybermesh-backup
    rules:
      - alert: BackupTooOld
        # A missing metric counts only where it has existed, so a cluster without the script stays silent.
        expr: time() - max(cybermesh_backup_timestamp_seconds) > 13 * 3600 or (absent(cybermesh_backup_timestamp_seconds) and count(last_over_time(cybermesh_backup_timestamp_seconds[14d])))
        for: 1h
        labels: {severity: warning}
        annotations: {summary: "the newest backup is more than 14 hours old, or no backup is reported", runbook: docs/operating/runbooks.md#backuptooold}
  # These alerts need a scrape job `cybermesh-timers` for the node exporter of each host with a timer.
  - name: cybermesh-timers
    rules:
      - alert: TimersUnwatched
        expr: up{job="cybermesh-timers"} == 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "the node exporter {{ $labels.instance }} does not answer, so a failed timer would go unnoticed", runbook: docs/operating/runbooks.md#timersunwatched}
      - alert: AuditorFailed
        # The unit leaves the state `failed` during each new round, which must not end the alert.
        expr: max by (instance) (max_over_time(node_systemd_unit_state{name="cybermesh-audit.service", state="failed"}[5m])) == 1
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }}: the auditor has failed, perhaps after a rewritten history", runbook: docs/operating/runbooks.md#auditorfailed}
      - alert: TimerFailed
        expr: max by (instance, name) (node_systemd_unit_state{name=~"cybermesh-(dlq|list@.+).service", state="failed"}) == 1
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }}: the last run of {{ $labels.name }} has failed", runbook: docs/operating/runbooks.md#timerfailed}
  # These alerts need a scrape job `cybermesh-gateway` for the address of `cybermesh gateway --metrics`.
  - name: cybermesh-gateway
    rules:
      - alert: GatewayDown
        expr: up{job="cybermesh-gateway"} == 0
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "the gateway {{ $labels.instance }} does not answer", runbook: docs/operating/runbooks.md#gatewaydown}
      - alert: GatewayNotReady
        expr: max by (job, instance) (cybermesh_gateway_ready == bool 0) == 1 or max by (job, instance) (cybermesh_gateway_unreported) == 1
        for: 2m
        labels: {severity: critical}
        annotations: {summary: "the gateway {{ $labels.instance }} cannot use the nodes or its Kafka topics", runbook: docs/operating/runbooks.md#gatewaynotready}
      - alert: GatewayWaiting
        expr: cybermesh_gateway_waiting == 1
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "the source {{ $labels.source }} sends nothing, because it lacks its {{ $labels.needs }}", runbook: docs/operating/runbooks.md#gatewaywaiting}
      - alert: PersonStoreFull
        # The counter begins to exist with its first name, which `increase` does not count.
        expr: increase(cybermesh_gateway_unstored_total[15m]) > 0 or (cybermesh_gateway_unstored_total > 0 unless cybermesh_gateway_unstored_total offset 15m)
        labels: {severity: warning}
        annotations: {summary: "the store of persons is full, so events of {{ $labels.source }} lose their payloads", runbook: docs/operating/runbooks.md#personstorefull}
  # Each node also evaluates these alerts itself, and shows them in /v1/health and `cybermesh node doctor`.
  - name: cybermesh-checks
    rules:
      # `make bless` writes the rest of this file from node/validator/api/src/health/alerts/mod.rs.
      - alert: NothingDecided
        expr: max(cybermesh_engine_certified_height) - max(cybermesh_engine_certified_height offset 1m) == 0 or absent(cybermesh_engine_certified_height)
        for: 30s
        labels: {severity: critical}
        annotations: {summary: "no block was decided for more than a minute, or no node answers", runbook: docs/operating/runbooks.md#nothingdecided}
      - alert: ChainAhead
        expr: cybermesh_chain_ahead_seconds > 300
        for: 0s
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.node }}: the chain's time is {{ $value | printf `%.0f` }} s ahead of this clock, so new attacks count as old and are not blocked", runbook: docs/operating/runbooks.md#chainahead}
      - alert: NodeAlarm
        expr: increase(cybermesh_engine_alarms_total[5m]) > 0
        for: 0s
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.node }}: the node raised an alarm; count in five minutes: {{ $value | printf `%.0f` }}", runbook: docs/operating/runbooks.md#nodealarm}
      - alert: ResultContradicted
        expr: cybermesh_engine_contradicted_height > 0
        for: 0s
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.node }}: other validators contradict the node's result at height {{ $value | printf `%.0f` }}", runbook: docs/operating/runbooks.md#resultcontradicted}
      - alert: ValidatorAbstains
        expr: cybermesh_engine_abstaining_height > 0
        for: 0s
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.node }}: the node has attested another result, and abstains from height {{ $value | printf `%.0f` }} on", runbook: docs/operating/runbooks.md#validatorabstains}
      - alert: UpgradeNeeded
        expr: cybermesh_engine_upgrade_needed >= 1
        for: 0s
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.node }}: upgrade needed: the chain is too new for the binary", runbook: docs/operating/runbooks.md#upgradeneeded}
      - alert: ValidatorMisbehaves
        expr: increase(cybermesh_engine_misbehaved_total[5m]) > 0
        for: 0s
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.node }}: a validator violated the protocol; count in five minutes: {{ $value | printf `%.0f` }}", runbook: docs/operating/runbooks.md#validatormisbehaves}
      - alert: SlowDisk
        expr: 1000 * histogram_quantile(0.99, rate(cybermesh_engine_record_sync_seconds_bucket[5m])) > 100
        for: 120s
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.node }}: the node waits {{ $value | printf `%.0f` }} ms (p99) for its disk before it may vote", runbook: docs/operating/runbooks.md#slowdisk}
      - alert: DiskFillsSoon
        expr: (predict_linear(cybermesh_disk_free_bytes[6h], 3 * 86400) + clamp_min(predict_linear(cybermesh_storage_bytes[6h], 3 * 86400) - (cybermesh_storage_max_bytes > 0), 0) or predict_linear(cybermesh_disk_free_bytes[6h], 3 * 86400)) < cybermesh_disk_reserve_bytes
        for: 3600s
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.node }}: the node will use up its disk within three days", runbook: docs/operating/runbooks.md#diskfillssoon}
      - alert: DiskFull
        expr: cybermesh_disk_state >= 2
        for: 0s
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.node }}: the node neither votes nor writes, because its disk is full", runbook: docs/operating/runbooks.md#diskfull}
      - alert: DiskLow
        expr: cybermesh_disk_state >= 1
        for: 0s
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.node }}: the node refuses events, because its disk is nearly full", runbook: docs/operating/runbooks.md#disklow}
      - alert: StoresAboveLimit
        expr: (cybermesh_storage_bytes > (cybermesh_storage_max_bytes > 0)) / 1048576
        for: 900s
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.node }}: the stores have {{ $value | printf `%.0f` }} MiB, which exceeds storage.max_gib", runbook: docs/operating/runbooks.md#storesabovelimit}
      - alert: RetentionShort
        expr: ((cybermesh_storage_capacity_seconds > 0) < cybermesh_storage_keep_events_seconds) / 3600
        for: 900s
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.node }}: at the present rate the disk holds {{ $value | printf `%.0f` }} h of events, less than storage.keep_events", runbook: docs/operating/runbooks.md#retentionshort}
      - alert: AuditLogFailing
        expr: cybermesh_audit_log_failing >= 1
        for: 0s
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.node }}: the node answers no request, because it cannot write its audit log", runbook: docs/operating/runbooks.md#auditlogfailing}
      - alert: StoreDamaged
        expr: cybermesh_store_damaged >= 1
        for: 0s
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.node }}: the node found damage in a store", runbook: docs/operating/runbooks.md#storedamaged}
      - alert: JoinStuck
        expr: cybermesh_join_active >= 1
        for: 600s
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.node }}: the node is fetching a snapshot", runbook: docs/operating/runbooks.md#joinstuck}
      - alert: EventsWaiting
        expr: cybermesh_engine_oldest_waiting_seconds > 60
        for: 60s
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.node }}: an admitted event has waited {{ $value | printf `%.0f` }} s for its outcome", runbook: docs/operating/runbooks.md#eventswaiting}
      - alert: RulesLeftOut
        expr: increase(cybermesh_engine_rules_left_out_total[5m]) > 0
        for: 0s
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.node }}: a scope has reached rules_max, so new attackers are not blocked; rules left out in five minutes: {{ $value | printf `%.0f` }}", runbook: docs/operating/runbooks.md#rulesleftout}
      - alert: SubjectsForgotten
        expr: increase(cybermesh_engine_scores_evicted_early_total[5m]) > 0
        for: 0s
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.node }}: a tenant has reached scores_max or score_bytes_max, so it forgets attackers within an hour; subjects lost in five minutes: {{ $value | printf `%.0f` }}", runbook: docs/operating/runbooks.md#subjectsforgotten}
      - alert: RulesHeldBack
        expr: cybermesh_rules_held_back > 0
        for: 0s
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.node }}: automatic rules were too wide or beyond max_blocks, and block nothing until they are approved; rules: {{ $value | printf `%.0f` }}", runbook: docs/operating/runbooks.md#rulesheldback}
      - alert: EventsMissing
        expr: increase(cybermesh_engine_stream_gaps_total[5m]) > 0
        for: 0s
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.node }}: signed events have not arrived, although later ones have; gaps in five minutes: {{ $value | printf `%.0f` }}", runbook: docs/operating/runbooks.md#eventsmissing}
      - alert: DetectorDoubted
        expr: cybermesh_policy_doubted_keys > 0
        for: 0s
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.node }}: over a third of a key's rules were refuted, so the built-in policies only propose for it; keys: {{ $value | printf `%.0f` }}", runbook: docs/operating/runbooks.md#detectordoubted}
      - alert: QuotaNearlyUsed
        expr: cybermesh_quota_usage_max_percent >= 80
        for: 60s
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.node }}: a producer or tenant uses {{ $value | printf `%.0f` }} % of its quota", runbook: docs/operating/runbooks.md#quotanearlyused}
      - alert: NoAgentEnforces
        expr: cybermesh_agents_silent + cybermesh_agents_failing > 0 and cybermesh_agents_enforcing == 0
        for: 0s
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.node }}: every agent is silent, paused or failing, so no host is known to enforce new rules; agents: {{ $value | printf `%.0f` }}", runbook: docs/operating/runbooks.md#noagentenforces}
      - alert: AgentsSilent
        expr: cybermesh_agents_silent > 0
        for: 0s
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.node }}: agents are stale or unreachable, and may lack new rules; agents: {{ $value | printf `%.0f` }}", runbook: docs/operating/runbooks.md#agentssilent}
      - alert: AgentsFailing
        expr: cybermesh_agents_failing > 0
        for: 0s
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.node }}: agents are paused, or cannot enforce some rules; agents: {{ $value | printf `%.0f` }}", runbook: docs/operating/runbooks.md#agentsfailing}
      - alert: AllBlocksSuspended
        expr: cybermesh_kill_switches_global > 0
        for: 0s
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.node }}: the kill switch is on for all tenants, so no automatic rule is enforced", runbook: docs/operating/runbooks.md#allblockssuspended}
      - alert: BlocksSuspended
        expr: cybermesh_kill_switches > 0
        for: 0s
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.node }}: a kill switch suspends automatic rules; scopes: {{ $value | printf `%.0f` }}", runbook: docs/operating/runbooks.md#blockssuspended}
      - alert: NoSourceWorks
        expr: cybermesh_sources_expected > 0 and cybermesh_sources_working == 0
        for: 0s
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.node }}: every source that should cause bans is silent or failing, so attacks go unseen; sources: {{ $value | printf `%.0f` }}", runbook: docs/operating/runbooks.md#nosourceworks}
      - alert: SourcesSilent
        expr: cybermesh_sources_silent > 0
        for: 0s
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.node }}: sources are stale or unreachable, so attacks go unseen; sources: {{ $value | printf `%.0f` }}", runbook: docs/operating/runbooks.md#sourcessilent}
      - alert: SourcesBehind
        expr: cybermesh_sources{state="behind"} > 0
        for: 0s
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.node }}: sources are behind, so their findings come late; sources: {{ $value | printf `%.0f` }}", runbook: docs/operating/runbooks.md#sourcesbehind}
      - alert: ReaderKeysEnding
        expr: cybermesh_readers_ending > 0
        for: 0s
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.node }}: readers have at most one period left; readers: {{ $value | printf `%.0f` }}", runbook: docs/operating/runbooks.md#readerkeysending}
      - alert: EventsDropped
        expr: (max by (node) (cybermesh_storage_kept_seconds{window="events"}) < cybermesh:events_kept_seconds:max15d / 2) / 3600
        for: 0s
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.node }}: the node has lost its older events; the event history covers {{ $value | printf `%.0f` }} h", runbook: docs/operating/runbooks.md#eventsdropped}
