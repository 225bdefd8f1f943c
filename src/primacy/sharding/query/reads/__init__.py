"""Plans and runs queries that need more than one shard."""
