# Three nodes on one machine, for trying Quorate and testing failures. Start them with deploy/up, or, without
# a Rust toolchain, with `docker compose -f deploy/compose.yaml up -d --build`, which builds from source
# inside Docker. The program is not fully optimized, so that it builds sooner; for measurements, set
# QUORATE_PROFILE=image and QUORATE_TAG=latest.
#
# Connections are not encrypted: the nodes use a private network, and clients can connect from this machine
# only. compose.tls.yaml adds TLS. COMPOSE_PROFILES=backup adds the service `backup`.

x-environment: &environment
  QUORATE_DATA_DIR: /data
  # For a large `revert` in the container, whose root is read-only.
  TMPDIR: /data
  QUORATE_INITIAL_CLUSTER: n1=n1:7401,n2=n2:7401,n3=n3:7401
  QUORATE_INITIAL_CLUSTER_TOKEN: ${QUORATE_TOKEN:-compose}
  QUORATE_LISTEN_CLIENT: 0.0.0.0:7400
  QUORATE_LISTEN_NODE: 0.0.0.0:7401
  QUORATE_LISTEN_HTTP: 0.0.0.0:7402
  QUORATE_LISTEN_API: 0.0.0.0:7404
  QUORATE_INSECURE: "true"
  # The names of the services, of their containers in both versions of compose, and of this machine as containers see it.
  # The console and the HTTP API refuse other names, so that no website can read keys through a name of its own. Set the
  # variable to add names.
  QUORATE_ALLOWED_HOSTS: >-
    n1, n2, n3,
    ${COMPOSE_PROJECT_NAME:-quorate}-n1-1, ${COMPOSE_PROJECT_NAME:-quorate}-n2-1, ${COMPOSE_PROJECT_NAME:-quorate}-n3-1,
    ${COMPOSE_PROJECT_NAME:-quorate}_n1_1, ${COMPOSE_PROJECT_NAME:-quorate}_n2_1, ${COMPOSE_PROJECT_NAME:-quorate}_n3_1,
    host.docker.internal, host.containers.internal, ${QUORATE_ALLOWED_HOSTS:-}

x-container: &container
  image: quorate:${QUORATE_TAG:-trial}
  # The service n1 builds the image. If several services built it at once, all but one could fail.
  pull_policy: never
  networks: [quorate]
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-node: &node
  <<: *container
  # Before a node exits, it transfers leadership and syncs its log.
  stop_grace_period: 30s
  healthcheck:
    test: ["CMD", "/quorate", "health"]
    interval: 2s
    timeout: 5s
    retries: 5
    start_period: 30s

services:
  n1:
    <<: *node
    build:
      context: ..
      dockerfile: ${QUORATE_DOCKERFILE:-deploy/Dockerfile}
      args:
        QUORATE_PROFILE: ${QUORATE_PROFILE:-trial}
    hostname: n1
    environment:
      <<: *environment
      QUORATE_NAME: n1
      QUORATE_ADVERTISE_NODE: n1:7401
      # The address for clients on this machine.
      QUORATE_ADVERTISE_CLIENT: 127.0.0.1:${QUORATE_PORT_1:-7400}
    ports:
      - "127.0.0.1:${QUORATE_PORT_1:-7400}:7400"
      - "127.0.0.1:${QUORATE_HTTP_PORT_1:-7402}:7402"
      - "127.0.0.1:${QUORATE_API_PORT_1:-7404}:7404"
    volumes: ["n1:/data"]

  n2:
    <<: *node
    hostname: n2
    environment:
      <<: *environment
      QUORATE_NAME: n2
      QUORATE_ADVERTISE_NODE: n2:7401
      QUORATE_ADVERTISE_CLIENT: 127.0.0.1:${QUORATE_PORT_2:-7410}
    ports:
      - "127.0.0.1:${QUORATE_PORT_2:-7410}:7400"
      - "127.0.0.1:${QUORATE_HTTP_PORT_2:-7412}:7402"
      - "127.0.0.1:${QUORATE_API_PORT_2:-7414}:7404"
    volumes: ["n2:/data"]

  n3:
    <<: *node
    hostname: n3
    environment:
      <<: *environment
      QUORATE_NAME: n3
      QUORATE_ADVERTISE_NODE: n3:7401
      QUORATE_ADVERTISE_CLIENT: 127.0.0.1:${QUORATE_PORT_3:-7420}
    ports:
      - "127.0.0.1:${QUORATE_PORT_3:-7420}:7400"
      - "127.0.0.1:${QUORATE_HTTP_PORT_3:-7422}:7402"
      - "127.0.0.1:${QUORATE_API_PORT_3:-7424}:7404"
    volumes: ["n3:/data"]

  # An application in a container needs all three names. The nodes advertise 127.0.0.1, so with only n1:7400 it could not
  # find the others, and would stop when n1 fails.
  #
  # app:
  #   image: my-application
  #   networks: [quorate]
  #   environment:
  #     QUORATE_ENDPOINTS: n1:7400,n2:7400,n3:7400

  # Makes backups, proves them, and keeps them for 7 days. QUORATE_BACKUP_OPTIONS replaces `--keep 7d`. To encrypt them,
  # create a key, and keep a copy of it elsewhere:
  #
  #   docker compose -f deploy/compose.yaml build
  #   docker compose -f deploy/compose.yaml run --name new-key backup backup new-key /keys/backup.keys
  #   docker cp new-key:/keys/backup.keys . && docker rm new-key
  #   COMPOSE_PROFILES=backup QUORATE_BACKUP_OPTIONS="--keep 7d --key-file /keys/backup.keys" deploy/up
  #
  # Other commands run in the same way: `run --rm backup restore /backups`. A restore into a new cluster needs
  # `--from-cluster` once that cluster has a backup too.
  backup:
    <<: *container
    profiles: [backup]
    command: backup run /backups --prove-dir /data --listen-metrics 0.0.0.0:7402 ${QUORATE_BACKUP_OPTIONS:---keep 7d}
    environment:
      QUORATE_ENDPOINTS: n1:7400,n2:7400,n3:7400
      TMPDIR: /data
    ports: ["127.0.0.1:${QUORATE_BACKUP_PORT:-7432}:7402"]
    volumes: ["backups:/backups", "backup-keys:/keys", "proofs:/data"]

networks:
  quorate:
    driver: bridge

volumes:
  n1:
  n2:
  n3:
  # `deploy/down --volumes` keeps these two. `docker compose down --volumes` does not.
  backups:
  backup-keys:
  # The temporary node of a proof. Its data is not encrypted.
  proofs:
