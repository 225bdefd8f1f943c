"""Backup and restore for the SQLite engine."""
