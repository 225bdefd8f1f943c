site_name: primacy
theme:
  name: readthedocs
  highlightjs: false
validation:
  omitted_files: warn
  anchors: warn
# internals/README.md lists these pages.
not_in_nav: |
  /internals/
  /protocols/
  /formats/
  /decisions.md
  /simulator.md
  /spec.md
  /engines/sqlite-server.md
  /engines/mariadb-internals.md
nav:
  - index.md
  - Introduction:
      - getting-started.md
      - concepts.md
      - faq.md
      - comparison.md
      - faults.md
      - performance.md
  - Guarantees:
      - guarantees.md
      - guarantees/durability.md
      - guarantees/availability.md
      - guarantees/engines.md
      - guarantees/sites.md
      - guarantees/shards.md
      - guarantees/locks.md
      - verification.md
  - Walk-throughs:
      - guides/sqlite-walkthrough.md
      - guides/postgresql-walkthrough.md
  - Applications:
      - guides/driver.md
      - guides/frameworks.md
      - guides/sqlite3-programs.md
      - guides/csv.md
      - guides/libsql.md
      - guides/existing-data.md
      - guides/changes.md
      - guides/read-scaling.md
      - guides/sessions.md
      - guides/testing.md
  - Coordination:
      - guides/locks.md
      - guides/backends.md
      - guides/recipes.md
      - guides/etcd-api.md
      - guides/election-algorithms.md
  - Deployment:
      - guides/installing.md
      - guides/deployment.md
      - guides/configuration-file.md
      - guides/containers.md
      - guides/security.md
      - guides/adopting.md
      - guides/importing.md
      - guides/clients.md
      - guides/haproxy.md
      - guides/tools.md
      - guides/purpose-replicas.md
  - Engines:
      - engines/sqlite.md
      - engines/postgresql.md
      - engines/mysql.md
      - engines/mariadb.md
  - Operations:
      - guides/operations.md
      - guides/maintaining-hosts.md
      - guides/membership.md
      - guides/upgrading.md
      - upgrade-notes.md
      - guides/database-upgrades.md
      - guides/dashboard.md
      - guides/notifications.md
      - guides/doctor.md
      - guides/verify.md
      - guides/troubleshooting.md
      - runbooks.md
      - guides/diverged.md
      - guides/damage.md
  - Recovery:
      - guides/backups.md
      - guides/backup-copies.md
      - guides/restoring-a-table.md
      - guides/restore-in-place.md
      - guides/regions.md
      - guides/objectives.md
  - Multi-primary:
      - guides/multi-primary.md
      - guides/conflicts.md
      - guides/mariadb-sites.md
  - Sharding:
      - guides/sharding.md
      - guides/gateway.md
      - guides/django-shards.md
      - guides/sharded-queries.md
      - guides/sharded-transactions.md
      - guides/sharded-backups.md
  - Reference:
      - reference/commands.md
      - reference/configuration.md
      - reference/python.md
      - api.md
      - metrics.md
      - reference/events.md
      - reference/interventions.md
      - reference/notifications.md
      - reference/backups.md
      - reference/compatibility.md
      - reference/connection-state.md
      - reference/sessions.md
      - reference/locks.md
      - reference/conflicts.md
      - reference/hosts.md
      - reference/security.md
      - reference/shard-administration.md
      - reference/sharded-sql.md
      - reference/sharded-routines.md
      - reference/shard-gateway.md
      - glossary.md
  - internals/README.md
