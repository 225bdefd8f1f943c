"""Fingerprints of a PostgreSQL server. Start at `reader.py`."""
