# yaml-language-server: $schema=policy.schema.json
#
# The subjects of the preset `falco` are your own containers, hosts and users, so this policy blocks none of them.
# It proposes a rule for a container with a critical alert, and an operator decides.
# Only a key in the group `falco` makes rules.
policy:
  name: falco
  version: 1.0.0
  tenant: "*"
  rules:
    - name: critical-container
      condition: >-
        "falco" in producer.groups && subject.kind == "device"
        && event.labels.detector == "falco" && event.labels.role == "container" && event.severity_id >= 5
      action: propose
      for: 1d
    - name: own-subjects
      condition: event.labels.detector == "falco"
      action: ignore
  tests:
    - name: a critical container is proposed
      event:
        type: Host.Alert.v1
        entity_kind: device
        entity_value: 3f2a9c1b7d4e
        severity_id: 5
        labels: {detector: falco, role: container}
      groups: [falco]
      expect: propose
    - name: a notice is ignored
      event:
        type: Host.Alert.v1
        entity_kind: device
        entity_value: 3f2a9c1b7d4e
        severity_id: 2
        labels: {detector: falco, role: container}
      groups: [falco]
      expect: ignore
    - name: a host is ignored
      event:
        type: Host.Alert.v1
        entity_kind: device
        entity_value: node-1
        severity_id: 5
        labels: {detector: falco, role: host}
      groups: [falco]
      expect: ignore
    - name: a key outside the group makes no rule
      event:
        type: Host.Alert.v1
        entity_kind: device
        entity_value: 3f2a9c1b7d4e
        severity_id: 5
        labels: {detector: falco, role: container}
      expect: ignore
