"""Keeps MariaDB's sequences from repeating values after a change of primary or a restore.

The server logs a reservation of values only when the statement that made it ends, although other
sessions use those values at once. It never logs one that a trigger or a function makes through a
column's default, or that belongs to a failed `CREATE TABLE ... SELECT`. A replica's sequence can
therefore be behind its own rows.

- `catalog` finds the sequences, and the columns that have one as their default.
- `record` lets the primary's heartbeat turn caches off, and write each reservation to a replicated
  table. A linked site does neither.
- `advance` moves each sequence past both its record and its columns, before writes begin.
"""
