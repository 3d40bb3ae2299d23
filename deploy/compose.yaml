# Four validators, Apache Kafka, Prometheus and Grafana on one machine. `make up` sets the variables.
#
# The services use host networking and listen only on loopback, at the ports of `cybermesh dev`. Nodes on several
# machines need TLS with client certificates (docs/configuration.md).
version: "3.8"

x-node: &node
  image: cybermesh:${CYBERMESH_TAG:-latest}
  network_mode: host
  user: "${CYBERMESH_USER:-1000:1000}"
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped
  stop_grace_period: 20s
  mem_limit: 1g
  environment:
    CYBERMESH_STORAGE__MAX_GIB: 20
  secrets: [passphrase]
  depends_on: [kafka]
  logging: &logging
    options: {max-size: 50m, max-file: "3"}

services:
  node-1:
    <<: *node
    volumes: ["./net/node-1:/srv/node"]
  node-2:
    <<: *node
    volumes: ["./net/node-2:/srv/node"]
  node-3:
    <<: *node
    volumes: ["./net/node-3:/srv/node"]
  node-4:
    <<: *node
    volumes: ["./net/node-4:/srv/node"]

  kafka:
    image: apache/kafka:4.1.0
    network_mode: host
    restart: unless-stopped
    mem_limit: 1g
    environment:
      KAFKA_PROCESS_ROLES: broker,controller
      KAFKA_NODE_ID: 1
      KAFKA_CONTROLLER_QUORUM_VOTERS: 1@127.0.0.1:9093
      KAFKA_LISTENERS: PLAINTEXT://127.0.0.1:9092,CONTROLLER://127.0.0.1:9093
      KAFKA_ADVERTISED_LISTENERS: PLAINTEXT://127.0.0.1:9092
      KAFKA_CONTROLLER_LISTENER_NAMES: CONTROLLER
      KAFKA_LISTENER_SECURITY_PROTOCOL_MAP: PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT
      KAFKA_LOG_DIRS: /var/lib/kafka/data
      KAFKA_AUTO_CREATE_TOPICS_ENABLE: "false"
      KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR: 1
      KAFKA_TRANSACTION_STATE_LOG_REPLICATION_FACTOR: 1
      KAFKA_TRANSACTION_STATE_LOG_MIN_ISR: 1
      KAFKA_TRANSACTION_MAX_TIMEOUT_MS: 60000
      # Each partition keeps 256 MiB and one more segment. `control.epochs.v1` overrides the limit.
      KAFKA_LOG_RETENTION_BYTES: 268435456
      KAFKA_LOG_SEGMENT_BYTES: 67108864
      KAFKA_LOG_RETENTION_CHECK_INTERVAL_MS: 30000
      KAFKA_HEAP_OPTS: -Xmx512m
    volumes: ["kafka:/var/lib/kafka/data"]
    logging: *logging

  prometheus:
    image: prom/prometheus:v2.42.0
    network_mode: host
    restart: unless-stopped
    mem_limit: 512m
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
      - --storage.tsdb.retention.time=15d
      - --web.listen-address=127.0.0.1:9090
    volumes: ["./prometheus:/etc/prometheus:ro", "prometheus:/prometheus"]
    logging: *logging

  grafana:
    image: grafana/grafana-oss:12.1.0
    profiles: [grafana]
    network_mode: host
    restart: unless-stopped
    mem_limit: 512m
    environment:
      GF_SERVER_HTTP_ADDR: 127.0.0.1
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_ANALYTICS_REPORTING_ENABLED: "false"
    volumes:
      - ./grafana/provisioning:/etc/grafana/provisioning:ro
      - ./grafana/dashboards:/etc/grafana/dashboards:ro
      - grafana:/var/lib/grafana
    logging: *logging

volumes:
  kafka:
  prometheus:
  grafana:

secrets:
  passphrase:
    file: ./net/passphrase
