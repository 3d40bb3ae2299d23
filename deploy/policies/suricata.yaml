# yaml-language-server: $schema=policy.schema.json
#
# Blocks the outside address of an alert of the preset `suricata`, if that address is to blame and is proven.
# The policy `defaults` of every chain spares private ranges and public resolvers. Add your own with `never_block`.
# Only a key in the group `suricata` makes rules.
policy:
  name: suricata
  version: 1.0.0
  tenant: "*"
  max_blocks: 10000 # only an address that has completed a TCP handshake is blocked
  # An operator decides about a wider prefix, and about the rules of a key if over a third of its rules were refuted.
  propose_if: producer.conduct < 6666 || (subject.kind == "cidr" && !subject.value.endsWith("/64"))
  rules:
    - name: priority-1
      condition: >-
        "suricata" in producer.groups && subject.kind in ["ip", "cidr"]
        && event.labels.detector == "suricata" && event.severity_id >= 4
        && event.labels.handshake == "true" && event.labels.role == "attacker"
      action: block
      for: [1h, 4h, 1d] # the first, the second and later offences
    # A server that a home client has called may be shared, like the address of a CDN, so an operator decides.
    - name: called-server
      condition: >-
        "suricata" in producer.groups && subject.kind in ["ip", "cidr"]
        && event.labels.detector == "suricata" && event.severity_id >= 4
        && event.labels.handshake == "true" && event.labels.role in ["malware_server", "server"]
      action: propose # write `block` to block such servers at once
      for: [1h, 4h, 1d]
    - name: three-signatures
      condition: >-
        "suricata" in producer.groups && subject.kind in ["ip", "cidr"]
        && event.labels.detector == "suricata" && event.severity_id == 3
        && event.labels.handshake == "true" && event.labels.role == "attacker"
      count: 3
      distinct: event.labels.signature_id
      within: 1h
      action: block
      for: [1h, 4h, 1d]
    # One signature without end would otherwise use up the detector's quota, and hide all other attackers.
    - name: many-alerts
      condition: >-
        "suricata" in producer.groups && subject.kind in ["ip", "cidr"]
        && event.labels.detector == "suricata" && event.severity_id == 3
        && event.labels.handshake == "true" && event.labels.role == "attacker"
      count: 50
      within: 10m
      action: block
      for: [1h, 4h, 1d]
    # The address may be forged, so an operator decides. With deploy/suricata/cybermesh.rules, Suricata settles that.
    - name: unconfirmed
      condition: >-
        "suricata" in producer.groups && subject.kind in ["ip", "cidr"]
        && event.labels.detector == "suricata" && event.severity_id >= 4
        && event.labels.handshake == "unconfirmed" && event.labels.role != "bystander"
      action: propose
      for: 1h
    # Without this clause, several detectors that see one forged packet or one shared server would block it through
    # the score.
    - name: unproven
      condition: event.labels.detector == "suricata"
      require: event.labels.handshake == "true" && event.labels.role == "attacker"
      action: ignore
  tests:
    - name: one attack of priority 1 blocks
      event:
        type: Ids.Alert.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 4
        labels: {detector: suricata, handshake: "true", role: attacker}
      groups: [suricata]
      expect: block
    - name: a called server adds nothing to the score
      event:
        type: Ids.Alert.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 3
        labels: {detector: suricata, handshake: "true", role: malware_server}
      groups: [suricata]
      expect: ignore
    - name: three signatures of priority 2 block
      repeat: 3
      event:
        type: Ids.Alert.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 3
        labels: {detector: suricata, handshake: "true", role: attacker, signature_id: $n}
      groups: [suricata]
      expect: block
    - name: one signature of priority 2 does not
      repeat: 49
      event:
        type: Ids.Alert.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 3
        labels: {detector: suricata, handshake: "true", role: attacker, signature_id: 1}
      groups: [suricata]
      expect: nothing
    - name: fifty alerts of one signature block
      repeat: 50
      event:
        type: Ids.Alert.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 3
        labels: {detector: suricata, handshake: "true", role: attacker, signature_id: 1}
      groups: [suricata]
      expect: block
    - name: three such signatures in a server's answers are ignored
      repeat: 3
      event:
        type: Ids.Alert.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 3
        labels: {detector: suricata, handshake: "true", role: server, signature_id: $n}
      groups: [suricata]
      expect: ignore
    - name: a packet that can be forged is ignored
      event:
        type: Ids.Alert.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 4
        labels: {detector: suricata, handshake: "false", role: attacker}
      groups: [suricata]
      expect: ignore
    - name: an attack without proof of a handshake adds nothing to the score
      event:
        type: Ids.Alert.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 3
        labels: {detector: suricata, handshake: unconfirmed, role: attacker}
      groups: [suricata]
      expect: ignore
    - name: such an attack of priority 1 is only proposed
      event:
        type: Ids.Alert.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 4
        labels: {detector: suricata, handshake: unconfirmed, role: attacker}
      groups: [suricata]
      expect: propose
    - name: the receiver of an answer is ignored
      event:
        type: Ids.Alert.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 4
        labels: {detector: suricata, handshake: "true", role: bystander}
      groups: [suricata]
      expect: ignore
    - name: a private address is spared
      event:
        type: Ids.Alert.v1
        entity_kind: ip
        entity_value: 192.168.0.7
        severity_id: 4
        labels: {detector: suricata, handshake: "true", role: attacker}
      groups: [suricata]
      expect: nothing
    - name: a public resolver is spared
      event:
        type: Ids.Alert.v1
        entity_kind: ip
        entity_value: 8.8.8.8
        severity_id: 4
        labels: {detector: suricata, handshake: "true", role: attacker}
      groups: [suricata]
      expect: nothing
    - name: three signatures in packets that can be forged are ignored
      repeat: 3
      event:
        type: Ids.Alert.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 3
        labels: {detector: suricata, handshake: "false", role: attacker, signature_id: $n}
      groups: [suricata]
      expect: ignore
    - name: a prefix is only proposed
      event:
        type: Ids.Alert.v1
        entity_kind: cidr
        entity_value: 203.0.113.0/24
        severity_id: 4
        labels: {detector: suricata, handshake: "true", role: attacker}
      groups: [suricata]
      expect: propose
    - name: a key outside the group makes no rule
      event:
        type: Ids.Alert.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 4
        labels: {detector: suricata, handshake: "true", role: attacker}
      expect: nothing
