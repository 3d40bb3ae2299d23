# yaml-language-server: $schema=policy.schema.json
#
# Blocks addresses that guess SSH passwords or keys. The preset `sshd`, or your own detector, sends one `Login.Fail.v1`
# for each failed login, about the client's address, with the labels `service` and `user`, and `account: invalid` for an
# unknown name.
# The policy `defaults` of every chain spares private ranges. Add your offices and jump hosts with `never_block`.
# Only a key in the group `sshd` makes rules.
policy:
  name: sshd
  version: 1.0.0
  tenant: "*"
  max_blocks: 10000 # an attacker cannot forge these addresses
  # An operator decides about a wider prefix, and about the rules of a key if over a third of its rules were refuted.
  propose_if: producer.conduct < 6666 || (subject.kind == "cidr" && !subject.value.endsWith("/64"))
  rules:
    # These are the numbers of fail2ban.
    - name: brute-force
      condition: >-
        "sshd" in producer.groups && subject.kind in ["ip", "cidr"]
        && event.type == "Login.Fail.v1" && event.labels.service == "ssh" && event.labels.home != "true"
        && event.labels.failure != "connection"
      count: 5
      within: 10m
      action: block
      for: [10m, 1h, 1d] # the first, the second and later offences
    # Connections without a login count apart, so that a wrong password and the end of its connection do not add up.
    - name: refused-connections
      condition: >-
        "sshd" in producer.groups && subject.kind in ["ip", "cidr"]
        && event.type == "Login.Fail.v1" && event.labels.service == "ssh" && event.labels.home != "true"
        && event.labels.failure == "connection"
      count: 5
      within: 10m
      action: block
      for: [10m, 1h, 1d]
    # A slow attacker stays below 5 in 10 minutes, but still guesses names. Only unknown names count, so ten real users
    # behind one address block nothing.
    - name: many-users
      condition: >-
        "sshd" in producer.groups && subject.kind in ["ip", "cidr"]
        && event.type == "Login.Fail.v1" && event.labels.service == "ssh" && event.labels.home != "true"
        && event.labels.account == "invalid"
      count: 10
      distinct: event.labels.user
      within: 1d
      action: block
      for: 1d
    # An option, for keys that are also in the group `daily`. It stops slow guessing, but also a device that retries an
    # old password, and an office in which many people mistype theirs.
    - name: daily
      condition: >-
        "sshd" in producer.groups && "daily" in producer.groups && subject.kind in ["ip", "cidr"]
        && event.type == "Login.Fail.v1" && event.labels.service == "ssh" && event.labels.home != "true"
        && event.labels.failure != "connection"
      count: 20
      within: 1d
      action: block
      for: 1d
    # Everybody mistypes a password, so only the counts above block.
    - name: single-failures
      condition: event.labels.detector == "sshd"
      action: ignore
  tests:
    - name: the 5th failure blocks
      repeat: 5
      every: 2m
      event: {type: Login.Fail.v1, entity_kind: ip, entity_value: 203.0.113.7, labels: {service: ssh, detector: sshd}}
      groups: [sshd]
      expect: block
    - name: one host blocks only for itself
      repeat: 50
      event: {type: Login.Fail.v1, entity_kind: ip, entity_value: 203.0.113.7, labels: {service: ssh}}
      hosts: [web-1]
      groups: [sshd]
      expect: block_on_host
    - name: two hosts block for the tenant
      repeat: 10
      event: {type: Login.Fail.v1, entity_kind: ip, entity_value: 203.0.113.7, labels: {service: ssh}}
      hosts: [web-1, web-2]
      groups: [sshd]
      expect: block
    - name: the 5th connection without a login blocks
      repeat: 5
      event: {type: Login.Fail.v1, entity_kind: ip, entity_value: 203.0.113.7, labels: {service: ssh, failure: connection}}
      groups: [sshd]
      expect: block
    - name: the 4th failure does not
      repeat: 4
      event: {type: Login.Fail.v1, entity_kind: ip, entity_value: 203.0.113.7, labels: {service: ssh, user: root}}
      groups: [sshd]
      expect: nothing
    - name: slow failures of one user do not
      repeat: 50
      every: 3m
      event: {type: Login.Fail.v1, entity_kind: ip, entity_value: 203.0.113.7, labels: {service: ssh, user: root}}
      groups: [sshd]
      expect: nothing
    - name: slow failures block with the group daily
      repeat: 20
      every: 1h
      event: {type: Login.Fail.v1, entity_kind: ip, entity_value: 203.0.113.7, labels: {service: ssh, user: root}}
      groups: [daily, sshd]
      expect: block
    - name: ten invalid names block
      repeat: 10
      every: 1h
      event: {type: Login.Fail.v1, entity_kind: ip, entity_value: 203.0.113.7, labels: {service: ssh, account: invalid, user: user$n}}
      groups: [sshd]
      expect: block
    - name: ten real users do not
      repeat: 10
      every: 1h
      event: {type: Login.Fail.v1, entity_kind: ip, entity_value: 203.0.113.7, labels: {service: ssh, user: user$n}}
      groups: [sshd]
      expect: nothing
    - name: one failure adds nothing to the score
      event: {type: Login.Fail.v1, entity_kind: ip, entity_value: 203.0.113.7, labels: {service: ssh, detector: sshd}}
      groups: [sshd]
      expect: ignore
    - name: other services do not count
      repeat: 5
      event: {type: Login.Fail.v1, entity_kind: ip, entity_value: 203.0.113.7, labels: {service: imap}}
      groups: [sshd]
      expect: nothing
    - name: a private address is spared
      repeat: 5
      event: {type: Login.Fail.v1, entity_kind: ip, entity_value: 10.1.2.3, labels: {service: ssh}}
      groups: [sshd]
      expect: nothing
    - name: a home network is spared
      repeat: 5
      event: {type: Login.Fail.v1, entity_kind: ip, entity_value: 203.0.113.7, labels: {service: ssh, home: "true"}}
      groups: [sshd]
      expect: nothing
    - name: ten invalid names from a home address do not
      repeat: 10
      every: 5m
      event:
        type: Login.Fail.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 2
        labels: {service: ssh, account: invalid, home: "true", user: user$n}
      groups: [sshd]
      expect: nothing
    - name: a prefix is only proposed
      repeat: 5
      every: 2m
      event: {type: Login.Fail.v1, entity_kind: cidr, entity_value: 203.0.113.0/24, labels: {service: ssh, user: root}}
      groups: [sshd]
      expect: propose
    - name: a key outside the group makes no rule
      repeat: 5
      every: 2m
      event: {type: Login.Fail.v1, entity_kind: ip, entity_value: 203.0.113.7, labels: {service: ssh, user: root}}
      expect: nothing
