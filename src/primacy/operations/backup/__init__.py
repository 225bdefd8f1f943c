"""Runs backups on a node."""
