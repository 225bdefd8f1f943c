"""The SQLite server: one process per node, with one writer and many readers.

See `docs/engines/sqlite-server.md`.
"""
