"""Transactions across shards: the coordinator in each client, and the elected resolver."""
