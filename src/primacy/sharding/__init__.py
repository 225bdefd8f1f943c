"""Several clusters used as one database."""

MAP_KEY = "sharding/map"
"""The store key of the shard map. Agents watch it without importing the rest of this package."""
