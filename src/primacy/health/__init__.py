"""Finds out whether a cluster is healthy, and tells its owner."""
