# yaml-language-server: $schema=policy.schema.json
#
# Blocks the attackers in the notices of the preset `zeek`, if their address cannot be forged.
# The policy `defaults` of every chain spares private ranges and public resolvers. Add your own with `never_block`.
# Only a key in the group `zeek` makes rules.
policy:
  name: zeek
  version: 1.0.0
  tenant: "*"
  max_blocks: 10000 # an attacker cannot forge these addresses
  # An operator decides about a wider prefix, and about the rules of a key if over a third of its rules were refuted.
  propose_if: producer.conduct < 6666 || (subject.kind == "cidr" && !subject.value.endsWith("/64"))
  rules:
    - name: guessing
      condition: >-
        "zeek" in producer.groups && subject.kind in ["ip", "cidr"]
        && event.labels.detector == "zeek" && event.labels.role == "attacker" && event.labels.handshake == "true"
      action: block
      for: [1h, 4h, 1d] # the first, the second and later offences
    # The address may be forged, so an operator decides.
    - name: attack
      condition: >-
        "zeek" in producer.groups && subject.kind in ["ip", "cidr"]
        && event.labels.detector == "zeek" && event.labels.role == "attacker" && event.labels.handshake != "true"
        && event.severity_id >= 4
      action: propose
      for: 1d
    - name: unproven
      condition: event.labels.detector == "zeek"
      require: event.labels.role == "attacker" && event.labels.handshake == "true"
      action: ignore
  tests:
    - name: password guessing blocks
      event:
        type: Ids.Alert.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 4
        labels: {detector: zeek, handshake: "true", role: attacker}
      groups: [zeek]
      expect: block
    - name: an SQL injection is proposed
      event:
        type: Ids.Alert.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 4
        labels: {detector: zeek, handshake: "false", role: attacker}
      groups: [zeek]
      expect: propose
    - name: a scan is ignored
      event:
        type: Ids.Alert.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 3
        labels: {detector: zeek, handshake: "false", role: attacker}
      groups: [zeek]
      expect: ignore
    - name: a victim is ignored
      event:
        type: Ids.Alert.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 4
        labels: {detector: zeek, handshake: "false", role: bystander}
      groups: [zeek]
      expect: ignore
    - name: a connected address that is not the attacker is ignored
      event:
        type: Ids.Alert.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 4
        labels: {detector: zeek, handshake: "true", role: bystander}
      groups: [zeek]
      expect: ignore
    - name: a prefix is only proposed
      event:
        type: Ids.Alert.v1
        entity_kind: cidr
        entity_value: 203.0.113.0/24
        severity_id: 4
        labels: {detector: zeek, handshake: "true", role: attacker}
      groups: [zeek]
      expect: propose
    - name: a key outside the group makes no rule
      event:
        type: Ids.Alert.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 4
        labels: {detector: zeek, handshake: "true", role: attacker}
      expect: nothing
