"""Applies schema changes to all shards."""
