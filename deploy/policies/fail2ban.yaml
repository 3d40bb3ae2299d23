# yaml-language-server: $schema=policy.schema.json
#
# Blocks each address that fail2ban bans. The jail has counted already, so one event of the preset `fail2ban` is enough.
# The policy `defaults` of every chain spares private ranges and public resolvers. Add your own with `never_block`.
policy:
  name: fail2ban
  version: 1.0.0
  tenant: "*"
  rules:
    - name: ban
      condition: event.labels.detector == "fail2ban" && event.labels.home != "true"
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
      expect: block
    - name: a home address is ignored
      event:
        type: Ban.Requested.v1
        entity_kind: ip
        entity_value: 203.0.113.7
        severity_id: 4
        labels: {detector: fail2ban, home: "true"}
      expect: ignore
    - name: a private address is spared
      event:
        type: Ban.Requested.v1
        entity_kind: ip
        entity_value: 10.1.2.3
        severity_id: 4
        labels: {detector: fail2ban}
      expect: nothing
