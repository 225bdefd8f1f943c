site_name: primacy
theme:
  name: readthedocs
  highlightjs: false
  sticky_navigation: false
hooks:
  - scripts/site_hooks.py
extra_css:
  - site.css
validation:
  omitted_files: warn
  anchors: warn
# contributors/index.md lists these pages.
not_in_nav: |
  /contributors/protocols/
  /contributors/formats/
nav:
  - index.md
  - The manual:
      - manual/getting-started.md
      - manual/concepts.md
      - manual/is-it-for-you.md
      - manual/guarantees.md
      - manual/durability.md
      - manual/installing.md
      - manual/deployment.md
      - manual/configuration-file.md
      - manual/from-sqlite.md
      - manual/from-postgresql.md
      - manual/clients.md
      - manual/security.md
      - manual/backups.md
      - manual/operations.md
      - manual/maintaining-hosts.md
      - manual/membership.md
      - manual/upgrading.md
      - manual/automation.md
      - manual/monitoring.md
      - manual/troubleshooting.md
      - manual/damage.md
  - Topics:
      - topics/sqlite.md
      - topics/postgresql.md
      - topics/mariadb.md
      - topics/driver.md
      - topics/frameworks.md
      - topics/libsql.md
      - topics/changes.md
      - topics/replicas.md
      - topics/testing.md
      - topics/adopting.md
      - topics/containers.md
      - topics/tools.md
      - topics/restore-in-place.md
      - topics/disaster-recovery.md
      - topics/locks.md
      - topics/backends.md
      - topics/recipes.md
      - topics/sites.md
      - topics/conflicts.md
      - topics/sharding.md
      - topics/sharded-queries.md
      - topics/gateway.md
      - topics/django-shards.md
  - Reference:
      - reference/commands.md
      - reference/configuration.md
      - reference/python.md
      - reference/api.md
      - reference/metrics.md
      - reference/events.md
      - reference/notifications.md
      - reference/interventions.md
      - reference/operations.md
      - reference/growth.md
      - reference/hosts.md
      - reference/security.md
      - reference/sessions.md
      - reference/backups.md
      - reference/comparisons.md
      - reference/compatibility.md
      - reference/importing.md
      - reference/mariadb.md
      - reference/locks.md
      - reference/elections.md
      - reference/shard-administration.md
      - reference/sharded-sql.md
      - reference/performance.md
      - reference/glossary.md
      - upgrade-notes.md
  - For contributors:
      - contributors/index.md
      - contributors/decisions.md
      - contributors/verification.md
      - contributors/suites.md
      - contributors/simulator.md
      - contributors/spec.md
