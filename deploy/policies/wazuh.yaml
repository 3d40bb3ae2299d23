# yaml-language-server: $schema=policy.schema.json
#
# Blocks the outside address of an alert of the preset `wazuh` from level 10, such as a brute force attack.
# The policy `defaults` of every chain spares private ranges and public resolvers. Add your own with `never_block`.
# Only a key in the group `wazuh` makes rules.
policy:
  name: wazuh
  version: 1.0.0
  tenant: "*"
  # An operator decides about a wider prefix, and about the rules of a key if over a third of its rules were refuted.
  propose_if: producer.conduct < 6666 || (subject.kind == "cidr" && !subject.value.endsWith("/64"))
  rules:
    - name: level-10
      condition: >-
        "wazuh" in producer.groups && subject.kind in ["ip", "cidr"]
        && event.labels.detector == "wazuh" && event.labels.home != "true" && event.severity_id >= 4
      action: block
      for: [10m, 1h, 1d] # the first, the second and later offences
    # An agent's host is the victim, and a low level can be a mistyped password.
    - name: unproven
      condition: event.labels.detector == "wazuh"
      require: subject.kind in ["ip", "cidr"] && event.labels.home != "true" && event.severity_id >= 4
      action: ignore
  tests:
    - name: level 10 blocks
      event:
        type: Host.Alert.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 4
        labels: {detector: wazuh}
      groups: [wazuh]
      expect: block
    - name: a lower level is ignored
      repeat: 20
      event:
        type: Host.Alert.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 3
        labels: {detector: wazuh}
      groups: [wazuh]
      expect: ignore
    - name: a home address is ignored
      event:
        type: Host.Alert.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 4
        labels: {detector: wazuh, home: "true"}
      groups: [wazuh]
      expect: ignore
    - name: the attacked host is ignored
      event:
        type: Host.Alert.v1
        entity_kind: device
        entity_value: web-1
        severity_id: 5
        labels: {detector: wazuh}
      groups: [wazuh]
      expect: ignore
    - name: a key outside the group makes no rule
      event:
        type: Host.Alert.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 4
        labels: {detector: wazuh}
      expect: nothing
