# Four validators with their bridges, Apache Kafka, a gateway, a forwarder, the console, and a web server that an agent protects.
# docs/start/compose.md is the guide.
#
#   docker compose up --wait                         builds the image and creates a chain, both once, and starts everything
#   docker compose up --wait --build                 builds the image again, after the sources have changed
#   docker compose --profile monitoring up --wait    also starts Prometheus and Grafana
#   docker compose run --rm cli status --hello       prints the addresses, the credentials and the first commands
#   docker compose --profile monitoring down         stops everything; with -v, the command also removes the chain
#
# With the compose.env of a release saved as .env, `up` pulls the published image, and builds only if that fails.
name: cybermesh

x-logging: &logging
  options: {max-size: 50m, max-file: "3"}

x-patience: &patience {interval: 5s, start_period: 180s}

x-container: &container
  image: ${CYBERMESH_IMAGE:-cybermesh:latest}
  pull_policy: never
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  logging: *logging

x-busybox: &busybox
  <<: *container
  image: busybox:1.37
  pull_policy: missing
  user: "65532:65532"
  init: true

# A tool from Kafka's image. It runs for seconds, in which Java's optimising compiler only costs time.
x-kafka-tool: &kafka-tool
  image: &kafka apache/kafka:4.1.0
  environment:
    KAFKA_JVM_PERFORMANCE_OPTS: -XX:TieredStopAtLevel=1 -XX:+UseSerialGC
  tmpfs: [/var/lib/kafka/data, /mnt/shared/config, /etc/kafka/secrets]
  logging: *logging

x-node: &node
  <<: *container
  restart: unless-stopped
  stop_grace_period: 20s
  mem_limit: 7g
  environment:
    CYBERMESH_STORAGE__MAX_GIB: 20
  depends_on:
    init: {condition: service_completed_successfully}

# A service between the nodes and Kafka. Its volume is the directory of a client, whose certificate has one role.
x-client: &client
  <<: *container
  restart: unless-stopped
  mem_limit: 512m
  pids_limit: 512
  environment:
    CYBERMESH_HOME: /srv/client
  healthcheck:
    test: [CMD, cybermesh, node, doctor, --ready, --metrics, "127.0.0.1:7403"]
    <<: *patience
  depends_on:
    init: {condition: service_completed_successfully}
    settings: {condition: service_completed_successfully}
    topics: {condition: service_completed_successfully}

