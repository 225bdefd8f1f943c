# Three nodes on one machine; see docs/topics/containers.md.
name: primacy

x-container: &container
  build:
    context: ..
    dockerfile: deploy/Dockerfile
    args:
      ENGINE: ${PRIMACY_ENGINE:-sqlite}
      LOCALES: ${PRIMACY_LOCALES:-en_US.UTF-8}
      PACKAGES: ${PRIMACY_PACKAGES:-}
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  logging:
    driver: json-file
    options: {max-size: 10m, max-file: "5"}

x-node: &node
  <<: *container
  depends_on:
    admin: {condition: service_completed_successfully}
  restart: unless-stopped
  stop_grace_period: 60s
  # Without a limit, each node would size PostgreSQL's caches for the whole machine.
  mem_limit: ${PRIMACY_MEMORY:-2g}
  shm_size: 256m

services:
  # Creates the cluster's files if there are none, and then runs a primacy command with them.
  admin:
    <<: *container
    working_dir: /mnt/admin
    environment:
      PRIMACY_CONFIG: /mnt/admin/primacy.toml
      ENGINE: ${PRIMACY_ENGINE:-sqlite}
      SQL_USER: ${PRIMACY_USER:-app}
      SQL_PASSWORD: ${PRIMACY_PASSWORD:-}
      SOURCE: ${PRIMACY_FROM:-}
      # isolate or no-isolate, for data with subscriptions or scheduled jobs.
      ISOLATION: ${PRIMACY_ISOLATION:-}
      ARCHIVE: ${PRIMACY_ARCHIVE:-/mnt/archive/shop}
    entrypoint:
      - sh
      - -ec
      - |
        [ -e primacy.toml ] || printenv SQL_PASSWORD | primacy init --name shop \
            --engine "$$ENGINE" --user "$$SQL_USER" $${SQL_PASSWORD:+--password-file /dev/stdin} \
            $${SOURCE:+--from "$$SOURCE" $${ISOLATION:+"--$$ISOLATION"}} \
            --backup "$$ARCHIVE" --listen 0.0.0.0 --node a=a --node b=b --node c=c
        # The last node in the alphabet is the first primary, which starts from this data.
        if [ -e primacy.seed ]; then cp -a primacy.seed* bundles/c/; rm -r primacy.seed*; fi
        exec primacy "$$@"
      - admin
    command: [--version]
    healthcheck: {disable: true}
    volumes: ["admin:/mnt/admin", "bundles:/mnt/admin/bundles", "archive:/mnt/archive"]
  a:
    <<: *node
    command: [a, /mnt/admin/bundles/a]
    ports: ["127.0.0.1:3307:3307", "127.0.0.1:7104:7104"]
    volumes:
      # In the short form, Compose would take a one-letter name for a Windows drive.
      - {type: volume, source: a, target: /var/lib/primacy}
      - bundles:/mnt/admin/bundles:ro
      - archive:/mnt/archive
  b:
    <<: *node
    command: [b, /mnt/admin/bundles/b]
    ports: ["127.0.0.1:3317:3307"]
    volumes:
      - {type: volume, source: b, target: /var/lib/primacy}
      - bundles:/mnt/admin/bundles:ro
      - archive:/mnt/archive
  c:
    <<: *node
    command: [c, /mnt/admin/bundles/c]
    ports: ["127.0.0.1:3327:3307"]
    volumes:
      - {type: volume, source: c, target: /var/lib/primacy}
      - bundles:/mnt/admin/bundles:ro
      - archive:/mnt/archive

volumes:
  admin:
  bundles:
  archive:
  a:
  b:
  c:
