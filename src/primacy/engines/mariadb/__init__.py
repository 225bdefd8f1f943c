"""The MariaDB engine, and the code that the MySQL engine shares with it.

What these modules say of the server's behaviour was observed on MariaDB 10.11.19. The manual's page
on a node's files lists the state that the agent stores.

Start at `base_engine`. A star marks what MySQL does not use. By subject, the modules are:

- Assembly: base_engine, engine*, components, dialect, settings, errors, notices.
- The server's process: lifecycle, shutdown, directory, config_file, option_names, installation,
  tls, server, connection, server_text, node_number, first_user.
- Observation: observe, planner_view, activity, audit, data_checks, local_objects,
  damage, failed_changes*, inexact_logging*, keyless_tables, base_tables.
- The primary: source, heartbeat, tables, epoch_history, log_retention, schema_lock*, sequences/*.
- Replicas: follower, replica, blockers, stalled_receiver, overruling, continuity, gtid, binlog/.
- Acknowledgements: relay_control, relay_watch (both for the acknowledgement relay),
  late_acknowledgement.
- After a crash: recovery/* (its introduction lists the steps).
- Rejoining: former_primary, diverged, errant, harmless_writes, rewinder*, rewind_checks*.
- Repairs of a running server: upkeep, drift, headroom, table_repair, system_tables, accounts,
  account_repair, password_hashes, direct_clients, transaction_registry*.
- Scheduled events: event_scheduler, event_statements, event_states.
- Copies: clone, imported_tablespaces*, seed, outbound, in_place, variables, backup/.
- Upgrades: upgrader, upgrade_step*.
- Linked sites: sites/*.
"""
