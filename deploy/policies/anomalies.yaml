# yaml-language-server: $schema=policy.schema.json
#
# Blocks the address of a critical anomaly at once, if the model is at least 50 % confident, and turns a model's proposal into
# a pending rule. In `cybermesh dev` and in compose, `detector` has the group. So have `json-gateway` and `json-policy`, which
# sign whatever arrives on ai.anomalies.json and ai.policy.json. Each writer of ai.anomalies.json can thus have an address blocked.
# Only a key in the group `anomalies` makes rules.
policy:
  name: anomalies
  version: 1.0.0
  tenant: "*"
  # An operator decides about a wider prefix, and about the rules of a key if over a third of its rules were refuted.
  propose_if: producer.conduct < 6666 || (subject.kind == "cidr" && !subject.value.endsWith("/64"))
  rules:
    # A model on trial labels its events. They add to no score, and only your shadow policy counts them.
    - name: trial
      condition: >-
        "anomalies" in producer.groups && event.labels.mode == "shadow"
      action: ignore
    - name: critical
      condition: >-
        "anomalies" in producer.groups && subject.kind in ["ip", "cidr"]
        && event.type.startsWith("Anomaly.") && event.severity_id in [5, 6] && event.confidence_bp >= 5000
        && event.labels.mode != "shadow"
      action: block
      for: [1h, 4h, 1d] # the first, the second and later offences
    - name: proposed
      condition: >-
        "anomalies" in producer.groups && event.type == "Policy.Proposed.v1" && event.labels.mode != "shadow"
      action: propose
      for: 1d
  tests:
    - name: a critical anomaly blocks
      event: {type: Anomaly.Detected.v1, entity_kind: ip, entity_value: 203.0.113.7, severity_id: 5, confidence_bp: 5000}
      groups: [anomalies]
      expect: block
    - name: a doubtful anomaly only counts towards the score
      event: {type: Anomaly.Detected.v1, entity_kind: ip, entity_value: 203.0.113.7, severity_id: 5, confidence_bp: 4999}
      groups: [anomalies]
      expect: nothing
    - name: a lesser anomaly only counts towards the score
      event: {type: Anomaly.Detected.v1, entity_kind: ip, entity_value: 203.0.113.7, severity_id: 4, confidence_bp: 9000}
      groups: [anomalies]
      expect: nothing
    - name: a model on trial blocks nothing
      event:
        {type: Anomaly.Detected.v1, entity_kind: ip, entity_value: 203.0.113.7, severity_id: 5, confidence_bp: 9000, labels: {mode: shadow}}
      groups: [anomalies]
      expect: ignore
    - name: a prefix is only proposed
      event: {type: Anomaly.Detected.v1, entity_kind: cidr, entity_value: 203.0.113.0/24, severity_id: 5, confidence_bp: 9000}
      groups: [anomalies]
      expect: propose
    - name: a proposal waits for an operator
      event: {type: Policy.Proposed.v1, entity_kind: cidr, entity_value: 203.0.113.0/24}
      groups: [anomalies]
      expect: propose
    - name: a key outside the group makes no rule
      event: {type: Anomaly.Detected.v1, entity_kind: ip, entity_value: 203.0.113.7, severity_id: 5, confidence_bp: 9000}
      expect: nothing
