# An open cluster of three nodes on this machine; compose.secure.yaml adds TLS and logins.
#
#   docker compose --file deploy/compose.yaml up --detach
#
# Each node has a volume of its own: `down` keeps the volumes, `down --volumes` deletes them with every message.
# SKEIN_JOIN_TOKEN lets a node with an empty volume take the place of a node that lost its volume.
# See docs/operate/nodes.md.
# SKEIN_IMAGE names another image, and SKEIN_CONFIG another configuration for all nodes than compose.toml.
# SKEIN_1_GRPC_PORT, SKEIN_1_HTTP_PORT, SKEIN_1_AMQP_PORT, SKEIN_1_KAFKA_PORT and so on publish a node elsewhere.

x-environment: &environment
  SKEIN_JOIN_TOKEN: "${SKEIN_JOIN_TOKEN:-}"
  # Every node tells clients where all nodes are published.
  SKEIN_CLIENT_PORTS: "1=${SKEIN_1_GRPC_PORT:-},2=${SKEIN_2_GRPC_PORT:-},3=${SKEIN_3_GRPC_PORT:-}"
  SKEIN_LISTEN_AMQP: "0.0.0.0:5672"
  SKEIN_LISTEN_KAFKA: "0.0.0.0:9092"
  # A container does not see that a client comes from this machine. Where a login is required, this has no effect.
  SKEIN_AMQP_GUEST: "${SKEIN_AMQP_GUEST:-anywhere}"
  # true serves the console and the HTTP API without a login too.
  SKEIN_HTTP_API: "${SKEIN_HTTP_API:-}"

x-node: &node
  image: ${SKEIN_IMAGE:-skein}
  build:
    context: ..
    dockerfile: deploy/Dockerfile
  restart: unless-stopped
  # raft.drain_ms is 5 s; then connections close and the log is flushed.
  stop_grace_period: 20s
  read_only: true
  # skein-node dump copies checkpoints there.
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  healthcheck:
    test: [CMD, /bin/skein-node, health]
    interval: 5s
    timeout: 5s
    retries: 3
    # A starting node reads its log first, and waits for the others if the cluster is not formed yet.
    start_period: 60s
  logging:
    driver: json-file
    options: {max-size: 10m, max-file: "5"}

services:
  skein-1:
    <<: *node
    environment:
      <<: *environment
      SKEIN_NODE_ID: "1"
      SKEIN_KAFKA_ADVERTISE: "127.0.0.1:${SKEIN_1_KAFKA_PORT:-9092}"
    volumes: ["${SKEIN_CONFIG:-./compose.toml}:/etc/skein/node.toml:ro", "skein-1:/var/lib/skein"]
    # Without encryption and logins, publish to loopback or a private network only.
    ports:
      - "127.0.0.1:${SKEIN_1_GRPC_PORT:-7101}:7101"
      - "127.0.0.1:${SKEIN_1_HTTP_PORT:-7201}:7201"
      - "127.0.0.1:${SKEIN_1_AMQP_PORT:-5672}:5672"
      - "127.0.0.1:${SKEIN_1_KAFKA_PORT:-9092}:9092"

  skein-2:
    <<: *node
    environment:
      <<: *environment
      SKEIN_NODE_ID: "2"
      SKEIN_KAFKA_ADVERTISE: "127.0.0.1:${SKEIN_2_KAFKA_PORT:-9093}"
    volumes: ["${SKEIN_CONFIG:-./compose.toml}:/etc/skein/node.toml:ro", "skein-2:/var/lib/skein"]
    ports:
      - "127.0.0.1:${SKEIN_2_GRPC_PORT:-7102}:7101"
      - "127.0.0.1:${SKEIN_2_HTTP_PORT:-7202}:7201"
      - "127.0.0.1:${SKEIN_2_AMQP_PORT:-5673}:5672"
      - "127.0.0.1:${SKEIN_2_KAFKA_PORT:-9093}:9092"

  skein-3:
    <<: *node
    environment:
      <<: *environment
      SKEIN_NODE_ID: "3"
      SKEIN_KAFKA_ADVERTISE: "127.0.0.1:${SKEIN_3_KAFKA_PORT:-9094}"
    volumes: ["${SKEIN_CONFIG:-./compose.toml}:/etc/skein/node.toml:ro", "skein-3:/var/lib/skein"]
    ports:
      - "127.0.0.1:${SKEIN_3_GRPC_PORT:-7103}:7101"
      - "127.0.0.1:${SKEIN_3_HTTP_PORT:-7203}:7201"
      - "127.0.0.1:${SKEIN_3_AMQP_PORT:-5674}:5672"
      - "127.0.0.1:${SKEIN_3_KAFKA_PORT:-9094}:9092"

volumes:
  skein-1:
  skein-2:
  skein-3:
