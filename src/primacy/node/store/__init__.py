"""Connects a node or a command to the cluster's store, which is embedded or external."""
