"""The SQLite engine's replication log. Primaries and replicas use the same format."""
