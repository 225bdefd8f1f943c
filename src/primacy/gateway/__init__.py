"""Serves the SQLite engine over Hrana, the HTTP protocol of libSQL."""
