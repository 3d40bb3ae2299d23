# The quota binds only the demo's events, so it slows neither `cybermesh bench` nor a gateway.
policy:
  name: limits
  version: 1.0.0
  tenant: acme
  quotas:
    - {condition: 'event.labels.site == "demo"', per: producer, events: 100/h}
