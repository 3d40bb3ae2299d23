# yaml-language-server: $schema=policy.schema.json
#
# Blocks addresses that guess SSH passwords. The detector sends one `Login.Fail.v1` for each failed login, about the
# client's address, with the labels `service` and `user`.
policy:
  name: ssh
  version: 1.0.0
  tenant: "*"
  # Replace these examples with your offices, jump hosts and monitoring.
  never_block: [10.0.0.0/8, 192.0.2.0/24, {user: breakglass}]
  rules:
    - name: brute-force
      condition: event.type == "Login.Fail.v1" && event.labels.service == "ssh"
      count: 20
      within: 1m
      action: block
      for: [10m, 1h, 1d] # the first, the second and later offences
    # A slow attacker stays below 20 in a minute, but still tries many names. An operator decides.
    - name: many-users
      condition: event.type == "Login.Fail.v1" && event.labels.service == "ssh"
      count: 10
      distinct: event.labels.user
      within: 1h
      action: propose
      for: 1d
  tests:
    - name: the 20th failure blocks
      repeat: 20
      every: 3s
      event: {type: Login.Fail.v1, entity_kind: ip, entity_value: 203.0.113.7, labels: {service: ssh, user: root}}
      expect: block
    - name: the 19th failure does not
      repeat: 19
      event: {type: Login.Fail.v1, entity_kind: ip, entity_value: 203.0.113.7, labels: {service: ssh, user: root}}
      expect: nothing
    - name: slow failures of one user do not
      repeat: 50
      every: 4s
      event: {type: Login.Fail.v1, entity_kind: ip, entity_value: 203.0.113.7, labels: {service: ssh, user: root}}
      expect: nothing
    - name: slow failures of ten users are proposed
      repeat: 10
      every: 5m
      event: {type: Login.Fail.v1, entity_kind: ip, entity_value: 203.0.113.7, labels: {service: ssh, user: user$n}}
      expect: propose
    - name: other services do not count
      repeat: 20
      event: {type: Login.Fail.v1, entity_kind: ip, entity_value: 203.0.113.7, labels: {service: imap}}
      expect: nothing
    - name: the office is spared
      repeat: 20
      event: {type: Login.Fail.v1, entity_kind: ip, entity_value: 192.0.2.7, labels: {service: ssh}}
      expect: nothing
