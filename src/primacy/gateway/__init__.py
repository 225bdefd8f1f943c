"""Serves the protocols of other systems: those of libSQL, etcd and PostgreSQL."""
