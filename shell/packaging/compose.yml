# Three replicas on one machine, with TLS, users, Sentinel ports, the web console and hourly backups. See containers.md
# in the guide.
#
#   mkdir -m 700 secrets
#   docker compose up --wait
#
# The file has no `name`, so that each copy is a project with its own containers and volumes, named after its directory.

x-image: &image ${SKINK_IMAGE:-skink}

x-login: &login
  SKINK_INIT_FILES: /etc/skink/tls
  # If this is set at the first start, clients share this one password instead, and do not use TLS.
  SKINK_PASSWORD: ${SKINK_PASSWORD:-}

x-settings: &settings
  <<: *login
  # Names, because a container's address changes when it is created again.
  SKINK_CLUSTER: 1=skink-1:7380,2=skink-2:7380,3=skink-3:7380
  SKINK_PEER_LISTEN: 0.0.0.0:7380
  SKINK_PEER_CERT: /etc/skink/tls/replica-1.pem
  SKINK_SENTINEL_LISTEN: 0.0.0.0:27379
  # Libraries do not send their password to sentinels by default. Data needs it in any case.
  SKINK_SENTINEL_AUTH: optional
  # For tools that `docker compose exec` starts: this replica first. They cannot reach the advertised addresses.
  SKINK_CONNECT: 127.0.0.1:7379,skink-1:7379,skink-2:7379,skink-3:7379

x-replica: &replica
  image: *image
  depends_on:
    certificates: {condition: service_completed_successfully}
  networks:
    default:
      # Resolves to all running replicas, for containers that connect without Sentinel.
      aliases: [skink]
  restart: unless-stopped
  # A stop takes a checkpoint; killing it loses nothing.
  stop_grace_period: 1m
  # Without a limit, each replica would plan with all of the machine's memory.
  mem_limit: 2g

services:
  # Runs `skink init` into ./secrets at the first start, and gives the other services their part of it.
  certificates:
    image: *image
    command: [prepare-compose]
    # Only root can give files to both the host's user and the image's.
    user: "0:0"
    environment: *login
    healthcheck: {disable: true}
    network_mode: none
    volumes:
      - ./secrets:/var/compose/secrets
      - ./backups/hourly:/var/compose/hourly
      - upload:/var/compose/upload
      - tls:/var/lib/skink

  # Takes a backup every hour, and uploads it if .env names a bucket.
  backup:
    image: *image
    depends_on:
      certificates: {condition: service_completed_successfully}
    command: [backup, --to=/var/backups/hourly, --every=1h, --keep=48, --then=skink-upload /var/lib/skink/work]
    environment:
      <<: *login
      SKINK_CONNECT: skink-1:7379,skink-2:7379,skink-3:7379
      RESTIC_PASSWORD_FILE: /var/lib/skink/restic.password
      RESTIC_REPOSITORY: ${RESTIC_REPOSITORY:-none}
      AWS_ACCESS_KEY_ID: ${AWS_ACCESS_KEY_ID:-}
      AWS_SECRET_ACCESS_KEY: ${AWS_SECRET_ACCESS_KEY:-}
    restart: unless-stopped
    # The next run continues an unfinished backup.
    stop_signal: SIGKILL
    volumes: ["./backups/hourly:/var/backups/hourly", "tls:/etc/skink/tls:ro", "upload:/var/lib/skink"]

  # The sentinels send clients to the published ports, which suits applications on the host. For Sentinel clients in
  # containers, delete the six ADVERTISE lines: the sentinels then name skink-1:7379 and so on.
  skink-1:
    <<: *replica
    environment:
      <<: *settings
      SKINK_REPLICA: "1"
      SKINK_ADVERTISE: 127.0.0.1:7379
      SKINK_SENTINEL_ADVERTISE: 127.0.0.1:27379
    ports: ["127.0.0.1:7379:7379", "127.0.0.1:27379:27379", "127.0.0.1:9379:9379"]
    volumes: ["data-1:/var/lib/skink", "tls:/etc/skink/tls:ro"]

  skink-2:
    <<: *replica
    environment:
      <<: *settings
      SKINK_REPLICA: "2"
      SKINK_ADVERTISE: 127.0.0.1:7479
      SKINK_SENTINEL_ADVERTISE: 127.0.0.1:27479
    ports: ["127.0.0.1:7479:7379", "127.0.0.1:27479:27379", "127.0.0.1:9479:9379"]
    volumes: ["data-2:/var/lib/skink", "tls:/etc/skink/tls:ro"]

  skink-3:
    <<: *replica
    environment:
      <<: *settings
      SKINK_REPLICA: "3"
      SKINK_ADVERTISE: 127.0.0.1:7579
      SKINK_SENTINEL_ADVERTISE: 127.0.0.1:27579
    ports: ["127.0.0.1:7579:7379", "127.0.0.1:27579:27379", "127.0.0.1:9579:9379"]
    volumes: ["data-3:/var/lib/skink", "tls:/etc/skink/tls:ro"]

volumes:
  data-1:
  data-2:
  data-3:
  tls:
  upload:
