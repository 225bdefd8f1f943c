"""The shard map: its types, the routing of keys, and its storage."""
