global:
  scrape_interval: 5s
  evaluation_interval: 5s
rule_files: [rules.yml]
scrape_configs:
  - job_name: cybermesh
    static_configs:
      - {targets: ["node-1:7403"], labels: {node: node-1}}
      - {targets: ["node-2:7403"], labels: {node: node-2}}
      - {targets: ["node-3:7403"], labels: {node: node-3}}
      - {targets: ["node-4:7403"], labels: {node: node-4}}
  - job_name: cybermesh-bridge
    static_configs:
      - {targets: ["bridge-1:7403", "bridge-2:7403", "bridge-3:7403", "bridge-4:7403"], labels: {group: cybermesh}}
  - job_name: cybermesh-gateway
    static_configs:
      - {targets: ["gateway:7403"]}
  - job_name: cybermesh-forward
    static_configs:
      - {targets: ["forward:7403"]}
