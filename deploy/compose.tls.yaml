# Adds TLS to deploy/compose.yaml:
#
#   QUORATE_COMPOSE_EXTRA=deploy/compose.tls.yaml deploy/up
#   docker compose -f deploy/compose.yaml -f deploy/compose.tls.yaml up -d
#
# docker-compose 1 needs `build` before its first `up`.
#
# The service `certs` creates the certificates at the first start and renews them at later ones. The volume `ca`
# contains the key of the certificate authority and the certificate for clients on this machine. docs/security.md
# shows how to copy it.

services:
  certs: &certs
    image: quorate:${QUORATE_TAG:-trial}
    pull_policy: never
    command: [cert, node, --dir, /certs, n1, n2, n3]
    network_mode: none
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    volumes: ["ca:/certs", "n1-tls:/certs/n1", "n2-tls:/certs/n2", "n3-tls:/certs/n3", "backup-tls:/certs/backup"]

  n1: &node
    environment:
      QUORATE_INSECURE: "false"
      QUORATE_TLS_DIR: /tls
    depends_on: {certs: {condition: service_completed_successfully}}
    volumes: ["n1-tls:/tls:ro"]

  n2:
    <<: *node
    volumes: ["n2-tls:/tls:ro"]

  n3:
    <<: *node
    volumes: ["n3-tls:/tls:ro"]

  # In a cluster with users, this certificate needs one with the rights of a backup.
  backup-cert:
    <<: *certs
    profiles: [backup]
    command: [cert, client, --dir, /certs, backup]
    depends_on: {certs: {condition: service_completed_successfully}}

  backup:
    environment:
      QUORATE_TLS_DIR: /tls
    depends_on: {backup-cert: {condition: service_completed_successfully}}
    volumes: ["backup-tls:/tls:ro"]

volumes:
  ca:
  n1-tls:
  n2-tls:
  n3-tls:
  backup-tls:
