# yaml-language-server: $schema=policy.schema.json
#
# Blocks each address that fail2ban bans. The jail has counted already, so one event of the preset `fail2ban` is enough.
# The policy `defaults` of every chain spares private ranges and public resolvers. Add your own with `never_block`.
# Only a key in the group `fail2ban` makes rules.
policy:
  name: fail2ban
  version: 1.0.0
  tenant: "*"
  # An operator decides about a wider prefix, and about the rules of a key if over a third of its rules were refuted.
  propose_if: producer.conduct < 6666 || (subject.kind == "cidr" && !subject.value.endsWith("/64"))
  rules:
    - name: ban
      condition: >-
        "fail2ban" in producer.groups && subject.kind in ["ip", "cidr"]
        && event.labels.detector == "fail2ban" && event.labels.home != "true"
      action: block
      for: [10m, 1h, 1d] # the first, the second and later offences
    - name: home
      condition: event.labels.detector == "fail2ban" && event.labels.home == "true"
      action: ignore
  tests:
    - name: a ban blocks
      event:
        type: Ban.Requested.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 4
        labels: {detector: fail2ban, jail: sshd}
      groups: [fail2ban]
      expect: block
    - name: a home address is ignored
      event:
        type: Ban.Requested.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 4
        labels: {detector: fail2ban, home: "true"}
      groups: [fail2ban]
      expect: ignore
    - name: a private address is spared
      event:
        type: Ban.Requested.v1
        entity_kind: ip
        entity_value: 10.1.2.3
        severity_id: 4
        labels: {detector: fail2ban}
      groups: [fail2ban]
      expect: nothing
    - name: a prefix is only proposed
      event:
        type: Ban.Requested.v1
        entity_kind: cidr
        entity_value: 203.0.113.0/24
        severity_id: 4
        labels: {detector: fail2ban, jail: sshd}
      groups: [fail2ban]
      expect: propose
    - name: a key outside the group makes no rule
      event:
        type: Ban.Requested.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 4
        labels: {detector: fail2ban, jail: sshd}
      expect: nothing
