# These values enable every object of the chart, for the check against Kubernetes' schemas.
image: cybermesh:test
genesis: "0000000000000000000000000000000000000000000000000000000000000000"
storageClass: fast
validators:
  image: cybermesh:next
  skipReplayCheck: true
  settings: {log.format: text, storage.reserve_mib: 64}
  priorityClassName: system-node-critical
outside:
  from: [192.0.2.0/24]
  annotations: {external-dns.alpha.kubernetes.io/hostname: $(NAME).example.com}
kafka: {brokers: ["kafka-1.example:9093"], properties: true}
gateways:
  falco:
    senders: [{podSelector: {matchLabels: {app: falco}}}]
    config: |
      listen = "0.0.0.0:8443"
      [[source]]
      http = "/falco"
  logins:
    replicas: 2
    resources: {limits: {memory: 1Gi}}
    config: |
      persons = {store = "redis://persons.example"}
      [[source]]
      topic = "logins"
      person = "${record.user}"
forward:
  config: |
    [[sink]]
    name = "siem"
    http = "http://siem.example:8080"
agent: {machines: [10.9.0.0/24], neverBlock: [198.51.100.0/24], priorityClassName: system-node-critical}
networkPolicy:
  clients: [{ipBlock: {cidr: 10.8.0.0/16}}]
  monitoring: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}]
  egress: [{ports: [{port: 443}]}]
