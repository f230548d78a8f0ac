# The cluster of compose.yaml, with TLS and logins:
#
#   docker compose --file deploy/compose.secure.yaml up --detach
#
# The first start writes a CA, the nodes' certificates and the password of the user admin into the volume `secrets`.
# README.md says how clients get them. The variables of compose.yaml apply; SKEIN_CONFIG replaces compose.secure.toml.

x-secure: &secure
  depends_on:
    init: {condition: service_completed_successfully}
  volumes: ["${SKEIN_CONFIG:-./compose.secure.toml}:/etc/skein/node.toml:ro", "secrets:/etc/skein-secrets:ro"]

services:
  init:
    image: ${SKEIN_IMAGE:-skein}
    build:
      context: ..
      dockerfile: deploy/Dockerfile
    # For clients on other machines, add the name by which they reach this one: --san=NAME.
    command:
      - init
      - --if-absent
      - --shared
      - --name=skein
      - --hosts=skein-{node_id}
      - --clients=127.0.0.1:710{node_id}
      - --out=/var/lib/skein
    # A new volume at this path belongs to the image's user, so the nodes can read keys that nobody else can.
    volumes: ["secrets:/var/lib/skein"]
    network_mode: none
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]

  skein-1:
    <<: *secure
    extends: {file: compose.yaml, service: skein-1}

  skein-2:
    <<: *secure
    extends: {file: compose.yaml, service: skein-2}

  skein-3:
    <<: *secure
    extends: {file: compose.yaml, service: skein-3}

volumes:
  secrets:
  skein-1:
  skein-2:
  skein-3:
