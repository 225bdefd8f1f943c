"""Moves rows between shards while the database is in use."""