services:
  # Only this service sees the keys of all nodes. It has no network, and changes nothing once the chain exists.
  init:
    <<: *container
    build: {context: ., dockerfile: deploy/image/Dockerfile}
    # `never` builds only a missing image. Each build gives the image a new id, and `up` would then
    # restart all nodes at once.
    pull_policy: ${CYBERMESH_PULL:-never}
    command: [cluster, init, --volumes, /srv/cluster]
    network_mode: none
    healthcheck: {disable: true}
    volumes:
      - cli:/srv/cluster
      - node-1:/srv/cluster/node-1
      - node-2:/srv/cluster/node-2
      - node-3:/srv/cluster/node-3
      - node-4:/srv/cluster/node-4
      - bridge-1:/srv/cluster/bridge-1
      - bridge-2:/srv/cluster/bridge-2
      - bridge-3:/srv/cluster/bridge-3
      - bridge-4:/srv/cluster/bridge-4
      - gateway:/srv/cluster/gateway
      - forward:/srv/cluster/forward
      - console:/srv/cluster/console
      - grpcurl:/srv/cluster/grpcurl
      - agent-ticket:/srv/cluster/agent
      - grafana-password:/srv/cluster/grafana

  # Copies the settings in deploy/ into volumes at each `up`, and ends. The other services have
  # users of their own, who could not read a clone that was made with a umask such as 027.
  settings:
    <<: *busybox
    user: "0:0"
    cap_add: [DAC_OVERRIDE]
    network_mode: none
    entrypoint: [sh, -ec]
    command:
      - >-
        cd /srv/clone; for name in *; do rm -rf /srv/copy/$$name/*;
        cp -RL $$name/* /srv/copy/$$name; chmod -R a+rX /srv/copy/$$name/*; done
    volumes:
      # With `z`, SELinux lets the container read the directory.
      - ./deploy/compose:/srv/clone/compose:ro,z
      - ./deploy/prometheus:/srv/clone/prometheus:ro,z
      - ./deploy/grafana/provisioning:/srv/clone/provisioning:ro,z
      - ./deploy/grafana/dashboards:/srv/clone/dashboards:ro,z
      - settings:/srv/copy/compose
      - prometheus-settings:/srv/copy/prometheus
      - grafana-provisioning:/srv/copy/provisioning
      - grafana-dashboards:/srv/copy/dashboards

  node-1:
    <<: *node
    volumes: ["node-1:/srv/node"]
    ports: ["127.0.0.1:7401:7401", "127.0.0.1:7402:7402"]
  node-2:
    <<: *node
    volumes: ["node-2:/srv/node"]
    ports: ["127.0.0.1:7411:7401", "127.0.0.1:7412:7402"]
  node-3:
    <<: *node
    volumes: ["node-3:/srv/node"]
    ports: ["127.0.0.1:7421:7401", "127.0.0.1:7422:7402"]
  node-4:
    <<: *node
    volumes: ["node-4:/srv/node"]
    ports: ["127.0.0.1:7431:7401", "127.0.0.1:7432:7402"]

  bridge-1:
    <<: *client
    command: [bridge, --node, node-1, --metrics, "0.0.0.0:7403"]
    volumes: ["bridge-1:/srv/client:ro"]
  bridge-2:
    <<: *client
    command: [bridge, --node, node-2, --metrics, "0.0.0.0:7403"]
    volumes: ["bridge-2:/srv/client:ro"]
  bridge-3:
    <<: *client
    command: [bridge, --node, node-3, --metrics, "0.0.0.0:7403"]
    volumes: ["bridge-3:/srv/client:ro"]
  bridge-4:
    <<: *client
    command: [bridge, --node, node-4, --metrics, "0.0.0.0:7403"]
    volumes: ["bridge-4:/srv/client:ro"]

  # Signs the JSON events of the topics ai.anomalies.json, ai.evidence.json and ai.policy.json.
  gateway:
    <<: *client
    hostname: gateway # Reports name the host, which must outlast the container.
    command: [gateway, --config, /srv/settings/gateway.toml, --metrics, "0.0.0.0:7403"]
    volumes: ["gateway:/srv/client", "settings:/srv/settings:ro"]
  # Writes verified events and rules as JSON.
  forward:
    <<: *client
    command: [forward, --config, /srv/settings/forward.toml, --data, /srv/client/data, --metrics, "0.0.0.0:7403"]
    volumes: ["forward:/srv/client", "settings:/srv/settings:ro"]

  # Serves the pages, and signs with the operator's key. `docker compose exec console cybermesh console --code` admits a browser.
  console:
    <<: *client
    command: [console, --published, --listen, "0.0.0.0:7480"]
    # The console is ready as soon as it runs. With `disable: true`, Compose 2 would fail `up --wait`.
    healthcheck:
      test: [CMD, cybermesh, --version]
      <<: *patience
    depends_on:
      init: {condition: service_completed_successfully}
    tmpfs: [/tmp]
    volumes: ["console:/srv/client:ro"]
    # `docker compose port console 7480` names the port. On a fixed one, another user could leave a script in your browser first.
    ports: ["127.0.0.1::7480"]

  # The demo's web server. Its agent and `client` are the next two services.
  web:
    <<: *busybox
    restart: unless-stopped
    mem_limit: 64m
    command: [sh, -ec, "echo 'Welcome to the protected service.' >/srv/www/index.html; exec httpd -f -h /srv/www"]
    healthcheck:
      test: [CMD, wget, -q, -O, /dev/null, "http://127.0.0.1"]
      <<: *patience
    tmpfs: ["/srv/www:uid=65532"]
    networks:
      default:
      demo: {ipv4_address: 203.0.113.2}

  # Enforces the rules in the network namespace of `web`, so it never touches the host's firewall.
  agent:
    <<: *container
    restart: unless-stopped
    mem_limit: 256m
    command: [agent, --join, /srv/ticket/agent.ticket, --name, web, --nftables]
    network_mode: service:web
    # Docker gives capabilities only to root.
    user: "0:0"
    cap_add: [NET_ADMIN]
    environment:
      CYBERMESH_AGENT_HOME: /srv/agent
    # A kernel without nftables must not fail `up --wait`. The command `status` says whether the agent enforces.
    healthcheck:
      test: [CMD, cybermesh, --version]
      <<: *patience
    depends_on:
      init: {condition: service_completed_successfully}
      # This node is healthy once the chain has the ticket.
      node-1: {condition: service_healthy, required: false}
      web: {condition: service_started, restart: true}
    volumes: ["agent:/srv/agent", "agent-ticket:/srv/ticket:ro"]

  # Plays the attacker: `docker compose run --rm client wget -qO- -T 3 http://web`. The profile keeps `up` from starting it.
  client:
    <<: *busybox
    profiles: [cli]
    networks:
      demo: {ipv4_address: 203.0.113.7}

  # `docker compose run --rm -T produce TOPIC` writes each line of its input to a topic.
  produce:
    <<: *kafka-tool
    profiles: [cli]
    entrypoint: [/opt/kafka/bin/kafka-console-producer.sh, --bootstrap-server, "kafka:19092", --topic]

  # `docker compose run --rm grpcurl node-1:7401 list` runs grpcurl with the certificate of a viewer.
  grpcurl:
    <<: *container
    image: fullstorydev/grpcurl:v1.9.3
    pull_policy: missing
    profiles: [cli]
    user: "65532:65532"
    working_dir: /srv/client/client
    entrypoint: [grpcurl, -cacert, ca.crt, -cert, tls.crt, -key, tls.key]
    volumes: ["grpcurl:/srv/client:ro"]

  # `docker compose run --rm cli status` runs a command as the cluster's administrator.
  cli:
    <<: *container
    profiles: [cli]
    command: [status, --hello]
    init: true
    working_dir: /srv/cluster
    environment:
      CYBERMESH_HOME: /srv/cluster
    healthcheck: {disable: true}
    tmpfs: [/tmp]
    volumes:
      - cli:/srv/cluster
      - grafana-password:/srv/cluster/grafana:ro
      # `dlq list` also shows the dead letters that these two services keep in files.
      - gateway:/srv/cluster/gateway:ro
      - forward:/srv/cluster/forward:ro

  kafka:
    image: *kafka
    restart: unless-stopped
    mem_limit: 1g
    environment:
      KAFKA_PROCESS_ROLES: broker,controller
      KAFKA_NODE_ID: 1
      KAFKA_CONTROLLER_QUORUM_VOTERS: 1@127.0.0.1:9093
      # A broker tells each client its own address, which differs between the containers and the host.
      KAFKA_LISTENERS: CONTAINERS://:19092,HOST://:9092,CONTROLLER://127.0.0.1:9093
      KAFKA_ADVERTISED_LISTENERS: CONTAINERS://kafka:19092,HOST://127.0.0.1:9092
      KAFKA_LISTENER_SECURITY_PROTOCOL_MAP: CONTAINERS:PLAINTEXT,HOST:PLAINTEXT,CONTROLLER:PLAINTEXT
      KAFKA_INTER_BROKER_LISTENER_NAME: CONTAINERS
      KAFKA_CONTROLLER_LISTENER_NAMES: CONTROLLER
      KAFKA_LOG_DIRS: /var/lib/kafka/data
      KAFKA_AUTO_CREATE_TOPICS_ENABLE: "false"
      KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR: 1
      KAFKA_TRANSACTION_STATE_LOG_REPLICATION_FACTOR: 1
      KAFKA_TRANSACTION_STATE_LOG_MIN_ISR: 1
      # A partition keeps 20 hours or 256 MiB, and one more segment, which spans at most 4 hours on `control.*`. The bridges
      # therefore give `control.commits.v1` a whole day without a limit of bytes. `control.epochs.v1` stays forever.
      KAFKA_LOG_RETENTION_HOURS: 20
      KAFKA_LOG_RETENTION_BYTES: 268435456
      KAFKA_LOG_SEGMENT_BYTES: 67108864
      KAFKA_LOG_RETENTION_CHECK_INTERVAL_MS: 30000
      KAFKA_GROUP_INITIAL_REBALANCE_DELAY_MS: 0
      KAFKA_HEAP_OPTS: -Xmx512m
    healthcheck:
      test: [CMD, bash, -c, ": </dev/tcp/127.0.0.1/19092"]
      <<: *patience
    # The image declares all three volumes. Without a name, a volume would outlast `down` and then `down -v`.
    volumes: ["kafka:/var/lib/kafka/data", "kafka-config:/mnt/shared/config", "kafka-secrets:/etc/kafka/secrets"]
    ports: ["127.0.0.1:9092:9092"]
    logging: *logging

  # Creates the topics that keep their records for 7 days, and ends. The bridges create `control.*`.
  topics:
    <<: *kafka-tool
    command:
      - bash
      - -ec
      - >-
        topics() { /opt/kafka/bin/kafka-topics.sh --bootstrap-server kafka:19092 "$$@"; }; known=$$(topics --list);
        for topic in ai.anomalies.json:8 ai.{evidence,policy}.json:1 cybermesh.{events,rules}.json:1
        ai.{anomalies,evidence,policy}.{v1:4,v1.dlq:1,json.dlq:1}; do
        grep -qxF $${topic%:*} <<<"$$known" || topics --create --if-not-exists --topic $${topic%:*}
        --partitions $${topic#*:} --config compression.type=uncompressed --config retention.ms=604800000; done
    depends_on:
      kafka: {condition: service_healthy}

  prometheus:
    image: prom/prometheus:v2.42.0
    profiles: [monitoring]
    restart: unless-stopped
    mem_limit: 512m
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
      - --storage.tsdb.retention.time=15d
    healthcheck:
      test: [CMD, wget, -q, -O, /dev/null, "http://127.0.0.1:9090/-/ready"]
      <<: *patience
    depends_on:
      settings: {condition: service_completed_successfully}
    volumes: ["prometheus-settings:/etc/prometheus:ro", "prometheus:/prometheus"]
    ports: ["127.0.0.1:9090:9090"]
    logging: *logging

  grafana:
    image: grafana/grafana-oss:12.1.0
    profiles: [monitoring]
    restart: unless-stopped
    mem_limit: 512m
    environment:
      GF_SECURITY_ADMIN_PASSWORD__FILE: /run/grafana/password
      # Grafana redirects requests for any other host name, so a web page cannot reach it by DNS rebinding.
      GF_SERVER_DOMAIN: 127.0.0.1
      GF_SERVER_ENFORCE_DOMAIN: "true"
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
      GF_ANALYTICS_CHECK_FOR_PLUGIN_UPDATES: "false"
      GF_PLUGINS_PREINSTALL_DISABLED: "true"
    healthcheck:
      test: [CMD, wget, -q, -O, /dev/null, "http://127.0.0.1:3000/api/health"]
      <<: *patience
    depends_on:
      init: {condition: service_completed_successfully}
      settings: {condition: service_completed_successfully}
    volumes:
      - grafana-provisioning:/etc/grafana/provisioning:ro
      - grafana-dashboards:/etc/grafana/dashboards:ro
      - grafana-password:/run/grafana:ro
      - grafana:/var/lib/grafana
    ports: ["127.0.0.1:3000:3000"]
    logging: *logging

volumes:
  node-1:
  node-2:
  node-3:
  node-4:
  bridge-1:
  bridge-2:
  bridge-3:
  bridge-4:
  gateway:
  forward:
  console:
  agent:
  agent-ticket:
  grpcurl:
  cli:
  kafka:
  kafka-config:
  kafka-secrets:
  settings:
  prometheus:
  prometheus-settings:
  grafana:
  grafana-provisioning:
  grafana-dashboards:
  grafana-password:

networks:
  # The policies never block private addresses, such as those that Docker assigns. This range is reserved for examples.
  demo:
    internal: true
    ipam:
      config: [{subnet: 203.0.113.0/28}]
