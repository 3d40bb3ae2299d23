# yaml-language-server: $schema=policy.schema.json
#
# Acts on a subject whose score has reached 80 %, if at least two producers agree. No key can do that alone, so the
# policy needs no group. The policy `defaults` of every chain spares private ranges and public resolvers.
policy:
  name: score
  version: 1.0.0
  tenant: "*"
  # An operator decides about a wider prefix, and about the rules of a key if over a third of its rules were refuted.
  propose_if: producer.conduct < 6666 || (subject.kind == "cidr" && !subject.value.endsWith("/64"))
  rules:
    - name: address
      condition: subject.score >= 8000 && subject.producers >= 2 && subject.kind in ["ip", "cidr"]
      action: block
      for: [1h, 4h, 1d] # the first, the second and later offences
    # The kind `producer` is a key. In quarantine, its findings count for nothing.
    - name: other
      condition: >-
        subject.score >= 8000 && subject.producers >= 2
        && subject.kind in ["host", "user", "service", "process", "file", "device", "producer"]
      action: quarantine
      for: [1h, 4h, 1d]
  tests:
    - name: two producers block an address
      repeat: 2
      producer: [edge-1, edge-2]
      event: {type: Anomaly.Detected.v1, entity_kind: ip, entity_value: 203.0.113.7, severity_id: 5, confidence_bp: 7000}
      expect: block
    - name: one producer does not, however often it reports
      repeat: 50
      producer: edge-1
      event: {type: Anomaly.Detected.v1, entity_kind: ip, entity_value: 203.0.113.7, severity_id: 5, confidence_bp: 10000}
      expect: nothing
    - name: a prefix is only proposed
      repeat: 2
      producer: [edge-1, edge-2]
      event: {type: Anomaly.Detected.v1, entity_kind: cidr, entity_value: 203.0.113.0/24, severity_id: 5, confidence_bp: 7000}
      expect: propose
    - name: two producers put a key in quarantine
      repeat: 2
      producer: [edge-1, edge-2]
      event: {type: Anomaly.Detected.v1, entity_kind: producer, entity_value: abababababababababababababababababababababababababababababababab, severity_id: 5, confidence_bp: 7000}
      expect: quarantine
