# yaml-language-server: $schema=policy.schema.json
#
# Blocks each address or range that CrowdSec would ban. The scenario has counted already, so one event is enough.
# The policy `defaults` of every chain spares private ranges and public resolvers. Add your own with `never_block`.
# Only a key in the group `crowdsec` makes rules.
policy:
  name: crowdsec
  version: 1.0.0
  tenant: "*"
  # An operator decides about a wider prefix, and about the rules of a key if over a third of its rules were refuted.
  propose_if: producer.conduct < 6666 || (subject.kind == "cidr" && !subject.value.endsWith("/64"))
  rules:
    - name: ban
      condition: >-
        "crowdsec" in producer.groups && subject.kind in ["ip", "cidr"]
        && event.labels.detector == "crowdsec"
        && event.labels.ban == "true" && event.labels.home != "true"
      action: block
      for: [4h, 1d] # the first and later offences
    - name: no-ban
      condition: event.labels.detector == "crowdsec"
      require: event.labels.ban == "true" && subject.kind in ["ip", "cidr"] && event.labels.home != "true"
      action: ignore
  tests:
    - name: a ban blocks
      event:
        type: Ban.Requested.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 4
        labels: {detector: crowdsec, ban: "true"}
      groups: [crowdsec]
      expect: block
    - name: a simulation is ignored
      event:
        type: Ban.Requested.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 4
        labels: {detector: crowdsec, ban: "false"}
      groups: [crowdsec]
      expect: ignore
    - name: a user name is ignored
      event:
        type: Ban.Requested.v1
        entity_kind: user
        entity_value: alice
        severity_id: 4
        labels: {detector: crowdsec, ban: "true"}
      groups: [crowdsec]
      expect: ignore
    - name: a home address is ignored
      event:
        type: Ban.Requested.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 4
        labels: {detector: crowdsec, ban: "true", home: "true"}
      groups: [crowdsec]
      expect: ignore
    - name: a prefix is only proposed
      event:
        type: Ban.Requested.v1
        entity_kind: cidr
        entity_value: 203.0.113.0/24
        severity_id: 4
        labels: {detector: crowdsec, ban: "true"}
      groups: [crowdsec]
      expect: propose
    - name: a key outside the group makes no rule
      event:
        type: Ban.Requested.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 4
        labels: {detector: crowdsec, ban: "true"}
      expect: nothing
