# The demo adds this policy as a shadow.
policy:
  name: scans
  version: 1.0.0
  tenant: acme
  rules:
    - name: port-scan
      condition: event.type == "Network.Scan.v1"
      count: 5
      within: 10m
      action: block
      for: 1h
