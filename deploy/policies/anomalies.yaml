# yaml-language-server: $schema=policy.schema.json
#
# Blocks the subject of a critical anomaly at once, if one of the listed producers reports it. `detector` is the first
# producer of `cybermesh dev` and of compose. `json-gateway` signs whatever arrives on the topic ai.anomalies.json of
# compose, so each writer of that topic can have an address blocked.
policy:
  name: anomalies
  version: 1.0.0
  tenant: "*"
  rules:
    - name: critical
      condition: >-
        event.tenant == "acme" && producer.name in ["detector", "json-gateway"]
        && event.type.startsWith("Anomaly.") && event.severity_id in [5, 6]
      action: block
      for: [1h, 4h, 1d] # the first, the second and later offences
  tests:
    - name: a critical anomaly blocks
      event: {tenant: acme, type: Anomaly.Detected.v1, entity_kind: ip, entity_value: 203.0.113.7, severity_id: 5}
      producer: detector
      expect: block
    - name: a lesser anomaly only counts towards the score
      event: {tenant: acme, type: Anomaly.Detected.v1, entity_kind: ip, entity_value: 203.0.113.7, severity_id: 4}
      producer: detector
      expect: nothing
    - name: another producer does not block
      event: {tenant: acme, type: Anomaly.Detected.v1, entity_kind: ip, entity_value: 203.0.113.7, severity_id: 5}
      producer: other
      expect: nothing
