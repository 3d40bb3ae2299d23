# yaml-language-server: $schema=policy.schema.json
#
# Counts fail2ban's failures across hosts, and blocks for its bans. Only the jails that the gateway names with
# `--trust-jail` count, which sets the label `trusted`. A jail's name proves nothing about its filter:
# docs/reference/presets.md lists stock jails that a client can mislead.
# The policy `defaults` of every chain spares private ranges and public resolvers. Add your own with `never_block`.
# Only a key in the group `fail2ban` makes rules.
policy:
  name: fail2ban
  version: 1.0.0
  tenant: "*"
  max_blocks: 10000 # an attacker cannot forge these addresses
  # An operator decides about a wider prefix, and about the rules of a key if over a third of its rules were refuted.
  propose_if: producer.conduct < 6666 || (subject.kind == "cidr" && !subject.value.endsWith("/64"))
  rules:
    # The numbers are those of fail2ban.
    - name: failures
      condition: >-
        "fail2ban" in producer.groups && subject.kind in ["ip", "cidr"]
        && event.labels.detector == "fail2ban" && event.labels.home != "true" && event.labels.stage == "failure"
        && event.labels.trusted == "true"
      count: 5
      within: 10m
      action: block
      for: [10m, 1h, 1d] # the first, the second and later offences
    # An option, for keys that are also in the group `daily`. It stops slow guessing, but also a phone that retries an
    # old mail password, and an office in which many people mistype theirs.
    - name: daily
      condition: >-
        "fail2ban" in producer.groups && "daily" in producer.groups && subject.kind in ["ip", "cidr"]
        && event.labels.detector == "fail2ban" && event.labels.home != "true" && event.labels.stage == "failure"
        && event.labels.trusted == "true"
      count: 20
      within: 1d
      action: block
      for: 1d
    - name: ban
      condition: >-
        "fail2ban" in producer.groups && subject.kind in ["ip", "cidr"]
        && event.labels.detector == "fail2ban" && event.labels.home != "true" && event.labels.stage == "ban"
        && event.labels.trusted == "true"
      action: block
      for: [10m, 1h, 1d]
    # The jail `recidive` counts the bans of all jails, also of those for UDP. Alone, its ban is therefore only proposed.
    - name: recidive
      condition: >-
        "fail2ban" in producer.groups && subject.kind in ["ip", "cidr"]
        && event.labels.detector == "fail2ban" && event.labels.home != "true" && event.labels.stage == "recidive"
        && event.labels.trusted != "true"
      action: propose
      for: 7d
    - name: trusted-recidive
      condition: >-
        "fail2ban" in producer.groups && subject.kind in ["ip", "cidr"]
        && event.labels.detector == "fail2ban" && event.labels.home != "true" && event.labels.stage == "recidive"
        && event.labels.trusted == "true"
      action: block
      for: 7d
    # Together with a ban of a trusted jail, it blocks.
    - name: recidive-after-ban
      condition: >-
        "fail2ban" in producer.groups && subject.kind in ["ip", "cidr"]
        && event.labels.detector == "fail2ban" && event.labels.home != "true" && event.labels.stage in ["ban", "recidive"]
        && (event.labels.trusted == "true" || event.labels.stage == "recidive")
      count: 2
      distinct: event.labels.stage
      within: 1d
      action: block
      for: 7d
    # The name of this clause is the answer of `rule explain` for such an event.
    - name: jail-not-trusted
      condition: event.labels.detector == "fail2ban" && event.labels.stage in ["failure", "ban"] && event.labels.trusted != "true"
      action: ignore
    # Without this clause, mistyped passwords or forged packets on several hosts would block through the score.
    - name: unproven
      condition: event.labels.detector == "fail2ban"
      action: ignore
  tests:
    - name: five failures on two hosts block
      repeat: 5
      producer: [mail-1, mail-2]
      event:
        type: Host.Alert.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        labels: {detector: fail2ban, jail: postfix-login, stage: failure, trusted: "true"}
      groups: [fail2ban]
      expect: block
    - name: four failures do not
      repeat: 4
      event:
        type: Host.Alert.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        labels: {detector: fail2ban, jail: postfix-login, stage: failure, trusted: "true"}
      groups: [fail2ban]
      expect: ignore
    - name: the failures of an untrusted jail do not count
      repeat: 50
      event:
        type: Host.Alert.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        labels: {detector: fail2ban, jail: postfix-sasl, stage: failure}
      groups: [fail2ban]
      expect: ignore
    - name: a ban of an untrusted jail makes no rule
      event:
        type: Ban.Requested.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        labels: {detector: fail2ban, jail: postfix-sasl, stage: ban}
      groups: [fail2ban]
      expect: ignore
    - name: a ban of a trusted jail blocks
      event:
        type: Ban.Requested.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        labels: {detector: fail2ban, jail: shop-login, stage: ban, trusted: "true"}
      groups: [fail2ban]
      expect: block
    - name: slow failures block with the group daily
      repeat: 20
      every: 1h
      event:
        type: Host.Alert.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        labels: {detector: fail2ban, jail: postfix-login, stage: failure, trusted: "true"}
      groups: [daily, fail2ban]
      expect: block
    - name: slow failures do not without it
      repeat: 20
      every: 1h
      event:
        type: Host.Alert.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        labels: {detector: fail2ban, jail: postfix-login, stage: failure, trusted: "true"}
      groups: [fail2ban]
      expect: ignore
    - name: a home address is ignored
      event:
        type: Ban.Requested.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        labels: {detector: fail2ban, jail: postfix-login, stage: ban, trusted: "true", home: "true"}
      groups: [fail2ban]
      expect: ignore
    - name: a prefix is only proposed
      event:
        type: Ban.Requested.v1
        entity_kind: cidr
        entity_value: 203.0.113.0/24
        labels: {detector: fail2ban, jail: postfix-login, stage: ban, trusted: "true"}
      groups: [fail2ban]
      expect: propose
    - name: a key outside the group makes no rule
      event:
        type: Ban.Requested.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        labels: {detector: fail2ban, jail: postfix-login, stage: ban, trusted: "true"}
      expect: ignore
