# yaml-language-server: $schema=policy.schema.json
#
# Blocks the address of a critical anomaly at once. In `cybermesh dev` and in compose, `detector` has the group. So has
# `json-gateway`, which signs whatever arrives on the topic ai.anomalies.json, so each writer of that topic can have an address blocked.
# Only a key in the group `anomalies` makes rules.
policy:
  name: anomalies
  version: 1.0.0
  tenant: "*"
  # An operator decides about a wider prefix, and about the rules of a key if over a third of its rules were refuted.
  propose_if: producer.conduct < 6666 || (subject.kind == "cidr" && !subject.value.endsWith("/64"))
  rules:
    - name: critical
      condition: >-
        "anomalies" in producer.groups && subject.kind in ["ip", "cidr"]
        && event.type.startsWith("Anomaly.") && event.severity_id in [5, 6]
      action: block
      for: [1h, 4h, 1d] # the first, the second and later offences
  tests:
    - name: a critical anomaly blocks
      event: {type: Anomaly.Detected.v1, entity_kind: ip, entity_value: 203.0.113.7, severity_id: 5}
      groups: [anomalies]
      expect: block
    - name: a lesser anomaly only counts towards the score
      event: {type: Anomaly.Detected.v1, entity_kind: ip, entity_value: 203.0.113.7, severity_id: 4}
      groups: [anomalies]
      expect: nothing
    - name: a prefix is only proposed
      event: {type: Anomaly.Detected.v1, entity_kind: cidr, entity_value: 203.0.113.0/24, severity_id: 5}
      groups: [anomalies]
      expect: propose
    - name: a key outside the group makes no rule
      event: {type: Anomaly.Detected.v1, entity_kind: ip, entity_value: 203.0.113.7, severity_id: 5}
      expect: nothing
