"""The PostgreSQL engine.

docs/contributors/protocols/postgresql.md explains how it keeps the guarantees.

Start at `engine`. By subject, the modules are:

- Assembly: engine, settings, notices.
- The server's process: server, backends, programs, config_file, hba, parameters, initial_settings,
  connection, driver, text, server_log, single_user, shutdown.
- Observation: observer, sample, activity, risks, collations, login_settings, log_checks, damage,
  commit_log, wraparound, occupancy.
- The primary: primary, handover, catalog, archive_queue, archive_gaps, sequences, unreplicated.
- Standbys: standby, upstream, timelines, wal.
- Replication slots: slots, user_slots, failover_slots.
- Rejoining: diverged, wal_tail.
- Repairs of a running server: maintenance, repairs, old_grant.
- Unlogged tables: unlogged, unlogged_queries, unlogged_survey.
- Reading users' tables with their owners' rights: readers.
- Copies: provisioning, first_user, seed, source_access, outbound, in_place, backup/.
- Upgrades: upgrade/.
"""
