"""Plans SQL statements and runs them on the shards. `router.py` is the entry point."""
