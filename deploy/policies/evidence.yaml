# yaml-language-server: $schema=policy.schema.json
#
# Lets evidence, such as a packet capture on ai.evidence.v1, confirm a suspicion. Evidence adds to no score, so it has no
# effect without a policy. Only a key in the group `evidence` makes rules. Register that key for `Evidence.*` only, so that
# it cannot confirm its own findings.
policy:
  name: evidence
  version: 1.0.0
  tenant: "*"
  # An operator decides about an address whose score is below 30 %.
  propose_if: subject.score < 3000
  rules:
    - name: confirmed
      condition: >-
        "evidence" in producer.groups && event.type.startsWith("Evidence.")
        && (subject.kind == "ip" || subject.kind == "cidr" && subject.value.endsWith("/64"))
      action: block
      for: [1h, 4h, 1d] # the first, the second and later offences
  tests:
    - name: evidence without findings is only proposed
      event: {type: Evidence.Captured.v1, entity_kind: ip, entity_value: 203.0.113.7, severity_id: 5, confidence_bp: 10000}
      groups: [evidence]
      expect: propose
    - name: the prefix of an IPv6 attacker counts as an address
      event: {type: Evidence.Captured.v1, entity_kind: cidr, entity_value: "2001:db8:0:1::7/64"}
      groups: [evidence]
      expect: propose
    - name: a key outside the group makes no rule
      event: {type: Evidence.Captured.v1, entity_kind: ip, entity_value: 203.0.113.7}
      expect: nothing
