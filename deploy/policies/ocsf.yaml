# yaml-language-server: $schema=policy.schema.json
#
# Proposes a rule for the outside source of an open, severe detection of the preset `ocsf`. A finding does not prove its
# source, because a forged SYN is TCP too. The policy therefore blocks only for the products that you list below.
# The policy `defaults` of every chain spares private ranges and public resolvers. Add your own with `never_block`.
# Only a key in the group `ocsf` makes rules.
policy:
  name: ocsf
  version: 1.0.0
  tenant: "*"
  max_blocks: 10000 # an attacker cannot forge these addresses
  # An operator decides about a wider prefix, and about the rules of a key if over a third of its rules were refuted.
  propose_if: producer.conduct < 6666 || (subject.kind == "cidr" && !subject.value.endsWith("/64"))
  rules:
    # List the `metadata.product.name` of each product that reports only established connections, such as a web firewall.
    - name: listed-product
      condition: >-
        "ocsf" in producer.groups && subject.kind in ["ip", "cidr"]
        && event.labels.product in ["Your product"]
        && event.labels.detector == "ocsf" && event.labels.role == "attacker" && event.labels.closed != "true"
        && event.labels.protocol == "tcp" && event.severity_id in [4, 5, 6]
      action: block
      for: [1h, 4h, 1d] # the first, the second and later offences
    # The address may be forged, so an operator decides.
    - name: severe
      condition: >-
        "ocsf" in producer.groups && subject.kind in ["ip", "cidr"]
        && event.labels.detector == "ocsf" && event.labels.role == "attacker" && event.labels.closed != "true"
        && event.severity_id in [4, 5, 6]
      action: propose
      for: 1d
    # Without this clause, several products that see one forged packet would block its address through the score.
    - name: unproven
      condition: event.labels.detector == "ocsf"
      action: ignore
  tests:
    - name: a listed product blocks a severe attack over TCP
      event:
        type: Finding.Detect.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 4
        labels: {detector: ocsf, role: attacker, protocol: tcp, product: Your product}
      groups: [ocsf]
      expect: block
    - name: another product only proposes
      event:
        type: Finding.Detect.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 4
        labels: {detector: ocsf, role: attacker, protocol: tcp, product: Scanner}
      groups: [ocsf]
      expect: propose
    - name: an attack over UDP is proposed
      event:
        type: Finding.Detect.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 4
        labels: {detector: ocsf, role: attacker, protocol: udp, product: Your product}
      groups: [ocsf]
      expect: propose
    - name: a probe is ignored
      event:
        type: Finding.Detect.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 2
        labels: {detector: ocsf, role: attacker, protocol: tcp}
      groups: [ocsf]
      expect: ignore
    - name: the severity Other is ignored
      event:
        type: Finding.Detect.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 99
        labels: {detector: ocsf, role: attacker, protocol: tcp}
      groups: [ocsf]
      expect: ignore
    - name: a closed finding is ignored
      event:
        type: Finding.Detect.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 4
        labels: {detector: ocsf, role: attacker, protocol: tcp, closed: "true"}
      groups: [ocsf]
      expect: ignore
    - name: a victim is ignored
      event:
        type: Finding.Detect.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 5
        labels: {detector: ocsf, role: bystander, protocol: tcp}
      groups: [ocsf]
      expect: ignore
    - name: a listed product does not block a victim
      event:
        type: Finding.Detect.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 4
        labels: {detector: ocsf, role: victim, protocol: tcp, product: Your product}
      groups: [ocsf]
      expect: ignore
    - name: a key outside the group makes no rule
      event:
        type: Finding.Detect.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 4
        labels: {detector: ocsf, role: attacker, protocol: tcp, product: Your product}
      expect: ignore
