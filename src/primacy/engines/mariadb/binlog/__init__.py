"""Reads the binary and relay logs of MariaDB and MySQL.

`events` has the format, and walks through a file. The others group its events for a purpose:

- `spans` and `frames`: the byte ranges of a binary log's transactions, and their archived form.
- `transactions`: MariaDB's, also where they continue in the next file of a relay log.
- `changes`: the tables and rows that transactions have changed, decoded by `row_events`.
- `tail`: the statements of a growing log, decoded by `statements`.

`reader` and `text` have the server's own program turn a log into SQL.
"""
