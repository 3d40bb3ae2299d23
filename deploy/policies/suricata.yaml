# yaml-language-server: $schema=policy.schema.json
#
# Blocks the outside address of an alert of the preset `suricata`, if that address is to blame and cannot be forged.
# The policy `defaults` of every chain spares private ranges and public resolvers. Add your own with `never_block`.
policy:
  name: suricata
  version: 1.0.0
  tenant: "*"
  rules:
    - name: priority-1
      condition: >-
        event.labels.detector == "suricata" && event.severity_id >= 4
        && event.labels.handshake == "true" && event.labels.role in ["attacker", "malware_server", "server"]
      action: block
      for: [1h, 4h, 1d] # the first, the second and later offences
    # One honest web page can match several such signatures, so the answers of a server do not count here.
    - name: three-signatures
      condition: >-
        event.labels.detector == "suricata" && event.severity_id == 3
        && event.labels.handshake == "true" && event.labels.role in ["attacker", "malware_server"]
      count: 3
      distinct: event.labels.signature_id
      within: 1h
      action: block
      for: [1h, 4h, 1d]
    # Without this policy rule, several sensors that see one forged packet would block its address through the score.
    - name: unproven
      condition: event.labels.detector == "suricata"
      require: event.labels.handshake == "true" && event.labels.role in ["attacker", "malware_server"]
      action: ignore
  tests:
    - name: one attack of priority 1 blocks
      event:
        type: Ids.Alert.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 4
        labels: {detector: suricata, handshake: "true", role: attacker}
      expect: block
    - name: a malware server is blocked
      event:
        type: Ids.Alert.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 4
        labels: {detector: suricata, handshake: "true", role: malware_server}
      expect: block
    - name: three signatures of priority 2 block
      repeat: 3
      event:
        type: Ids.Alert.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 3
        labels: {detector: suricata, handshake: "true", role: attacker, signature_id: $n}
      expect: block
    - name: one signature of priority 2 does not
      repeat: 50
      event:
        type: Ids.Alert.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 3
        labels: {detector: suricata, handshake: "true", role: attacker, signature_id: 1}
      expect: nothing
    - name: three such signatures in a server's answers are ignored
      repeat: 3
      event:
        type: Ids.Alert.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 3
        labels: {detector: suricata, handshake: "true", role: server, signature_id: $n}
      expect: ignore
    - name: a packet that can be forged is ignored
      event:
        type: Ids.Alert.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 4
        labels: {detector: suricata, handshake: "false", role: attacker}
      expect: ignore
    - name: the receiver of an answer is ignored
      event:
        type: Ids.Alert.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 4
        labels: {detector: suricata, handshake: "true", role: bystander}
      expect: ignore
    - name: a private address is spared
      event:
        type: Ids.Alert.v1
        entity_kind: ip
        entity_value: 192.168.0.7
        severity_id: 4
        labels: {detector: suricata, handshake: "true", role: attacker}
      expect: nothing
    - name: a public resolver is spared
      event:
        type: Ids.Alert.v1
        entity_kind: ip
        entity_value: 8.8.8.8
        severity_id: 4
        labels: {detector: suricata, handshake: "true", role: attacker}
      expect: nothing
    - name: three signatures in packets that can be forged are ignored
      repeat: 3
      event:
        type: Ids.Alert.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 3
        labels: {detector: suricata, handshake: "false", role: attacker, signature_id: $n}
      expect: ignore
